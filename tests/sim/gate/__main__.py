"""Explores all programs of three calls: `python -m tests.sim.gate [PART PARTS]`."""

import gc
import sys

from tests.sim.gate.search import all_setups, explore

part, parts = map(int, sys.argv[1:] or ("0", "1"))
gc.disable()  # states have no cycles, and the collector would take most of the time
total = 0
for setup in [*all_setups()][part::parts]:
    total += (states := explore(setup))
    print(f"{states:9,} states  {setup.callers}  epochs: {setup.has_epochs}", flush=True)
print(f"{total:,} states, and no violation")
