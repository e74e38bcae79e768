"""How the node works inside a running sandbox: its supervisor, its files and its ports."""
