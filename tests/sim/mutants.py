"""Checks that the simulator finds every known bug: `python -m tests.sim.mutants`."""

from __future__ import annotations

import sys

from tests.sim.plane.mutants import PLANE_MUTANTS
from tests.sim.raft.mutants import RAFT_MUTANTS

ALL = (*RAFT_MUTANTS, *PLANE_MUTANTS)


def main() -> int:
    """Run every mutant; return 1 unless the simulator has found each of them."""
    survivors = 0
    for mutant in ALL:
        needed = mutant.seeds_needed()
        if needed and (failure := mutant.run(needed - 1).failure):
            print(f"seed {needed - 1} also fails without the bug {mutant.title!r}: {failure}")
            return 1
        survivors += needed == 0
        print(f"{mutant.title:50} {needed or 'SURVIVED':>8} of {mutant.seeds_max}", flush=True)
    print(f"{len(ALL) - survivors} of {len(ALL)} found")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
