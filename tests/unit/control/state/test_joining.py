"""Which agents the state machine lets in, and what a node cannot shake off."""

import pytest

from prism_control.state import commands as c
from prism_control.state.joining import Admission, AdmitAgent, JoinToken, PutJoinToken
from prism_control.state.machine import Machine
from prism_control.state.model import CERTIFIED_LABEL, SandboxState
from prism_control.state.node_handlers import LOST_NODE_KEPT_MS
from prism_control.state.results import Refused
from prism_control.state.snapshot import encode_snapshot
from tests.unit.control.state.builders import Driver, register


def join(driver: Driver, key: str, token: bytes) -> None:
    driver.run(PutJoinToken(JoinToken(token)), AdmitAgent(Admission("w", key, token)))


def certified(key: str, node_id: str = "n1") -> c.RegisterNode:
    return register(node_id, name="w", labels=((CERTIFIED_LABEL, key),))


@pytest.mark.parametrize("away_ms", [0, 2 * LOST_NODE_KEPT_MS])
def test_a_cordoned_node_stays_cordoned_under_a_new_id(away_ms: int) -> None:
    driver = Driver()
    driver.run(register(name="w"), c.CordonNode("w", True), c.LoseNode("n1", "i1", 0))
    driver.run(register("other"), after_ms=away_ms)
    assert driver.run_one(register("n2", name="w")).node.cordoned


def test_a_registration_that_was_on_its_way_does_not_undo_a_removal() -> None:
    driver = Driver()
    join(driver, "first", b"t1")
    driver.run(certified("first"))
    driver.create_in_state(SandboxState.READY)
    driver.run(c.RemoveNode("w", force=True))
    assert driver.sandbox().state is SandboxState.LOST
    assert isinstance(driver.run_one(certified("first")), Refused)
    assert isinstance(driver.run_one(AdmitAgent(Admission("w", "second", b"t1"))), Refused)
    join(driver, "second", b"t2")
    restored = Machine.from_snapshot(encode_snapshot(driver.machine.snapshot_view()))
    assert [restored.admits("w", key) for key in ("first", "second", "")] == [False, True, False]
    assert list(restored.joining.tokens) == [b"t2"]


def test_a_node_cannot_keep_a_name_in_secret() -> None:
    driver = Driver()
    join(driver, "first", b"t1")
    driver.run(certified("first"), c.LoseNode("n1", "i1", 0))
    driver.run(AdmitAgent(Admission("late", "k", b"t1")))
    driver.run(register("other"), after_ms=2 * LOST_NODE_KEPT_MS)
    assert not driver.machine.admits("late", "k")
    assert driver.machine.admits("w", "first")
    driver.run(AdmitAgent(Admission("spare", "k", b"t1")))
    assert driver.machine.admits("spare", "k")
    driver.run(c.RemoveNode("w"))  # so it was still listed
    assert not driver.machine.admits("w", "first")
    assert not driver.machine.admits("spare", "k")


def test_after_a_new_authority_an_invitation_takes_only_the_names_of_lost_nodes() -> None:
    driver = Driver()
    join(driver, "first", b"t1")
    driver.run(certified("first"), PutJoinToken(JoinToken(b"t2", authority="new")))
    again = AdmitAgent(Admission("w", "second", b"t2", "new"))
    assert isinstance(driver.run_one(again), Refused)
    driver.run(c.LoseNode("n1", "i1", 0), again)
    assert driver.machine.admits("w", "second")
