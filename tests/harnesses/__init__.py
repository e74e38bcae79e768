"""Runs each harness of docs/integrations while nodes are killed: `make harnesses`."""
