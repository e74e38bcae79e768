"""Lets nodes pull, import, save and remove images, and resolves their names."""
