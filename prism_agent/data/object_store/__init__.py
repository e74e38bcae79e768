"""Copies of snapshots and saved images in an S3-compatible object store."""
