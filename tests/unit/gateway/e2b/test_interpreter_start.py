"""The command that starts the code interpreter."""

from unittest.mock import AsyncMock, Mock

import pytest

from prism_gateway.e2b.interpreter import start
from prism_gateway.e2b.users import HOME, USER


@pytest.mark.parametrize(("has_home", "directory"), [(True, HOME), (False, "/")])
async def test_the_interpreter_starts_in_a_directory_that_exists(
    has_home: bool, directory: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = AsyncMock(exists=AsyncMock(return_value=has_home))
    stream = Mock(return_value=Mock(open=AsyncMock()))
    monkeypatch.setattr(start, "AsyncFiles", Mock(return_value=files))
    monkeypatch.setattr(start, "read_record", Mock(return_value=Mock(user=USER)))
    monkeypatch.setattr(start, "ExecStream", stream)
    for name in ("get_sandbox", "_wait_for_end", "_wait_for_port"):
        monkeypatch.setattr(start, name, AsyncMock())
    await start.start_interpreter(Mock(), "sb-1")
    assert stream.call_args.args[2].cwd == directory
