"""Simulates saved data in one process, and checks the invariants of docs/architecture.md.

`model`, `steps` and `clients` know nothing of the simulation. They also check a real cluster, in
tests/integration/test_data_model.py. `leader`, `node` and `replacements` say which code is real.
"""
