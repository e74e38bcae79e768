"""File calls that the node runs with system calls on the mounted files of a sandbox."""
