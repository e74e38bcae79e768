"""Lets nodes save snapshots, and describes them to clients."""
