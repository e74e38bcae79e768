"""The tests of each file share a cluster with two nodes and a mirror."""

from tests.rigs.downloads import world

__all__ = ["world"]
