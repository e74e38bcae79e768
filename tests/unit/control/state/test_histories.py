"""Histories in the state machine. tests/sim/data checks them with faults."""

from msgspec.structs import replace

from prism_control.state import commands as c
from prism_control.state.model import SandboxState
from prism_control.state.objects import HistoryVersion, Kind, SavedRow, SaveHistories, Steps
from prism_control.state.specs import OnNodeLoss
from tests.unit.control.state.builders import Driver, register, restored


def save(state: Driver, first: int, last: int, *holders: str) -> SavedRow:
    sandbox = state.sandbox()
    begun = state.begin_save(f"snapshot://s1.{last}", kind=Kind.HISTORY, sandbox_id="s1")
    row = replace(*begun.rows, node_id=sandbox.node_id, steps=Steps(first, last, last))
    command = SaveHistories(begun.lease, (HistoryVersion(sandbox.generation, row),))
    assert state.run_one(command).refusals == ("",)
    for node_id in holders:
        state.hold(node_id, row.reference)
    return row


def test_a_member_that_has_loaded_a_snapshot_goes_back_to_the_same_step() -> None:
    state = Driver()
    state.create_in_state(SandboxState.READY, on_node_loss=OnNodeLoss.RESTORE, history_ms=1000)
    state.run(register("n2"), register("n3"))
    safe, abandoned = save(state, 0, 1, "n1", "n2", "n3"), save(state, 0, 3, "n1")
    state.run(c.LoseNode("n1", "i1", 0))
    state.place(node_id="n2")
    later = save(state, 4, 5, "n2")
    state.run(register("n1"))
    state.hold("n1", safe.reference, abandoned.reference)

    original, state.machine = state.machine, restored(state.machine)
    assert state.machine.catalogue.versions("s1") == [safe, abandoned, later]
    state.run(c.LoseNode("n2", "i1", 0))
    original.apply(len(state.log), c.encode(state.log[-1]))
    assert state.machine.snapshot_view() == original.snapshot_view()
    row = state.sandbox()
    assert (row.recovery.step, row.recovery.next_step, row.pin) == (1, 6, safe.reference)

    # A version that only a sandbox keeps does not come back as a part of the history.
    state.remove(safe, abandoned, later)
    catalogue = restored(state.machine).catalogue
    assert ([*catalogue.rows], catalogue.versions("s1")) == ([safe.reference], ())


def test_a_version_on_lost_nodes_is_not_superseded() -> None:
    state = Driver()
    state.create_in_state(SandboxState.READY, on_node_loss=OnNodeLoss.RESTORE, history_ms=1000)
    state.run(register("n2"))
    save(state, 0, 5, "n1", "n2")
    save(state, 0, 6, "n1")
    state.run(c.LoseNode("n2", "i1", 0), c.LoseNode("n1", "i1", 0))
    assert state.machine.superseded_versions("s1") == []
