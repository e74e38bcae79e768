"""Workloads for images and snapshots that a node does not have yet."""
