"""SnapshotService and SnapshotFileService."""
