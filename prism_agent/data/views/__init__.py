"""Reads and compares the files of snapshots and sandboxes, and runs nothing of them."""
