"""Which agents the state machine lets in, and what a node cannot shake off."""

from unittest.mock import Mock

import pytest

from prism_control.state import commands as c
from prism_control.state.joining import (
    GROUP_ADMISSION,
    REGISTRATION_TIMEOUT_MS,
    Admission,
    AdmitAgent,
    JoinTable,
    JoinToken,
    PutJoinToken,
    RemoveJoinTokens,
)
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxState
from prism_control.state.node_handlers import LOST_NODE_KEPT_MS
from prism_control.state.nodes import CERTIFIED_LABEL
from prism_control.state.results import Applied, Refused
from prism_control.state.snapshot import encode_snapshot
from tests.rigs.state_builders import Driver, register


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


def test_an_invitation_does_not_give_the_name_of_another_node() -> None:
    driver = Driver()
    join(driver, "first", b"t1")
    driver.run(certified("first"))
    refused = driver.run_one(AdmitAgent(Admission("w", "second", b"t1")))
    assert "already has a node w" in refused.message


@pytest.mark.parametrize("member", ["", "other", "w"])
@pytest.mark.parametrize("is_lost", [True, False])
def test_only_its_own_control_node_gets_the_name_of_a_lost_node(member: str, is_lost: bool) -> None:
    driver = Driver()
    join(driver, "first", b"t1")
    driver.run(certified("first"), PutJoinToken(JoinToken(b"t2", member=member)))
    if is_lost:
        driver.run(c.LoseNode("n1", "i1", 0))
    driver.run(AdmitAgent(Admission("w", "second", b"t2")))
    assert driver.machine.admits("w", "second") is (is_lost and member == "w")


def test_a_new_join_token_removes_expired_ones_and_that_of_the_same_control_node() -> None:
    table = JoinTable()
    for token in (
        JoinToken(b"expired", expire_ms=5),
        JoinToken(b"old", member="c1"),
        JoinToken(b"other", member="c2"),
    ):
        table.put(PutJoinToken(token), 0)
    table.put(PutJoinToken(JoinToken(b"new", member="c1")), 5)
    assert list(table.tokens) == [b"other", b"new"]


def test_an_invitation_must_be_for_agents_in_time_and_unused() -> None:
    driver = Driver()
    tokens = (
        JoinToken(b"short", expire_ms=driver.now_ms + 1000),
        JoinToken(b"control", is_for_control=True),
        JoinToken(b"once", member="c1"),
    )
    driver.run(*map(PutJoinToken, tokens))
    for name in ("short", "once"):
        assert driver.run_one(AdmitAgent(Admission(name, name, name.encode()))) == Applied()
    driver.run(after_ms=1000)
    for token in tokens:
        late = AdmitAgent(Admission("late", "late", token.digest))
        assert isinstance(driver.run_one(late), Refused), token


def test_a_removed_name_takes_no_certificate_of_an_operator_either() -> None:
    table = JoinTable()
    assert table.admits("w", "", {}, 0)
    table.lock_out("w")
    assert not table.admits("w", "", {}, 0)


def test_a_certificate_of_a_machine_ends_when_it_leaves_its_group() -> None:
    assert JoinTable().admits("cpu-1", GROUP_ADMISSION, {"cpu-1": Mock(admission="")}, 0)
    assert not JoinTable().admits("cpu-1", GROUP_ADMISSION, {"cpu-2": Mock(admission="")}, 0)
    later = {"cpu-1": Mock(admission=f"{GROUP_ADMISSION}2")}
    assert JoinTable().admits("cpu-1", f"{GROUP_ADMISSION}2", later, 0)
    assert not JoinTable().admits("cpu-1", f"{GROUP_ADMISSION}1", later, 0)


@pytest.mark.parametrize("is_revoked", [True, False])
def test_a_removed_name_stays_locked_if_its_next_agent_never_registers(is_revoked: bool) -> None:
    driver = Driver()
    driver.run(certified(""), c.RemoveNode("w", force=True))
    join(driver, "first", b"t1")
    join(driver, "second", b"t1")
    if is_revoked:
        driver.run(RemoveJoinTokens((b"t1",)))
    else:
        driver.run(AdmitAgent(Admission("other", "k", b"t1")), after_ms=REGISTRATION_TIMEOUT_MS)
    assert not any(driver.machine.admits("w", key) for key in ("", "first", "second"))
    join(driver, "third", b"t2")
    assert driver.machine.admits("w", "third")


def test_an_agent_that_repeats_its_join_after_the_deadline_can_register() -> None:
    driver = Driver()
    join(driver, "first", b"t1")
    driver.run(AdmitAgent(Admission("w", "first", b"t1")), after_ms=REGISTRATION_TIMEOUT_MS)
    assert driver.machine.admits("w", "first")
