"""The calls of sandboxes with histories in a run, and the faults that are aimed at them."""

from collections.abc import Iterator
from random import Random
from typing import Final

from tests.sim.data.steps import NODES, Step

#: As in `steps`. Each word is a method of `HistoryClients` or of `Faults`.
_PHRASES: Final = (
    *("write", "write. write", "burst.", "look", "show", "record", "end"),
    *("write. write lose", "write lose", "write. lose write", "write. look. lose."),
    "write. write. show lose. write. write. lose",
    *("write. write restart_agent. look", "lose write. restart_agent. write"),
    *("write. write. rewind", "save. write. load"),
)
#: In an "outage", any set of the nodes and the object store leaves and returns, in any order.
_OUTAGE_PHRASES: Final = (
    *("write. write. outage", "write outage write", "outage write. outage"),
    *("write. idle outage", "write. lose outage look.", "record. write"),
    *("write. look. lose. rewind. lose", "save. write. lose. load. lose"),
    *("write. write. rewind outage", "save. write. load outage", "rewind. outage"),
    *("write evict outage look.", "write. write evict. rewind.", "write. destroy"),
    *("lose_node write. idle write. lose", "lose_node. write outage", "show outage"),
    *("write lose look.", "write. store_fails lose", "new_leader", "restart_agent"),
    *("write. write. reboot", "write reboot outage", "election"),
    *("late_answer look.", "late_answer", "write. stall write outage"),
    *("store_fails write. lose", "lose_node lose_node write. lose", "outage write. destroy"),
    *("write. damage. lose", "write. write. damage lose look."),
    *("write. damage restart_agent. write.", "write. damage outage write"),
)
#: The longest outage. It is longer than each timeout and each series of retries in the real code.
_OUTAGE_S: Final = 70.0


def _draw(random: Random, phrases: tuple[str, ...], *lasts_s: float) -> Iterator[Step]:
    def time_s(*limits: float) -> float:
        return round(random.uniform(0, random.choice(limits)), 3)

    def step(word: str, node: str) -> Step:
        kind = word.rstrip(".")
        return Step(
            kind,
            time_s(3) if kind == "idle" else time_s(0.005, 0.03, 0.3),
            node=node,
            sandbox=random.choice((0, 0, 0, 1)),
            version=random.randrange(6),
            lasts_s=time_s(*lasts_s),
            waits=word != kind,
        )

    for word in " ".join(("record.", *random.choices(phrases, k=random.randint(2, 4)))).split():
        if word == "outage":
            parts = [step("store_fails", NODES[0]), *(step("lose_node", it) for it in NODES)]
            yield from random.sample(parts, random.randint(1, len(parts)))
        elif word == "late_answer":  # its step reaches the replica after the recovery
            yield Step("stall", version=2, lasts_s=time_s(3))
            yield Step("write")
            yield Step("lose", time_s(0.1), version=2, lasts_s=time_s(10))
        else:
            yield step(word, random.choice(NODES))


def add_history_steps(random: Random, steps: list[Step]) -> list[Step]:
    """Return some steps, with the calls of a sandbox with a history between them."""
    added = [*_draw(random, _PHRASES, 0.1, 2)]
    mixed = [*steps]
    places = sorted(random.randint(1, len(steps)) for _ in added)
    for place, step in reversed([*zip(places, added, strict=True)]):
        mixed.insert(place, step)
    return mixed


def draw_outage_steps(random: Random) -> list[Step]:
    """Return the steps of a run that has only sandboxes with histories, and long faults."""
    return [*_draw(random, _OUTAGE_PHRASES, 0.5, 5, _OUTAGE_S)]
