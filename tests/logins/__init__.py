"""Logins at a real identity provider: `make logins`."""
