"""Runs real agents with Harbor while their node is killed: `make harnesses-inside`."""
