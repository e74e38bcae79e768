"""Keeps the catalogue of saved images and snapshots, and their copies (docs/adr/0138)."""
