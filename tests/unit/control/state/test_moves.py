"""A move gives data to another node in one step, and only if nothing can have changed the data."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from prism_control.state import commands as c
from prism_control.state.events import MoveChanged
from prism_control.state.model import ObservedState, is_placed
from prism_control.state.model import SandboxState as S
from prism_control.state.moves import BeginMove, CancelMove, FinishMove, MoveRow
from prism_control.state.results import Applied, Refused
from prism_control.state.specs import Gang, PrivateNetwork, VolumeMount
from prism_control.state.volumes import CreateVolume, RemoveVolume
from tests.rigs.seeds import more
from tests.rigs.state_builders import MIB, WITH_VOLUMES, Driver, create, register, restored
from tests.unit.control.state.moves import DATA, MOVE, delete, moving, two_nodes


def places(driver: Driver) -> tuple[str, str]:
    return driver.sandbox().node_id, driver.machine.volume("data").node_id


def test_the_data_belongs_to_the_source_until_the_move_is_finished():
    driver = moving()
    assert places(driver) == ("n1", "n1")
    driver.machine = restored(driver.machine)
    assert driver.run_one(FinishMove("m1")) == Applied()
    assert places(driver) == ("n2", "n2")
    assert driver.sandbox().state == S.STOPPED
    assert driver.machine.moves() == []
    assert not driver.machine.only_copies().on(driver.machine.node("n1"))
    # The source reports that it has deleted its copy.
    driver.run(c.ReportSandboxes("n1", "i1", (c.Report("s1", 1, ObservedState.DELETED),)))
    driver.run(CancelMove("m1"))
    assert driver.sandbox().state == S.STOPPED
    assert places(driver) == ("n2", "n2")


def test_a_state_that_has_lost_the_end_of_a_move_says_why_the_sandbox_is_gone():
    driver = moving()
    driver.report(ObservedState.DELETED)
    assert driver.sandbox().reason == "NODE_FORGOT"


STOPPED = (c.Report("s1", 1, ObservedState.STOPPED),)


@pytest.mark.parametrize(
    "command",
    [
        CancelMove("m1"),
        c.DeleteSandbox("", b"", "s1"),
        c.CordonNode("n1", cordoned=False),
        c.CordonNode("n2", cordoned=True),
        c.DrainNode("n2"),
        c.LoseNode("n1", "i1", 0),
        c.LoseNode("n2", "i1", 0),
        c.RemoveNode("n2", force=True),
        # After a restart of an agent, and after a change of the leader.
        register("n1", runtimes=WITH_VOLUMES, incarnation="i2", reports=STOPPED),
        register("n2", runtimes=WITH_VOLUMES),
        register("n2", runtimes=WITH_VOLUMES, reports=STOPPED),
    ],
    ids=lambda command: type(command).__name__,
)
def test_an_interrupted_move_is_cancelled_and_the_data_stays(command: c.Command):
    driver = moving(is_drained=True)
    driver.run(command)
    assert [it.is_cancelled for it in driver.events if isinstance(it, MoveChanged)] == [True]
    assert isinstance(driver.run_one(FinishMove("m1")), Refused)
    assert places(driver) == ("n1", "n1")


def test_a_start_cancels_a_move_even_if_the_sandbox_has_stopped_again():
    driver = moving()
    driver.run(c.StartSandbox("", b"", "s1"))
    driver.report(ObservedState.STOPPED)
    assert driver.sandbox().state is S.STOPPED
    assert isinstance(driver.run_one(FinishMove("m1")), Refused)
    assert places(driver) == ("n1", "n1")


def test_a_new_sandbox_with_the_volume_cancels_a_move_even_if_it_is_gone_again():
    driver = moving()
    driver.run(create("s2", volumes=DATA))
    driver.place("s2", "n2")
    assert driver.sandbox("s2").state == S.PENDING
    assert driver.machine.moves() == [MOVE]
    driver.place("s2", "n1")
    delete(driver, "s2")
    assert isinstance(driver.run_one(FinishMove("m1")), Refused)


def test_a_removed_volume_cancels_its_move_even_if_a_new_one_has_its_name():
    driver = two_nodes()
    driver.create_in_state(S.DELETED, volumes=DATA)
    assert driver.run_one(BeginMove(replace(MOVE, sandbox_ids=()))) == Applied()
    driver.run(RemoveVolume("data"), CreateVolume("data", "vol-2", MIB))
    assert driver.machine.moves() == []


def test_a_start_on_a_drained_node_waits_for_the_move():
    driver = moving(is_drained=True)
    driver.run(c.StartSandbox("", b"", "s1"), c.MoveSandboxes("n1", ("s1",)), after_ms=10)
    driver.place("s1", "n1")
    assert driver.sandbox().state is S.QUEUED
    assert driver.run_one(FinishMove("m1")) == Applied()
    driver.place("s1", "n2")
    assert driver.sandbox().state == S.STARTING
    assert places(driver) == ("n2", "n2")


@pytest.mark.parametrize("state", [S.STOPPING, S.STOPPED, S.QUEUED])
def test_a_drain_does_not_delete_a_sandbox_that_was_stopped(state: S):
    driver = Driver()
    driver.create_in_state(state)
    driver.run(c.DrainNode("n1"))
    driver.run(c.MoveSandboxes("n1", ("s1",)), after_ms=10)
    assert driver.sandbox().state is state


@pytest.mark.parametrize("link", [{"volumes": DATA}, {"private": PrivateNetwork("net")}])
def test_sandboxes_with_a_volume_or_a_network_in_common_move_together_when_all_have_stopped(link):
    driver = two_nodes()
    driver.create_in_state(S.STOPPED, **link)
    driver.create_in_state(S.READY, "s2", **link)
    one = replace(MOVE, volumes=("data",) if "volumes" in link else ())
    both = replace(one, sandbox_ids=("s1", "s2"))
    assert isinstance(driver.run_one(BeginMove(both)), Refused)
    driver.report(ObservedState.STOPPED, "s2")
    assert isinstance(driver.run_one(BeginMove(one)), Refused)
    assert driver.run_one(BeginMove(both)) == Applied()
    assert isinstance(driver.run_one(BeginMove(replace(both, id="m2"))), Refused)
    driver.run(FinishMove("m1"))
    assert [row.id for row in driver.machine.sandboxes_on("n2")] == ["s1", "s2"]


def test_a_move_does_not_finish_if_the_target_has_no_room_any_more():
    driver = moving()
    driver.run(create("large", disk_bytes=4000 * MIB))
    driver.place("large", "n2")
    assert "no room" in driver.run_one(FinishMove("m1")).message
    assert places(driver) == ("n1", "n1")
    assert driver.machine.moves() == []


def test_sandboxes_that_need_different_nodes_do_not_meet():
    driver = two_nodes()
    gang = Gang("g", apart=True)
    driver.create_in_state(S.STOPPED, gang=gang)
    driver.run(create("s2", gang=gang))
    driver.place("s2", "n2")
    assert "same gang" in driver.run_one(BeginMove(replace(MOVE, volumes=()))).message


@pytest.mark.parametrize(("name", "directory"), [("data", "nfs"), ("build-cache-" + "1" * 24, "")])
def test_network_volumes_and_caches_of_builds_do_not_move(name: str, directory: str):
    driver = two_nodes()
    driver.run(CreateVolume(name, "vol-1", MIB, directory))
    driver.create_in_state(S.STOPPED, volumes=(VolumeMount(name, "/data"),))
    assert isinstance(driver.run_one(BeginMove(replace(MOVE, volumes=(name,)))), Refused)


@pytest.mark.parametrize("walks", [6, more(40)])
def test_in_any_order_of_events_no_move_finishes_after_its_data_could_change(walks: int):
    finished = sum(map(_walk, range(walks)))
    assert finished > walks


def _walk(seed: int) -> int:
    """Apply random commands, and return the number of moves that have finished."""
    choose = random.Random(seed).choice
    driver = two_nodes()
    finished = 0
    machine = driver.machine
    nodes = ("n1", "n2")
    #: Ids of the moves whose data is still what it was at their beginning.
    unchanged: set[str] = set()
    for step in range(300):
        live = [row for row in machine.sandboxes() if row.state is not S.DELETED]
        placed = [row for row in live if is_placed(row)]
        node, other = choose((nodes, nodes[::-1]))
        ids = tuple(sorted(row.id for row in placed))
        has = tuple(c.Report(it.id, 1, ObservedState.STOPPED, epoch=it.epoch) for it in placed)
        options: list[c.Command] = [
            *[BeginMove(MoveRow(f"m{step}", node, other, ids, ("data",)))] * 4,
            *(FinishMove(key) for key in [it.id for it in machine.moves()] * 2 + [f"m{step - 3}"]),
            choose((c.DrainNode(node), *[c.CordonNode(node, cordoned=False)] * 3)),
            choose(
                (
                    c.LoseNode(node, "i1", 0),
                    *[register(node, runtimes=WITH_VOLUMES, reports=has)] * 3,
                )
            ),
            *([create(f"s{step}", volumes=DATA)] if len(live) < 2 else []),
        ]
        for row in live:
            end = ObservedState.DELETED if row.state is S.DELETING else ObservedState.STOPPED
            report = c.Report(row.id, 1, end, epoch=row.epoch)
            options += [c.ReportSandboxes(row.node_id, "i1", (report,))] * 2
            options.append(c.AssignSandboxes((c.Placement(row.id, 1, node),)))
            options.append(choose((c.StartSandbox, c.DeleteSandbox))("", b"", row.id))
        command = choose(options)
        is_applied = driver.run_one(command) == Applied()
        if is_applied and isinstance(command, BeginMove):
            unchanged.add(command.move.id)
        if is_applied and isinstance(command, FinishMove):
            assert command.move_id in unchanged, seed
            finished += 1
        placed = [row for row in machine.sandboxes() if is_placed(row)]
        if any(row.state not in (S.STOPPED, S.QUEUED) for row in placed):
            unchanged.clear()
        assert all(row.node_id == machine.volume("data").node_id for row in placed), seed
    return finished


@pytest.mark.parametrize("state", [S.STOPPING_TO_QUEUE, S.STOPPING_TO_RESCHEDULE])
def test_a_sandbox_that_leaves_its_node_keeps_the_reason(state: S):
    driver = Driver()
    reason = driver.create_in_state(state).reason
    driver.report(ObservedState.STOPPING, runtime="gvisor")  # the report has some news
    assert driver.sandbox().state == state
    assert driver.sandbox().reason == reason
