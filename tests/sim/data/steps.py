"""The operations and faults of a run. A list of steps stays valid if any of them are left out."""

from collections.abc import Callable, Sequence
from random import Random
from typing import Final, NamedTuple

NODES: Final = ("one", "two", "three")
#: Few names, so that calls meet. No registry has them.
IMAGES: Final = ("localhost/a:1", "localhost/b:1")
SNAPSHOTS: Final = ("snapshot://x", "snapshot://y")
#: Stands for the image in the registry.
PULLED: Final = "registry.example/base:1"

#: Calls that concern one image and one snapshot. After those with a dot, the next one waits for
#: the answer. Single calls alone would seldom get this far before something disturbs them.
_PHRASES: Final = (
    *("import", "commit", "snapshot", "remove", "remove-snapshot", "create", "create-snapshot"),
    *("fork", "read", "delete", "pull.", "commit commit", "commit remove", "fork delete"),
    "import. create remove",
    "import. create. fork. import. snapshot",
    "import. create. remove. snapshot delete",
    "snapshot. create-snapshot remove-snapshot",
    "pull. snapshot. delete create-snapshot",
    "commit. create. remove read",
)


class Step(NamedTuple):
    """A call of a client, or a fault. Each kind uses only some fields.

    Attributes:
        pause_s: Time since the step before.
        sandbox: Which of the running sandboxes; 0: the latest.
        version: Stands for the content of an import. Some are equal.
        lasts_s: The time of a fault, or after which the call is cancelled; 0: it is not.
        waits: Whether the next step waits for its end.
    """

    kind: str
    pause_s: float = 0.0
    name: str = ""
    node: str = NODES[0]
    sandbox: int = 0
    version: int = 0
    lasts_s: float = 0.0
    waits: bool = False


def draw_steps(random: Random, count: int, faults: Sequence[str] = ()) -> list[Step]:
    """Return at least `count` steps."""
    steps: list[Step] = []

    def time_s(*limits: float) -> float:
        return round(random.uniform(0.001, random.choice(limits)), 3)

    while len(steps) < count:
        image = random.choice(IMAGES)
        snapshot = random.choice(SNAPSHOTS)
        for word in random.choice(_PHRASES if steps else ("import. create.", "pull.")).split():
            kind = word.rstrip(".")
            name = PULLED if kind == "pull" else snapshot if "snapshot" in kind else image
            steps.append(
                Step(
                    kind="create" if kind == "pull" else kind.removesuffix("-snapshot"),
                    pause_s=time_s(0.005, 0.02, 0.02, 0.05, 0.4),
                    name=name,
                    node=random.choice(NODES),
                    sandbox=random.choice((0, 0, 0, 1, 2)),
                    version=random.randrange(6),
                    lasts_s=time_s(0.03, 0.1) if random.random() < 0.1 else 0.0,
                    waits=word != kind,
                )
            )
    for kind in faults:
        fault = Step(kind, time_s(0.05), node=random.choice(NODES), lasts_s=time_s(0.1, 1, 3))
        steps.insert(random.randint(1, len(steps)), fault)
    return steps


def shrink(steps: list[Step], fails: Callable[[list[Step]], bool]) -> list[Step]:
    """Leave out steps, first many at a time, until the failure needs each one that is left."""
    size = max(1, len(steps) // 2)
    while True:
        before = len(steps)
        for first in reversed(range(0, before, size)):
            if fails(fewer := steps[:first] + steps[first + size :]):
                steps = fewer
        if size == 1 and len(steps) == before:
            return steps
        size = max(1, size // 2)
