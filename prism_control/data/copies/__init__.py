"""Copies images and snapshots from other regions, each only once."""
