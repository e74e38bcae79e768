"""How handlers call the gate, in races that a real cluster cannot be brought into."""

import math
from pathlib import Path
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest
from prism.history.v1.history_pb2 import Step
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.api.files import FileService
from prism_agent.gate.model import Exposure, key_of
from prism_agent.sandboxes.history import gate as gate_module
from prism_agent.sandboxes.history.commands import GatedCommand
from prism_agent.sandboxes.history.gate import OutputGate
from prism_agent.sandboxes.history.recorder import Recorder
from prism_agent.sandboxes.history.writer import StepWriter
from prism_contract.errors import PrismError, SandboxRestoredError


@pytest.fixture
def recorder() -> MagicMock:
    """The recorder of a sandbox after its first recovery."""
    recorder = MagicMock(Recorder)
    recorder.writer = MagicMock(StepWriter, log=None, run=2, next_number=1, is_abandoned=False)
    recorder.writer.last_copied_change = 0
    recorder.writer.name_call.return_value = "text"
    recorder.handle = handle = MagicMock(spec=None)
    handle.spec = pb.SandboxSpec()
    handle.connections.listeners = {}
    handle.record.wanted = Mock(sandbox_id="sb", recovery=Mock(calls=b"", count=1, cause=""))
    handle.record.wanted.name = "box"
    handle.execs.find.return_value = None
    return recorder


@pytest.fixture
def gate(tmp_path: Path, recorder: MagicMock, monkeypatch: pytest.MonkeyPatch) -> OutputGate:
    monkeypatch.setattr(gate_module, "append_checkpoint", Mock(return_value=0))
    return OutputGate(Mock(journal=Mock(directory=lambda _: tmp_path), fence=AsyncMock()), recorder)


@pytest.mark.parametrize("is_unread", [False, True])
async def test_a_file_call_is_logged_if_an_earlier_step_may_get_its_changes(
    gate: OutputGate, recorder: MagicMock, *, is_unread: bool
) -> None:
    logged = []

    async def move(*_: str) -> pb.FileInfo:
        logged.extend(it.exposure for it in gate.ledger.checkpoint().running)
        return pb.FileInfo()

    # Another call has ended during the wait.
    recorder.writer.has_unread_files.return_value = is_unread
    sandboxes = MagicMock(histories=Mock(gate=lambda _: gate, find=lambda _: recorder))
    sandboxes.open_files.return_value.__aenter__.return_value.move = move
    service = FileService(sandboxes)  # type: ignore[abstract]  # one call
    await service.MoveFile(pb.MoveFileRequest(), Mock(time_remaining=lambda: None))
    assert logged == [Exposure.OVERLAP] * is_unread


async def test_a_command_with_a_network_does_not_run_again_if_its_checkpoint_is_lost(
    gate: OutputGate, recorder: MagicMock
) -> None:
    recorder.handle.spec.network.private.name = "net"
    command = GatedCommand(gate, pb.ReceivedOutput(run=1))
    execs = Mock(start=AsyncMock())
    with pytest.raises(SandboxRestoredError, match="over the network"):
        await command.start(pb.ExecStart(argv=["curl"]), AsyncMock(return_value=execs))
    execs.start.assert_not_called()


@pytest.mark.parametrize(("reason", "waits"), [("SERVER_NOT_READY", True), ("QUEUE_FULL", False)])
async def test_an_error_of_a_command_waits_for_the_steps_if_it_shows_the_files(
    gate: OutputGate, recorder: MagicMock, reason: str, *, waits: bool
) -> None:
    command = GatedCommand(gate, pb.ReceivedOutput())
    prepare = AsyncMock(side_effect=PrismError("it has failed", reason=reason))
    with pytest.raises(PrismError, match="it has failed"):
        await command.start(pb.ExecStart(argv=["true"]), prepare)
    assert recorder.writer.wait_for_copies.called == waits


async def test_a_command_that_never_starts_is_forgotten_without_its_caller(
    gate: OutputGate,
) -> None:
    gate.ledger.begin(7, "", Exposure.NONE, is_retry=False)
    async with gate.turn(7):  # its caller sends it to the supervisor again
        gate.launch_failed(7)
    assert gate.ledger.running == [7]
    gate.launch_failed(7)
    assert not gate.ledger.running


def test_the_server_of_a_resumed_machine_is_in_the_checkpoint(tmp_path: Path) -> None:
    wanted = Mock(next_step=0, recovery=None, project="red", stream=None)
    record = Mock(wanted=wanted, sandbox_id="sb", next_step=0, boot_id="", restored_epoch=0)
    handle = Mock(record=record, end_reason=None)
    handle.spec = pb.SandboxSpec(on_node_loss=pb.ON_NODE_LOSS_RESTORE)
    server = Mock(exec_id="server", step=0, detached=True)
    server.settled = server.interrupted = server.helper = server.restarts = server.terminal = False
    handle.execs.listed.return_value = [Mock(record=server, lost=False)]
    state = Mock(journal=Mock(directory=lambda _: tmp_path), reconciler=Mock(sandboxes={}))
    state.runtimes = {}
    recorder = Recorder(Mock(state=state), handle)
    recorder.listener = recorder.writer.listener = gate = OutputGate(state, recorder)
    recorder.started(has_new_disk=False, is_resumed=True)
    assert [it.key for it in gate.ledger.checkpoint().running] == [key_of("server")]


def _restart_after_a_start(
    directory: Path, *, is_resumed: bool, has_new_disk: bool = True, step: int = 0
) -> OutputGate:
    """Restart an agent that has stored no step. With `step`, its command has ended before."""
    wanted = Mock(next_step=0, recovery=None, project="red", stream=None)
    record = Mock(wanted=wanted, sandbox_id="sb", next_step=0, boot_id="", restored_epoch=0)
    record.configure_mock(layers=("base",), began_with_disk=False, reason="")
    handle = Mock(record=record, end_reason=None)
    handle.spec = pb.SandboxSpec(on_node_loss=pb.ON_NODE_LOSS_RESTORE)
    command = Mock(exec_id="make", step=0, start_time_s=0 if is_resumed else math.inf)
    command.settled = command.interrupted = command.helper = command.restarts = False
    command.terminal = command.detached = False
    execs = [Mock(record=command, lost=False)]
    handle.execs.listed.return_value = execs if is_resumed else []
    state = Mock(journal=Mock(directory=lambda _: directory), reconciler=Mock(sandboxes={}))
    state.runtimes = {}
    Recorder(Mock(state=state), handle).started(has_new_disk=has_new_disk, is_resumed=is_resumed)

    command.configure_mock(step=step, settled=bool(step))
    recorder = Recorder(Mock(state=state), handle)
    recorder.listener = recorder.writer.listener = gate = OutputGate(state, recorder)
    with patch.object(recorder, "_describe", return_value=Step()):
        recorder.adopt(execs)
    return gate


@pytest.mark.parametrize(
    ("is_resumed", "has_new_disk", "is_exposed"),
    [(False, True, False), (True, True, True), (False, False, True)],
)
def test_a_start_that_is_recorded_again_exposes_a_command_only_if_it_may_have_its_changes(
    tmp_path: Path, *, is_resumed: bool, has_new_disk: bool, is_exposed: bool
) -> None:
    gate = _restart_after_a_start(tmp_path, is_resumed=is_resumed, has_new_disk=has_new_disk)
    assert [it.step.number for it in gate.writer.unread] == [0]
    assert gate.ledger.running == [key_of("make")]
    logged = [it.exposure for it in gate.ledger.checkpoint().running]
    assert logged == [Exposure.OVERLAP] * is_exposed
    assert gate.writer.losses.is_resumed == is_resumed


def test_a_restarted_agent_records_the_step_of_a_command_from_another_node(tmp_path: Path) -> None:
    gate = _restart_after_a_start(tmp_path, is_resumed=True, step=1)
    assert [it.call for it in gate.writer.unread] == [0, key_of("make")]
