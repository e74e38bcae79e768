"""Snapshots: saved disks of sandboxes, from which new sandboxes start."""
