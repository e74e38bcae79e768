"""Histories: the recorded steps of sandboxes (docs/adr/0200)."""
