"""What sandboxes have open has a limit for each sandbox, project and node."""

import pytest

from prism_agent.guest.ports.open_limits import CONNECTIONS, DirectoryCounts, OpenCounts
from prism_contract.errors import QueueFullError


def open_all(project: str) -> OpenCounts:
    """Open as much as possible in twenty sandboxes of a project."""
    counts = OpenCounts(CONNECTIONS)
    for number in range(20):
        while not counts.find_shortage(project, f"{project}-{number}"):
            counts.add(project, f"{project}-{number}", 1)
    return counts


def test_a_project_leaves_some_for_others() -> None:
    counts = open_all("red")
    assert counts.sandboxes["red-0"] == CONNECTIONS.sandbox_max
    assert counts.limit_use("ports") == ("ports", 768, 768, "red")
    assert counts.find_shortage("red", "red-19") == "in sandboxes of the project on this node"
    assert counts.find_shortage("blue", "blue-0") is None


def test_the_default_project_may_use_all() -> None:
    assert open_all("").total == CONNECTIONS.node_max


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
