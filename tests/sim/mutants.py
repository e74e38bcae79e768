"""Checks that the tests find every known bug: `python -m tests.sim.mutants [NAME ...]`.

The simulators must find the bugs in Raft, the control plane and saved data. For each promise in
`tests/promises`, its test must find the change that breaks it.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence

from tests.promises.run import FOUND, check
from tests.promises.table import read_promises
from tests.sim.data.mutants import DATA_MUTANTS
from tests.sim.mutant import Mutant
from tests.sim.plane.mutants import PLANE_MUTANTS
from tests.sim.raft.mutants import RAFT_MUTANTS

ALL = (*RAFT_MUTANTS, *PLANE_MUTANTS, *DATA_MUTANTS)


def _simulate(mutant: Mutant) -> tuple[str, str]:
    needed = mutant.seeds_needed()
    if not needed:
        return "SURVIVED", f"{mutant.seeds_max} seeds"
    if failure := mutant.run(needed - 1).failure:
        return "FAILS WITHOUT THE BUG", f"seed {needed - 1}: {failure}"
    return FOUND, f"{needed} of {mutant.seeds_max} seeds"


def _rows(only: Sequence[str]) -> Iterator[tuple[str, str, str]]:
    """Yield the name of each chosen bug, the result, and what has looked for the bug."""

    def is_chosen(name: str) -> bool:
        return not only or any(part in name for part in only)

    for mutant in ALL:
        if is_chosen(name := f"simulator: {mutant.title}"):
            yield name, *_simulate(mutant)
    if promises := [each for each in read_promises() if is_chosen(each.name)]:
        for promise, result in check(promises):
            yield promise.name, result, promise.test.partition("::")[0]


def main(only: Sequence[str]) -> int:
    """Run the bugs whose names contain one of some texts, or all. Return 1 unless all are found."""
    results = []
    for name, result, finder in _rows(only):
        print(f"{name:62} {result:8} {finder}", flush=True)
        results.append(result)
    print(f"{results.count(FOUND)} of {len(results)} found")
    return 0 if set(results) == {FOUND} else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
