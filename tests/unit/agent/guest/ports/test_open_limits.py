"""What sandboxes have open has a limit for each sandbox, project and node."""

import pytest

from prism_agent.guest.ports.open_limits import CONNECTIONS, DirectoryCounts, OpenCount, check_room
from prism_contract.errors import QueueFullError


def open_all(project: str) -> list[OpenCount]:
    """Open as much as possible in twenty sandboxes of a project."""
    uses = [OpenCount(f"{project}-{number}", project, 0) for number in range(20)]
    for place in range(20):
        while True:
            try:
                check_room(CONNECTIONS, uses[place].sandbox_id, project, uses)
            except QueueFullError:
                break
            uses[place] = uses[place]._replace(number=uses[place].number + 1)
    return uses


def test_a_project_leaves_some_for_others() -> None:
    uses = open_all("red")
    assert uses[0].number == CONNECTIONS.sandbox_max
    assert sum(use.number for use in uses) == 768
    with pytest.raises(QueueFullError, match="of the project"):
        check_room(CONNECTIONS, "red-19", "red", uses)
    check_room(CONNECTIONS, "blue-0", "blue", uses)


def test_the_default_project_may_use_all() -> None:
    assert sum(use.number for use in open_all("")) == CONNECTIONS.node_max


def test_watched_directories_are_limited_for_a_sandbox_a_project_and_the_node() -> None:
    counts = DirectoryCounts()
    for project, numbers, place in (
        ("red", {"a": 20_000}, "in this sandbox"),
        ("red", {"b": 20_000, "c": 20_000, "d": 15_000}, "in sandboxes of the project"),
        ("blue", {"e": 20_000, "f": 5000}, "on this node"),
    ):
        for sandbox, number in numbers.items():
            counts.add(project, sandbox, number)
        with pytest.raises(QueueFullError, match=f"are watched {place}"):
            counts.add(project, max(numbers), 1)
