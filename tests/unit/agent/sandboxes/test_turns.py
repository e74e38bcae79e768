"""What a request to the model waits for, and which processes count as the agent."""

from unittest.mock import AsyncMock, Mock

import pytest
from prism.history.v1 import history_pb2

from prism_agent.sandboxes.history.marks import Turns
from prism_agent.sandboxes.history.programs import Agents, _Process
from prism_contract.errors import SandboxGoneError, WrongStateError

_AGENT = [_Process(5, 1, 5, ["sh"]), _Process(6, 5, 5, ["agent"])]
_SERVER = _Process(7, 6, 7, ["server"])


def _recorder(added_bytes: int = 0) -> Mock:
    recorder = Mock(mark=AsyncMock(return_value=history_pb2.Step(added_bytes=added_bytes)))
    recorder.handle.spec.limits.disk_bytes = 1000
    return recorder


async def test_the_model_gets_no_request_without_the_output_commit() -> None:
    recorder = _recorder()
    gate = Mock(before_turn=AsyncMock(side_effect=SandboxGoneError("it has left")))
    with pytest.raises(SandboxGoneError):
        await Turns(recorder, gate).begin("POST", "/")
    recorder.mark.assert_awaited_once()


async def test_turns_store_no_more_than_the_disk_holds() -> None:
    turns = Turns(_recorder(1001), None)
    await turns.begin("POST", "/")
    with pytest.raises(WrongStateError, match="10000 turns"):
        await turns.begin("POST", "/")


def test_the_agent_is_the_processes_of_the_first_turn() -> None:
    agents = Agents()
    agents.add(command := Mock(pid=5))
    assert agents.others(command, _AGENT) == []
    assert agents.others(command, [*_AGENT, _SERVER]) == [["server"]]
    assert agents.others(command, [*_AGENT, _SERVER._replace(parent=1, session=5)]) == [["server"]]


def test_after_a_restart_of_the_daemon_no_server_is_taken_for_the_agent() -> None:
    agents = Agents()
    command = Mock(pid=5)
    for _ in range(2):
        assert agents.others(command, [*_AGENT, _SERVER]) == [["sh"]]
