"""The parts of `make docs` that docs/generate.py calls."""
