"""Streaming calls that resume after a broken connection."""
