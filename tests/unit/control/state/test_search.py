"""Lists of sandboxes with filters: through an index, or by examining all sandboxes in order."""

from __future__ import annotations

import pytest

from prism_control.state import commands as c
from prism_control.state import listing
from prism_control.state.model import SandboxRow, SandboxState
from prism_control.state.projects import NO_QUOTA, CreateProject
from prism_control.state.search import SandboxFilter
from prism_control.state.specs import ResourceAmounts
from tests.rigs.state_builders import MIB, Driver, create, register

READY = SandboxState.READY
FAILED = SandboxState.FAILED
LOST = SandboxState.LOST
DELETED = SandboxState.DELETED
FILTERS = {
    "all": SandboxFilter(),
    "project": SandboxFilter(""),
    "small project": SandboxFilter("ml"),
    "state": SandboxFilter(states=frozenset({READY})),
    "states": SandboxFilter(states=frozenset({FAILED, LOST, DELETED})),
    "node": SandboxFilter(node="name-n1"),
    "id of a node": SandboxFilter(node="n1"),
    "lost node": SandboxFilter(node="n2"),
    "deleted from a node": SandboxFilter(states=frozenset({DELETED, READY}), node="n1"),
    "unknown node": SandboxFilter(node="n9"),
    "label": SandboxFilter(labels=frozenset({("team", "web")})),
    "part of a name": SandboxFilter(name_part="ady-1"),
    "part of a name, in a project": SandboxFilter("ml", name_part="ady-1"),
    "deleted, by name": SandboxFilter(states=frozenset({DELETED}), name_part="-2"),
    "beginning of an id": SandboxFilter(name_part="sb-4"),
    "middle of an id": SandboxFilter(name_part="b-4"),
    "nothing": SandboxFilter(name_part="nothing"),
    "line break": SandboxFilter(name_part="\n"),
    "all at once": SandboxFilter("", frozenset({READY}), "n1", frozenset({("team", "web")}), "-1"),
}


@pytest.fixture(scope="module")
def driver() -> Driver:
    """Some sandboxes in several states, on two nodes and in two projects."""
    driver = Driver()
    capacity = ResourceAmounts(100_000, 100_000 * MIB, 100_000 * MIB, 100)
    driver.run(register(capacity=capacity), register("n2"))
    driver.run(*(CreateProject("", name, NO_QUOTA, 1) for name in ("ml", "many")))
    for number in range(3):
        labels = (("team", "web" if number else "data"),)
        for state in (SandboxState.PENDING, READY, SandboxState.STOPPED, FAILED, DELETED):
            name = f"{state.name.lower()}-{number}"
            driver.create_in_state(state, f"sb-{state:d}{number}", name=name, labels=labels)
        driver.run(create(f"ml-{number}", name=f"ready-{number}", project="ml", labels=labels))
        driver.run(create(f"sb-lost{number}"))
        driver.place(f"sb-lost{number}", "n2")
    # Searches use blocks of about a thousand sandboxes. The labels of one change later.
    driver.run(*(create(f"x{number}", project="many") for number in range(1100)))
    driver.run(c.UpdateSandbox("", b"", "x5", labels=(("team", "web"),), project="many"))
    driver.run(c.LoseNode("n2", "i1", driver.now_ms))
    assert driver.machine.counts[LOST] == 3
    return driver


def matches(row: SandboxRow, wanted: SandboxFilter) -> bool:
    """Say in the simplest way whether a list has a sandbox."""
    return (
        row.state in (wanted.states or set(SandboxState) - {DELETED})
        and wanted.project in (None, row.project)
        and wanted.node in ("", row.node_id, row.node_name)
        and wanted.labels <= set(row.spec.labels)
        and (wanted.name_part in row.name or row.id.startswith(wanted.name_part))
    )


@pytest.mark.parametrize("wanted", FILTERS.values(), ids=FILTERS)
@pytest.mark.parametrize("candidates_max", [2000, -1], ids=["by an index", "in order"])
@pytest.mark.parametrize("newest_first", [False, True])
def test_pages_have_all_sandboxes_that_match(
    driver: Driver,
    monkeypatch: pytest.MonkeyPatch,
    wanted: SandboxFilter,
    candidates_max: int,
    newest_first: bool,
) -> None:
    monkeypatch.setattr(listing, "CANDIDATES_MAX", candidates_max)
    expected = [row for row in driver.machine.sandboxes() if matches(row, wanted)]
    found: list[SandboxRow] = []
    after = 0
    while True:
        rows, after = driver.machine.list_page(after, 2, wanted, newest_first=newest_first)
        assert len(rows) <= 2
        found += rows
        if not after:
            break
    assert found == (expected[::-1] if newest_first else expected)


def test_a_page_examines_a_limited_number_of_rows(driver: Driver, monkeypatch) -> None:
    monkeypatch.setattr(listing, "CANDIDATES_MAX", -1)
    rows, after = driver.machine.list_page(0, 9, FILTERS["unknown node"])
    assert rows == []
    assert after


def test_the_list_of_a_lost_node_has_its_failed_sandboxes_once() -> None:
    driver = Driver()
    driver.create_in_state(FAILED)
    for command in (c.SuspectNode("n1", "i1", 0), c.LoseNode("n1", "i1", 0)):
        driver.run(command)
        assert driver.machine.list_page(0, 9, FILTERS["node"]) == ([driver.sandbox()], 0)
