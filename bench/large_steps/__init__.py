"""Measures steps of real sizes: replication, restores, neighbours and the loss of a node."""
