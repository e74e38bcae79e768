"""Common code of the runtimes that use cgroups."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux.devices.pool import NO_EDITS
from prism_agent.runtime.cgroup_runtime import START_LOG
from prism_agent.runtime.namespaces.runtime import NamespaceRuntime
from prism_agent.runtime.networked import NetworkedRuntime
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal
from tests.unit.agent.storage.journals import make_record


def test_only_the_end_of_a_long_start_log_is_read(tmp_path: Path) -> None:
    data = DataDirectory(tmp_path)
    journal = Journal(data.sandboxes)
    record = make_record("sb-1")
    runtime = NamespaceRuntime(data, journal, None)
    assert runtime.read_start_log(record) == "no output"
    log = journal.directory("sb-1") / START_LOG
    log.parent.mkdir(parents=True)
    log.write_bytes(b"short\n")
    assert runtime.read_start_log(record) == "short"
    # A hostile gVisor kernel can make this file huge. The agent must not read it all into memory.
    with log.open("r+b") as file:
        file.truncate(1 << 40)
        file.seek(0, 2)
        file.write(b"the end\n")
    assert runtime.read_start_log(record).lstrip("\0") == "the end"
    journal.close()
    data.close()


@pytest.mark.parametrize("error", [asyncio.CancelledError, RuntimeError])
async def test_a_guest_is_closed_if_its_start_ends_at_the_network(
    error: type[BaseException],
) -> None:
    guest = Mock()
    inner = Mock(capabilities=frozenset(), notes={}, start=AsyncMock(return_value=guest))
    runtime = NetworkedRuntime(inner, AsyncMock(limit=AsyncMock(side_effect=error)))
    with pytest.raises(error):
        await runtime.start(make_record("sb-1"), sandbox_pb2.SandboxSpec(), Mock(), NO_EDITS)
    guest.close.assert_called_once()
