"""`make soak`: episodes on a real cluster under overlapping faults (docs/soak.md)."""
