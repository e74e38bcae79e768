"""The removal of a control node gives up nothing on the node of its agent without --force."""

from unittest.mock import AsyncMock, Mock

import pytest
from prism.cluster.v1 import cluster_pb2

from prism_contract.errors import NotFoundError, NotLeaderError, WrongStateError
from prism_control.api.member_removal import remove_member
from prism_control.state import commands
from prism_control.state.model import ObservedState
from prism_control.state.nodes import CONTROL_NODE_LABEL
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
