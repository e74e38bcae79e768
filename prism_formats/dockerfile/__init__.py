"""Dockerfiles: their instructions, their words with variables, and what they change in an image."""
