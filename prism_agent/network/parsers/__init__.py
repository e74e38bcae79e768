"""Confined processes that parse the DNS queries and the marks of one sandbox (docs/adr/0257)."""
