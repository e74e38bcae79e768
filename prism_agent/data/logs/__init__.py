"""The logs that store the steps of histories, and their replication (docs/adr/0200)."""
