"""Reads a directory or a prefix of S3 as the archive of a data set."""
