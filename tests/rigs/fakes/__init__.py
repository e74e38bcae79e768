"""Stand-ins for the programs and networks that a test does not run."""
