"""Directory trees as tar archives, in a stream, between two sides that do not trust each other."""
