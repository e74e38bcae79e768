"""Each way to take room, against each reason to keep it. Commands pass through the batcher."""

from collections.abc import Callable
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from prism_control.batching.placements import PlacementProposer
from prism_control.batching.request_queue import BatchingSettings
from prism_control.scheduler.holds import MIN_WAIT_MS
from prism_control.state import commands as c
from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.moves import BeginMove, FinishMove, MoveRow
from prism_control.state.results import Applied, Ok, Refused, Result
from prism_control.state.specs import PrivateNetwork, ResourceAmounts
from tests.rigs.state_builders import MIB
from tests.unit.control.batching.harness import Bench, settle
from tests.unit.control.scheduler.harness import Leader, ends, seconds_until_placed
from tests.unit.control.scheduler.holds import NODE, almost_empty, member, sandbox

#: The project `a` wants this much memory of the node n0.
MEMORY_MIB = 985
#: The project `a` wants this much of that node's disk.
DISK = NODE.disk_bytes * 99 // 100
#: What the project `b` asks for: more than `DISK` leaves.
TAKEN_DISK = NODE.disk_bytes // 50
MOVE = MoveRow("m", "n1", "n0", ("far",))
GROW = c.UpdateSandbox("", b"", "running", project="b", reserved_memory_bytes=100 * MIB)
NEW = sandbox("new", "b", 100, "n0")
TAKERS: dict[str, c.Command] = {
    "create": NEW,
    "fork": c.CreateGang((c.Member("rq", b"", "new", "new"),), NEW.spec, "b"),
    "start": c.StartSandbox("", b"", "stopped", "b"),
    "resume": c.ResumeSandbox("", b"", "saved", "b"),
    "more memory": GROW,
    "more disk": c.UpdateSandbox("", b"", "stopped", project="b", disk_bytes=TAKEN_DISK),
    "move": FinishMove(MOVE.id),
}


async def submit(leader: Leader, command: c.Command, *in_flight: c.Command) -> Result:
    """Propose a command as the leader does. Those `in_flight` are applied just before it."""
    bench = Bench(BatchingSettings())
    bench.batcher.placements = PlacementProposer(leader.scheduler, bench.batcher.submit, Mock())
    submitted = bench.submit(command)
    await settle()
    with patch("prism_control.batching.placements.monotonic_ms", lambda: leader.now_ms):
        (entry,) = bench.batcher.take()
    leader.run(*in_flight)
    entry.resolve(leader.run(*entry.proposal.items))
    return await submitted


@pytest.fixture
def leader() -> Leader:
    """A cluster with the sandboxes of the project `b` that `TAKERS` need."""
    leader = almost_empty(4)
    leader.run(
        sandbox("running", "b", 100, "n0", reserved_memory_bytes=10 * MIB, priority=5),
        sandbox("stopped", "b", 100, "n0"),
        sandbox("saved", "b", 100, "n0"),
        sandbox("far", "b", 100, "n1", disk_bytes=TAKEN_DISK),
    )
    leader.step()
    ends(leader, "stopped")
    ends(leader, "far")
    leader.report(ObservedState.SAVED, "saved")
    assert leader.run(BeginMove(MOVE)) == (Applied(),)
    return leader


def turn(leader: Leader) -> None:
    leader.run(sandbox("large", "a", MEMORY_MIB, "n0", disk_bytes=DISK))
    leader.step()
    leader.step(MIN_WAIT_MS)


def preemption(leader: Leader) -> None:
    leader.run(sandbox("large", "a", MEMORY_MIB, "n0", disk_bytes=DISK, priority=1))
    assert [each.victims for each in leader.step().preemptions] == [("service0",)]


def network(leader: Leader) -> None:
    private = PrivateNetwork("net", needed=ResourceAmounts(0, 975 * MIB, DISK, 2))
    leader.run(sandbox("first", "a", 10, "n0", private=private))
    assert leader.placed() == {"first": "n0"}


def placement(leader: Leader) -> None:
    leader.run(sandbox("large", "a", 975, "n0", disk_bytes=DISK))
    assert leader.decide().placements


@pytest.mark.parametrize("taker", TAKERS)
@pytest.mark.parametrize("keep", [turn, preemption, network, placement, None])
async def test_no_command_takes_room_that_is_kept_for_another_project(
    leader: Leader, keep: Callable[[Leader], None] | None, taker: str
) -> None:
    if keep is not None:
        keep(leader)
    before = leader.driver.machine.allocated("n0")
    await submit(leader, TAKERS[taker])
    leader.step(1000)
    assert (leader.driver.machine.allocated("n0") != before) == (keep is None)


@pytest.mark.parametrize("keep", [turn, network])
async def test_those_that_are_kept_out_get_the_room_after_some_minutes(leader, keep):
    keep(leader)
    assert (await submit(leader, TAKERS["start"])).sandbox.state is SandboxState.QUEUED
    assert 100 < seconds_until_placed(leader, "stopped") <= 160


@pytest.mark.parametrize("keep", [turn, network])
async def test_an_update_says_that_room_is_kept_and_succeeds_later(leader, keep):
    keep(leader)
    assert "is reserved for other sandboxes" in (await submit(leader, GROW)).message
    assert isinstance(await submit(leader, replace(GROW, reserved_memory_bytes=9 * MIB)), Ok)
    leader.step(120_000)
    assert isinstance(await submit(leader, GROW), Ok)


async def test_a_start_on_another_node_needs_no_second_log_entry(leader):
    turn(leader)
    started = await submit(leader, c.StartSandbox("", b"", "far", "b"))
    assert started.sandbox.state is SandboxState.STARTING


async def test_a_sandbox_that_moves_while_its_start_is_proposed_waits_for_the_scheduler(leader):
    turn(leader)
    started = await submit(leader, c.StartSandbox("", b"", "far", "b"), FinishMove(MOVE.id))
    assert started.sandbox.node_id == "n0"
    assert started.sandbox.state == SandboxState.QUEUED


@pytest.mark.parametrize(("priority", "result"), [(4, Ok), (5, Refused)])
async def test_only_a_more_important_sandbox_grows_into_room_of_its_project(
    leader, priority, result
):
    leader.run(sandbox("large", "b", 1000, "n0", priority=priority))
    leader.step()
    leader.step(MIN_WAIT_MS)
    assert isinstance(await submit(leader, GROW), result)


async def test_a_sandbox_grows_into_the_room_of_its_own_network(leader):
    network(leader)
    grow = c.UpdateSandbox("", b"", "first", project="a", memory_bytes=500 * MIB)
    assert isinstance(await submit(leader, grow), Ok)
    leader.check()


def relabel(key: str, number: int) -> c.UpdateSandbox:
    return c.UpdateSandbox("", b"", key, (("n", str(number)),), project="b")


def test_a_change_of_a_sandbox_does_not_let_its_network_take_freed_room():
    leader = almost_empty(4)
    leader.run(sandbox("job", "a", 970, "n0"), member("first", "net", "n0", 20))
    leader.step()
    leader.run(member("greedy", "net", "n0", 1000), sandbox("large", "a", 980, "n0"))
    assert leader.placed() == {"greedy": "n0"}
    leader.step(MIN_WAIT_MS)
    ends(leader, "job")
    leader.run(relabel("greedy", 1))
    ends(leader, "service0")
    assert leader.placed() == {"large": "n0"}


def test_changes_of_a_sandbox_do_not_renew_the_time_for_which_its_network_keeps_room():
    leader = almost_empty(4)
    leader.run(member("first", "net", "n0"))
    leader.step()
    leader.run(sandbox("other", "a", 100, "n0"))
    for number in range(16):
        leader.run(relabel("first", number))
        leader.step(10_000)
    assert leader.driver.sandbox("other").node_id == "n0"
