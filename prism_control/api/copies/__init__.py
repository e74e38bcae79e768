"""Gets images and snapshots from other regions, each one once (docs/adr/0120)."""
