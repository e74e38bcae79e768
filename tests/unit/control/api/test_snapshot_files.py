"""A read of steps or their files follows the log to another replica."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from prism.history.v1 import history_pb2
from prism.snapshot.v1 import files_pb2

from prism_contract.errors import WrongStateError
from prism_control.api.histories import HistoryServicer
from prism_control.api.snapshots.files import SnapshotFileServicer
from prism_control.state.logs import ChangeLog
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import create, register
from tests.unit.control.state.histories import delete, first_log, start


@pytest.fixture
def leader() -> Leader:
    """The log of sb-1 is on n1 and n2."""
    made = Leader()
    made.run(*(register(key, address=key) for key in ("n1", "n2")))
    start(made, "sb-1")
    return made


async def read(leader: Leader) -> list[bytes]:
    request = files_pb2.ReadSnapshotFileRequest(snapshot="sb-1-step-1", path="a")
    servicer = SnapshotFileServicer(leader.api, leader.copies)
    return [it async for it in servicer.ReadSnapshotFile(request, CALL)]


async def test_a_read_is_repeated_if_its_replica_was_given_up_meanwhile(leader: Leader) -> None:
    def answer(node: str, _request: Any) -> bytes:
        if node == "n2":
            return b"data"
        leader.run(ChangeLog.to(replace(first_log(leader), holders=("n2",), stale=("n1",))))
        raise WrongStateError("", reason="FILE_EIO")

    leader.agents["ReadSnapshotFile"] = answer
    assert await read(leader) == [b"data"]


async def test_a_read_is_not_repeated_while_the_replicas_are_the_same(leader: Leader) -> None:
    answer = Mock(side_effect=WrongStateError("", reason="FILE_EIO"))
    leader.agents["ReadSnapshotFile"] = answer
    with pytest.raises(WrongStateError):
        await read(leader)
    answer.assert_called_once()


async def test_a_list_of_steps_is_repeated_only_if_its_log_has_moved(leader: Leader) -> None:
    def answer(node: str, _request: Any) -> history_pb2.ListStepsResponse:
        if node == "n3":
            return history_pb2.ListStepsResponse(steps=[history_pb2.Step(number=1)])
        leader.run(ChangeLog.to(replace(first_log(leader), holders=("n3",), stale=("n1", "n2"))))
        raise WrongStateError("")

    leader.run(register("n3", address="n3"))
    servicer = HistoryServicer(leader.api)
    request = history_pb2.ListStepsRequest(sandbox="sb-1")
    leader.agents["ReadSteps"] = Mock(side_effect=WrongStateError(""))
    with pytest.raises(WrongStateError):
        await servicer.ListSteps(request, CALL)
    leader.agents["ReadSteps"] = answer
    assert [it.number for it in (await servicer.ListSteps(request, CALL)).steps] == [1]


async def test_steps_are_listed_if_the_sandbox_is_deleted_during_its_start(leader: Leader) -> None:
    leader.run(create("sb-2", history_ms=1000))
    leader.place("sb-2")
    leader.agents["ReadSteps"] = lambda *_: history_pb2.ListStepsResponse()
    asyncio.get_running_loop().call_soon(delete, leader, "sb-2")
    request = history_pb2.ListStepsRequest(sandbox="sb-2")
    assert not (await HistoryServicer(leader.api).ListSteps(request, CALL)).steps
