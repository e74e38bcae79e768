"""Parses Dockerfiles, expands their variables, and applies them to image configurations."""
