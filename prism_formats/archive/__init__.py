"""Streams directory trees as tar archives between two sides that do not trust each other."""
