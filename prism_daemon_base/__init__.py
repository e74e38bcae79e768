"""Code that all daemons share: settings, logs, fairness between clients, and authentication."""
