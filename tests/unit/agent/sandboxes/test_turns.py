"""What a request to the model waits for, and which processes count as the agent."""

import time
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prism.history.v1 import history_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.history import programs
from prism_agent.sandboxes.history.appender import PendingStep
from prism_agent.sandboxes.history.marks import Turns
from prism_agent.sandboxes.history.programs import Agents, _Process, find_programs
from prism_agent.sandboxes.history.texts import RawTexts, Redactor
from prism_agent.sandboxes.history.writer import StepWriter
from prism_contract.errors import SandboxGoneError, WrongStateError
from prism_daemon_base.programs import MORE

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


async def test_a_long_path_leaves_no_part_of_a_secret_in_its_step() -> None:
    recorder = _recorder()
    secret = "sk-" + "0123456789" * 5
    await Turns(recorder, None).begin("POST", "/" * 170 + secret)
    step = history_pb2.Step(argv=recorder.mark.await_args.args[0])
    redactor = Redactor()
    redactor.learn([secret])
    redactor.finish(step, RawTexts(), 0)
    assert "0123" not in step.argv[1]


def _command(name: str) -> Mock:
    record = Mock(exec_id=name, argv=[name], helper=False, detached=False, restarts=False)
    return Mock(pid=5, record=record)


def _handle(phase: Phase, *commands: Mock) -> Mock:
    """Return a restorable sandbox whose last lists were empty."""
    wanted = Mock(next_step=0, recovery=None, project="red", stream=None)
    record = Mock(wanted=wanted, phase=phase, next_step=0, boot_id="", start_sessions=())
    execs = Mock(last_running=lambda: commands, variables=())
    handle = Mock(record=record, execs=execs, execs_or_none=execs, end_reason=None)
    handle.spec = sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESTORE)
    handle.orphans = handle.memory_objects = handle.memory_files = ()
    handle.memory_files_listed_s = time.monotonic()
    return handle


@pytest.fixture
def listed(monkeypatch: pytest.MonkeyPatch) -> list[_Process]:
    """The processes that a sandbox lists."""
    processes: list[_Process] = []
    monkeypatch.setattr(programs, "_list_processes", AsyncMock(return_value=(processes, (), True)))
    return processes


@pytest.mark.usefixtures("listed")
async def test_a_turn_lists_both_commands_if_either_may_be_the_agent() -> None:
    handle = _handle(Phase.READY, _command("make"), _command("agent"))
    assert (await find_programs(handle, Agents())).commands == [["make"], ["agent"]]


async def test_after_a_pause_at_the_first_turn_no_server_is_taken_for_the_agent(
    listed: list[_Process],
) -> None:
    agents = Agents()
    agents.add(command := _command("agent"))
    await find_programs(_handle(Phase.PAUSED, command), agents)
    listed += [*_AGENT, _SERVER]
    assert (await find_programs(_handle(Phase.READY, command), agents)).orphans


@pytest.mark.usefixtures("listed")
async def test_a_turn_does_not_trust_an_older_list_of_the_files_in_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(programs, "_list_memory_files", AsyncMock(return_value=None))
    state = Mock(journal=Mock(directory=lambda _: tmp_path), reconciler=Mock(sandboxes={}))
    state.runtimes = {}
    writer = StepWriter(Mock(state=state), _handle(Phase.READY), has_head=False)
    writer.add(PendingStep(history_pb2.Step(kind=history_pb2.STEP_KIND_TURN), "disk"))
    await writer.losses.update(writer.appender, writer.unread)
    assert writer.appender.memory_files == [MORE]
