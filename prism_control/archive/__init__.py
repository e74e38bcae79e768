"""The files of the archive of finished histories, and their index (docs/adr/0230)."""
