"""Which agents may enter the cluster, and which certificates are still valid."""

import pytest

from prism_control.state import commands as c
from prism_control.state.joining import (
    GROUP_ADMISSION,
    Admission,
    AdmitAgent,
    JoinTable,
    JoinToken,
    PutJoinToken,
)
from prism_control.state.model import CERTIFIED_LABEL
from prism_control.state.results import Applied, NodeOk, Refused
from tests.unit.control.state.builders import Driver, register, restored


def admit(name: str, admission: str, token: bytes = b"t") -> AdmitAgent:
    return AdmitAgent(Admission(name, admission, token, "authority"))


def worker(admission: str, node_id: str = "n1") -> c.RegisterNode:
    return register(node_id, name="worker", labels=((CERTIFIED_LABEL, admission),))


@pytest.fixture
def driver() -> Driver:
    """A cluster with the node `worker`, which has joined with the token `t`."""
    made = Driver()
    *_, node = made.run(PutJoinToken(JoinToken(b"t")), admit("worker", "a1"), worker("a1"))
    assert isinstance(node, NodeOk)
    return made


def test_a_removed_node_loses_its_certificate_and_its_invitation(driver: Driver) -> None:
    assert driver.run_one(c.RemoveNode("worker", force=True)) == Applied()
    assert not restored(driver.machine).joining.admits("worker", "a1", ())
    for attempt in (worker("a1"), worker(""), admit("disguise", "a2")):
        assert isinstance(driver.run_one(attempt), Refused)
    driver.run(PutJoinToken(JoinToken(b"new")), admit("worker", "a3", b"new"))
    assert isinstance(driver.run_one(worker("a1")), Refused)
    assert isinstance(driver.run_one(worker("a3")), NodeOk)


def test_an_invitation_does_not_give_the_name_of_another_node(driver: Driver) -> None:
    assert "has a node worker already" in driver.run_one(admit("worker", "a2")).message


def test_an_invitation_must_be_for_agents_in_time_and_unused(driver: Driver) -> None:
    tokens = (
        JoinToken(b"short", expire_ms=driver.now_ms + 1000),
        JoinToken(b"control", is_for_control=True),
        JoinToken(b"once", member="c1"),
    )
    driver.run(*map(PutJoinToken, tokens))
    assert driver.run(admit("a", "a2", b"short"), admit("b", "a3", b"once")) == (Applied(),) * 2
    driver.run(after_ms=1000)
    for token in tokens:
        assert isinstance(driver.run_one(admit("late", "a4", token.digest)), Refused), token


def test_a_certificate_of_a_machine_ends_when_it_leaves_its_group() -> None:
    assert JoinTable().admits("cpu-1", GROUP_ADMISSION, {"cpu-1"})
    assert not JoinTable().admits("cpu-1", GROUP_ADMISSION, {"cpu-2"})


def test_a_cordon_stays_if_the_agent_comes_back_with_another_id(driver: Driver) -> None:
    driver.run(c.CordonNode("worker", cordoned=True), c.LoseNode("n1", "i1", driver.now_ms))
    assert driver.run_one(worker("a1", "n2")).node.cordoned
