"""Reads and compares the files of snapshots and sandboxes, without running any of their code."""
