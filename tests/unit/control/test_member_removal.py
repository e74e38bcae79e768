"""The removal of a control node gives up nothing on the node of its agent without --force."""

from unittest.mock import AsyncMock, Mock

import pytest
from prism.cluster.v1 import cluster_pb2

from prism_contract.errors import NotFoundError, NotLeaderError, WrongStateError
from prism_control.api.member_removal import remove_member
from prism_control.raft.types import Member
from prism_control.state import commands
from prism_control.state.model import ObservedState
from prism_control.state.nodes import CONTROL_NODE_LABEL
from prism_daemon_base import caller
from tests.rigs.state_builders import Driver, create, register, report, reports


def with_node() -> Driver:
    driver = Driver()
    driver.run(register(name="node2", labels=((CONTROL_NODE_LABEL, ""),)))
    return driver


async def remove(driver: Driver, reference: str, *, force: bool = False) -> None:
    """Remove a control node that is not a member (any more)."""
    missing = NotFoundError("no such control node")
    members = Mock(find=Mock(side_effect=missing), remove=AsyncMock(side_effect=missing))
    request = cluster_pb2.DeleteControlNodeRequest(control_node=reference, force=force)
    await remove_member(request, members, lambda: driver.machine, AsyncMock(side_effect=driver.run))


async def test_lost_sandboxes_that_may_come_back_need_force() -> None:
    driver = with_node()
    driver.run(create(name="web"))
    driver.place()
    driver.run(reports(report(ObservedState.READY)))
    driver.run(commands.LoseNode("n1", "i1", 0))
    with pytest.raises(WrongStateError, match=r"sandboxes \(web\).*--keep-node"):
        await remove(driver, "node2")
    await remove(driver, "node2", force=True)
    assert not driver.machine.nodes()


async def test_the_id_of_a_node_is_not_that_of_its_control_node() -> None:
    driver = with_node()
    with pytest.raises(NotFoundError):
        await remove(driver, "n1", force=True)
    assert driver.machine.nodes()


@pytest.mark.parametrize(
    ("reference", "error", "message"),
    [("00000000000000a2", WrongStateError, "rm node2"), ("node2", NotLeaderError, "deposed")],
)
async def test_only_a_removal_by_name_is_left_to_the_next_leader(
    reference: str, error: type[Exception], message: str
) -> None:
    driver = with_node()
    members = Mock(is_me=Mock(return_value=False), remove=AsyncMock())
    members.find.return_value.name = "node2"
    request = cluster_pb2.DeleteControlNodeRequest(control_node=reference)
    commit = AsyncMock(side_effect=NotLeaderError("deposed"))
    with pytest.raises(error, match=message):
        await remove_member(request, members, lambda: driver.machine, commit)


def members_with(member: Member) -> Mock:
    """Return the members of a cluster that has only this member."""

    def find(reference: str) -> Member:
        if reference not in (member.name, f"{member.id:016x}"):
            raise NotFoundError("no such control node")
        return member

    return Mock(find=find, is_me=Mock(return_value=False), remove=AsyncMock(side_effect=find))


async def retry(
    driver: Driver, members: Mock, reference: str, *, age_ms: int = 1000, keep_node: bool = False
) -> None:
    """Repeat a removal whose first attempt was `age_ms` ago."""
    caller.first_attempt_s.set(caller.accept_retry_age(str(age_ms)))
    request = cluster_pb2.DeleteControlNodeRequest(control_node=reference, keep_node=keep_node)
    await remove_member(request, members, lambda: driver.machine, AsyncMock(side_effect=driver.run))


async def test_a_retry_by_id_names_the_node_that_the_first_attempt_has_left() -> None:
    driver = with_node()
    members = members_with(Member(0xA1, "node1", "", ""))
    with pytest.raises(WrongStateError, match=r"may be left.*\(node2\).*control-node rm NAME"):
        await retry(driver, members, "00000000000000a2")
    # The node may also be one that an operator has kept on purpose.
    assert driver.machine.nodes()
    await remove(driver, "node2")
    with pytest.raises(NotFoundError):
        await retry(driver, members, "00000000000000a2")


@pytest.mark.parametrize(
    ("member", "reference", "keep_node"),
    [
        ("node2", "00000000000000a3", False),
        ("node1", "00000000000000a2", True),
        ("node1", "node3", False),
    ],
)
async def test_a_retry_does_not_report_a_node_that_it_was_not_to_remove(
    member: str, reference: str, keep_node: bool
) -> None:
    members = members_with(Member(0xA1, member, "", ""))
    with pytest.raises(NotFoundError):
        await retry(with_node(), members, reference, keep_node=keep_node)
