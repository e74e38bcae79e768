"""Coordinates saved data: saves, quotas, copies, logs and garbage collection (docs/data.md)."""
