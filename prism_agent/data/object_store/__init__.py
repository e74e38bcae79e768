"""Copies of snapshots and saved images in an S3-compatible object store (docs/adr/0139)."""
