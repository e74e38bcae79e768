"""The cluster and the files that the pages expect."""

from tests.rigs.reader_cluster import first_files, home, world

__all__ = ["first_files", "home", "world"]
