"""Snapshots: saved files of sandboxes, from which new sandboxes start."""
