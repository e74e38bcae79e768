"""TCP connections from clients to ports inside a sandbox."""
