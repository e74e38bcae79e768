"""Simulates saved data with many seeds, and shrinks the first failure."""

import argparse
import gc
import itertools
import sys
import time
from collections import Counter

from tests.sim.data.run import has_histories, run_data, steps_of
from tests.sim.data.steps import Step, shrink
from tests.sim.run import Result

_PROGRAM = "python -m tests.sim.data"


def _shrunk(failed: Result) -> list[Step]:
    """Return few steps with which a seed violates the same invariant."""
    kind = failed.failure.partition(":")[0]
    return shrink(
        steps_of(failed.seed), lambda steps: run_data(failed.seed, steps).failure.startswith(kind)
    )


def _run_many(seeds: list[int]) -> bool:
    began_s = time.monotonic()
    failed = 0
    totals = Counter[str]()
    for done, result in enumerate(map(run_data, seeds), 1):
        totals += result.counts
        if result.failure:
            print(f"seed {result.seed} FAILED: {result.failure}")
            for step in () if failed else _shrunk(result):
                print(f"  {step}")
            print(f"  replay: {_PROGRAM} --seed {result.seed} --shrink --trace", flush=True)
            failed += 1
        if done % 250 == 0 or done == len(seeds):
            rate = done / (time.monotonic() - began_s) * 60
            print(f"{done}/{len(seeds)} seeds, {failed} failed, {rate:.0f} a minute", flush=True)
    print(", ".join(f"{name} {total}" for name, total in sorted(totals.items())))
    return not failed


def main() -> int:
    """Run the command line. Return 0 if every seed has passed, else 1."""
    parser = argparse.ArgumentParser(prog=_PROGRAM, description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds to run")
    parser.add_argument("--first-seed", type=int, default=0, help="first seed to run")
    parser.add_argument("--histories", action="store_true", help="only seeds with histories")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--trace", action="store_true", help="with --seed: print every event")
    parser.add_argument("--shrink", action="store_true", help="with --seed: run only needed steps")
    options = parser.parse_args()
    gc.freeze()  # the collector need not look at the modules after each run
    if options.seed is None:
        seeds = itertools.count(options.first_seed)
        wanted = filter(has_histories, seeds) if options.histories else seeds
        return int(not _run_many([*itertools.islice(wanted, options.seeds)]))
    steps = steps_of(options.seed)
    if options.shrink and (result := run_data(options.seed)).failure:
        steps = _shrunk(result)
    result = run_data(options.seed, steps, print if options.trace else None)
    print(*steps, result.details or "passed", sep="\n")
    return int(bool(result.failure))


if __name__ == "__main__":
    sys.exit(main())
