"""Runs work on files, whose size a tenant chooses, in processes of its project (docs/adr/0233)."""
