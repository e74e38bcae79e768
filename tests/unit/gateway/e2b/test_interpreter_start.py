"""The command that starts the code interpreter."""

from unittest.mock import AsyncMock, Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations import commands
from prism_gateway.e2b.interpreter import start
from prism_gateway.e2b.users import HOME, USER


@pytest.mark.parametrize(("has_home", "directory"), [(True, HOME), (False, "/")])
async def test_the_interpreter_starts_in_a_directory_that_exists(
    has_home: bool, directory: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = AsyncMock(return_value=pb.FileInfo() if has_home else None)
    stream = AsyncMock(return_value=Mock())
    monkeypatch.setattr(start, "files", AsyncMock(find=found))
    monkeypatch.setattr(start, "read_record", Mock(return_value=Mock(user=USER)))
    monkeypatch.setattr(commands, "open_stream", stream)
    monkeypatch.setattr(start, "get_sandbox", AsyncMock(return_value=pb.Sandbox()))
    for name in ("_wait_for_end", "_wait_for_port"):
        monkeypatch.setattr(start, name, AsyncMock())
    await start.start_interpreter(Mock(), "sb-1")
    assert stream.call_args.args[1].cwd == directory
