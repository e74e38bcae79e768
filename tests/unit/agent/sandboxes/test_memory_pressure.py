"""Which sandboxes are stopped when the memory of the node runs short."""

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.sandboxes.memory_pressure import (
    IdleSandboxes,
    MemoryUser,
    choose_victim,
    guaranteed_bytes,
)
from prism_contract.limits import GIB, MIB


def user(
    name: str, used_mib: int, priority: int | None = 0, guaranteed_mib: int = 16
) -> MemoryUser:
    return MemoryUser(name, priority, used_mib * MIB, guaranteed_mib * MIB)


@pytest.mark.parametrize(
    ("users", "victim"),
    [
        ([user("a", 100), user("b", 200), user("c", 150)], "b"),
        ([user("a", 100, priority=-1), user("b", 200)], "a"),
        ([user("reserved", 500, guaranteed_mib=450), user("b", 80)], "b"),
        ([user("small", 15, priority=-9), user("b", 80, priority=9)], "b"),
        ([user("a", 16), user("b", 2)], None),
        ([user("proxy", 300, priority=None), user("b", 80, priority=-9)], "proxy"),
        ([user("proxy", 50, priority=None), user("b", 80, priority=9)], "b"),
        ([], None),
    ],
)
def test_victim_has_the_lowest_priority_and_is_furthest_above_its_guarantee(
    users: list[MemoryUser], victim: str | None
) -> None:
    for order in (users, users[::-1]):
        chosen = choose_victim(order, sum(each.used_bytes for each in users))
        assert (chosen.key if chosen else None) == victim


@pytest.mark.parametrize(("reserved_mib", "guaranteed_mib"), [(0, 16), (8, 16), (32, 32)])
def test_reserved_memory_is_guaranteed(reserved_mib: int, guaranteed_mib: int) -> None:
    limits = sandbox_pb2.Limits(reserved_memory_bytes=reserved_mib * MIB)
    assert guaranteed_bytes(sandbox_pb2.SandboxSpec(limits=limits)) == guaranteed_mib * MIB


def observe(idle: IdleSandboxes, now_s: float, **cpu_ms: int) -> list[str]:
    """Return the sandboxes whose memory is to be compressed now."""
    idle.observe(now_s, {name: used * 1_000_000 for name, used in cpu_ms.items()})
    return list(iter(idle.pop, None))


def test_sandboxes_that_use_almost_no_cpu_time_are_idle_and_the_longest_wait_counts_first() -> None:
    idle = IdleSandboxes()
    assert observe(idle, 0, agent=500, server=100, build=900) == []
    idle.observe(2, {"agent": 800_000_000, "server": 110_000_000, "build": 1_900_000_000})
    assert observe(idle, 4, agent=800, server=120, build=2900) == ["server", "agent"]


def test_memory_of_a_sandbox_is_compressed_once_until_it_works_again() -> None:
    idle = IdleSandboxes()
    assert observe(idle, 0, agent=0) == []
    assert observe(idle, 2, agent=0) == ["agent"]
    assert observe(idle, 4, agent=0) == []
    assert observe(idle, 6, agent=300) == []
    assert observe(idle, 8, agent=300) == ["agent"]


def test_a_high_priority_does_not_take_the_memory_of_other_projects() -> None:
    others = [MemoryUser(f"b{k}", 0, 60 * MIB, 32 * MIB, "other") for k in range(20)]
    greedy = MemoryUser("a", 1000, 58 * GIB, 32 * MIB, "greedy")
    assert choose_victim([*others, greedy], 60 * GIB) == greedy


@pytest.mark.parametrize(("used_mib", "is_stopped"), [(100, False), (400, True)])
def test_sandbox_is_not_stopped_for_memory_that_other_programs_have_taken(
    used_mib: int, is_stopped: bool
) -> None:
    assert (choose_victim([user("a", used_mib)], GIB) is not None) is is_stopped
