"""The HTTP proxy of sandboxes: it adds secrets to requests, and serves downloads (ADR 84)."""
