"""The counters for quotas, compared with the chunks that snapshots really have."""

import random

import pytest

from prism_contract.downloads import RECORDINGS
from prism_control.state import commands as c
from prism_control.state.amounts import Amounts
from prism_control.state.nodes import Inventory, ReportedObject
from prism_control.state.objects import Kind, SavedRow
from tests.rigs.seeds import seeds
from tests.rigs.state_builders import Driver, register, restored


@pytest.fixture
def state() -> Driver:
    driver = Driver()
    driver.run(register("n1"), register("n2"))
    return driver


def amounts(state: Driver) -> Amounts:
    found = state.machine.catalogue.amounts.of_owner("")
    assert found == restored(state.machine).catalogue.amounts.of_owner("")
    return found


def report(state: Driver, node_id: str, *items: ReportedObject) -> None:
    state.run(c.SetNodeImages(node_id, "i1", (), Inventory(items)))


def save(state: Driver, chunks: set[int], base: set[int], save_ms: int) -> SavedRow:
    return state.save(
        f"snapshot://s{len(state.log)}",
        size_bytes=len(chunks),
        save_ms=save_ms,
        content_digest=str(sorted(chunks)),
        layers=((f"blob {sorted(chunks)}", len(chunks)),),
        added_to=str(sorted(base)),
        added_bytes=len(chunks - base),
    )


@pytest.mark.parametrize("seed", seeds(range(10)))
def test_late_reports_and_wrong_clocks_never_hide_data(state: Driver, seed: int) -> None:
    rng = random.Random(seed)
    live = dict[SavedRow, set[int]]()

    def measure(node_id: str, share: float) -> None:
        counted = set[int]()
        items = []
        for row in sorted(live, key=lambda it: it.save_ms):
            if rng.random() < share:
                items.append(ReportedObject(row.reference, size_bytes=len(live[row] - counted)))
                counted |= live[row]
        report(state, node_id, *items)

    for _ in range(80):
        if (choice := rng.random()) < 0.45 or not live:
            base = rng.choice([*live.values()] or [{*range(20)}])
            chunks = base ^ {rng.randrange(4)}
            live[save(state, chunks, base, rng.randrange(30))] = chunks
        elif choice < 0.8:
            state.remove(row := rng.choice([*live]))
            del live[row]
        else:
            measure(rng.choice(("n1", "n2")), 0.5)
        assert amounts(state).snapshot_bytes >= len(set().union(*live.values()))
    measure("n1", 1)
    measure("n2", 0.5)
    assert amounts(state)[2:4] == (len(live), len(set().union(*live.values())))


def test_shared_data_counts_once_even_if_no_node_has_it(state: Driver) -> None:
    first = save(state, {1, 2, 3}, set(), 1)
    save(state, {2, 3, 4}, {1, 2, 3}, 2)
    assert amounts(state).snapshot_bytes == 4
    state.remove(first)
    assert amounts(state).snapshot_bytes == 3


def test_a_pulled_image_counts_unless_it_is_hidden_or_its_nodes_are_lost(state: Driver) -> None:
    for node_id in ("n1", "n2"):
        report(state, node_id, ReportedObject("app:1", False, 5, True, "sha256:a"))
    assert amounts(state)[:2] == (1, 5)
    assert not state.machine.catalogue.reported("n1")  # it is no replica
    shared = state.save("shared//app:1", size_bytes=7)
    assert amounts(state)[:2] == (0, 0)
    state.remove(shared)
    state.run(c.LoseNode("n1", "i1", 0))
    assert amounts(state)[:2] == (1, 5)
    state.run(c.LoseNode("n2", "i1", 0))
    assert amounts(state)[:2] == (0, 0)


def test_the_name_of_a_version_does_not_hide_an_image_from_the_quota(state: Driver) -> None:
    def version(number: int, *bases: SavedRow) -> SavedRow:
        name = f"{RECORDINGS}r:{number}-0123abcd"
        replaces = tuple(it.reference for it in bases)
        return state.save(name, kind=Kind.RECORDING, size_bytes=number, replaces=replaces)

    first = version(1)
    _imported = version(2)
    latest = version(4, first)
    assert amounts(state)[:2] == (2, 6)
    state.remove(latest)
    assert amounts(state)[:2] == (2, 3)
