"""Streams directory trees as tar archives between two sides that do not trust each other.

Python's `tarfile` reads headers of any size into memory, and needs a blocking reader.
"""
