"""The slow tests of downloads: `make downloads`."""

from tests.rigs.downloads import world

__all__ = ["world"]
