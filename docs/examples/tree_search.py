"""Search a tree of steps: go on from the best snapshots so far, in copies on any node.

Each step appends a letter to a file. A model would write code instead, and tests would score it.
With the argument `search-these-answers`, the search takes 200 snapshots.

Prints:
    found 'prism' after 25 snapshots
"""

import sys
from concurrent.futures import ThreadPoolExecutor

from prism_client import Prism

GOAL = sys.argv[1] if len(sys.argv) > 1 else "prism"
LETTERS = sorted(set(GOAL))


def step(prism: Prism, parent: str, letter: str) -> tuple[int, str, str]:
    """Try one step from a snapshot. Return its score, its text, and its own snapshot."""
    with prism.create(snapshot=parent) as sandbox:
        text = sandbox.exec(f"printf %s {letter} >> answer; cat answer", check=True).stdout
        return sum(map(str.__eq__, text, GOAL)), text, sandbox.snapshot()


with Prism() as prism, ThreadPoolExecutor(4) as threads:
    with prism.create() as prepared:
        prepared.exec("head -c 10M /dev/urandom > data")  # stored once, for all snapshots
        best = prepared.snapshot()
        text = ""
        saved = []
    first = best
    while text != GOAL:
        tried = list(threads.map(step, [prism] * len(LETTERS), [best] * len(LETTERS), LETTERS))
        saved += [name for _, _, name in tried]
        _, text, best = max(tried)
    print(f"found {text!r} after {len(saved)} snapshots")
    for name in (first, *saved):
        prism.snapshots.delete(name)
