"""Who may call the services of an agent, and how they handle outages."""

import asyncio
import math
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.agent.v1 import steps_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.api import machine_files
from prism_agent.api.direct import DirectService
from prism_agent.api.execs import AgentService
from prism_agent.api.files import FileService
from prism_agent.api.node import VolumeService
from prism_agent.api.services import add_services
from prism_agent.api.step_snapshots import StepSnapshots
from prism_agent.data.chunks.fetcher import SourceError
from prism_contract.errors import InvalidArgumentError
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base.capabilities import Capability


def test_each_service_needs_the_certificate_of_a_control_node() -> None:
    server = Mock()
    direct = DirectService(Mock(), Mock(), 0, None)
    add_services(server, Mock(), direct, *(Mock() for _ in range(12)))
    roles = {call.args[0].__name__: call.args[2:] for call in server.add.call_args_list}
    assert roles.pop("add_ChunkServiceServicer_to_server") == (PeerRole.CONTROL, PeerRole.AGENT)
    assert roles.pop("add_AnswerServiceServicer_to_server") == (PeerRole.AGENT,)
    assert roles.pop("add_SegmentServiceServicer_to_server") == (PeerRole.AGENT,)
    assert roles.pop("add_DirectServiceServicer_to_server") == ()  # it needs a grant
    assert roles.pop("add_NodeServiceServicer_to_server") == ()  # its `identify` checks the role
    assert set(roles.values()) == {(PeerRole.CONTROL,)}


async def test_a_cancelled_list_of_volumes_does_not_wait_for_the_file_server() -> None:
    answer = threading.Event()
    service = VolumeService(Mock(used_bytes=answer.wait))  # type: ignore[abstract]  # one call
    async with asyncio.TaskGroup() as tasks:
        call = tasks.create_task(service.ListVolumes(Mock(), Mock()))
        await asyncio.sleep(0)  # the call begins
        call.cancel()
        done, _ = await asyncio.wait([call], timeout=10)
        answer.set()
    assert done


def test_a_step_has_an_outage_if_one_replica_is_damaged_and_another_is_unreachable() -> None:
    logs = Mock(reader=Mock(side_effect=[OSError("damaged"), ConnectionError("unreachable")]))
    found = Mock(step=steps_pb2.StepFiles(other_logs=[steps_pb2.Log()]).SerializeToString())
    source = StepSnapshots(logs, Mock(), Mock(), lambda _: found).source(Mock())
    with pytest.raises(SourceError):
        next(source.read(Mock(), [0]))
    assert source.outage_s > -math.inf


async def test_a_cancelled_read_of_a_saved_machine_still_deletes_its_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def delete(_: object) -> None:
        reading.cancel()
        await asyncio.sleep(0)  # the cancellation would arrive here

    copy = AsyncMock(side_effect=lambda _, disk, *__: disk.touch())
    monkeypatch.setattr(machine_files, "copy_for_sandbox", copy)
    monkeypatch.setattr(machine_files, "replace", Mock())
    start = AsyncMock(return_value=Mock())
    runtime = Mock(capabilities={Capability.PRIVILEGED}, start=start, delete=delete)
    journal = Mock(directory=lambda _: tmp_path)
    files = machine_files.MachineFiles(MagicMock(save=AsyncMock()), journal, {"vm": runtime})
    reading = asyncio.get_running_loop().create_task(files.layers_of("", Mock(), "blob", Mock()))
    with pytest.raises(asyncio.CancelledError):
        await reading
    journal.remove.assert_called_once()


async def test_an_invalid_upload_gets_its_error_while_the_client_still_sends() -> None:
    async def requests() -> AsyncIterator[sandbox_pb2.WriteFileRequest]:
        yield sandbox_pb2.WriteFileRequest(path="/a", mode=0o4755)

    context = AsyncMock()
    service = FileService(Mock())  # type: ignore[abstract]  # one call
    with pytest.raises(InvalidArgumentError, match="mode"):
        await service.WriteFile(requests(), context)
    context.send_initial_metadata.assert_awaited_once()


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("MoveFile", {"source_path": "/a", "target_path": "/b"}),
        ("RemoveFile", {"path": "/a"}),
        ("MakeDirectory", {"path": "/a"}),
        ("MakeLink", {"path": "/a", "target": "b"}),
        ("WriteFiles", {"path": "/a", "files": [{"name": "b"}]}),
        ("KillExec", {"exec_id": "ex-1", "signal": 2}),
    ],
)
async def test_a_repeated_call_takes_effect_once_without_a_history(
    method: str, fields: dict[str, Any]
) -> None:
    sandboxes = Mock()
    sandboxes.histories.gate.return_value = None
    service: Any = Mock(wraps=AgentService)(sandboxes, Mock())  # for mypy, the class is abstract
    record = vars(service)["_record"] = AsyncMock(return_value=sandbox_pb2.FileInfo())
    signal = sandboxes.execs().signal_when_connected = AsyncMock()
    effect = signal if method == "KillExec" else record
    kind = getattr(sandbox_pb2, f"{method}Request")
    calls = [("a", "r", 1), ("a", "r", 1), ("b", "r", 2), ("a", "s", 3), ("a", "", 4), ("a", "", 5)]
    for sandbox, request_id, count in calls:
        await getattr(service, method)(kind(sandbox=sandbox, request_id=request_id, **fields), None)
        assert effect.call_count == count
