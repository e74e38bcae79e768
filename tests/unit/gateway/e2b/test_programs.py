"""The start command of a template."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from prism_client import Result
from prism_client.aio.operations import commands
from prism_daemon_base import hedging
from prism_gateway.e2b.templates.labels import Details, TemplateImage
from prism_gateway.e2b.templates.programs import TemplateSettings


async def test_a_ready_command_that_hangs_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hedging, "_HANG_S", 0.01)
    checks = [asyncio.Future(), asyncio.Future()]
    checks[1].set_result(Result(0))
    settings = TemplateSettings(TemplateImage(details=Details(ready="check")))
    monkeypatch.setattr(commands, "run", Mock(side_effect=checks))
    await settings.start(Mock())
    assert checks[0].cancelled()


@pytest.fixture
def streams(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Record the commands that are started."""
    streams = AsyncMock(return_value=Mock())
    monkeypatch.setattr(commands, "open_stream", streams)
    return streams


async def test_a_repeated_start_has_the_same_idempotency_key(streams: Mock) -> None:
    for _ in range(2):
        await TemplateSettings(TemplateImage(Details(start="serve"))).start(Mock())
    first, second = (each.args[1] for each in streams.call_args_list)
    assert first.request_id
    assert first == second


async def test_a_template_inherits_the_start_command_with_its_user_and_directory(
    streams: Mock,
) -> None:
    base = TemplateSettings(TemplateImage(Details(start="serve"), "root", "/app"))
    assert base.pass_on(Details(ready="own")) == Details(ready="own")
    child = TemplateSettings(TemplateImage(base.pass_on(Details()), "user", "/work"))
    await child.start(Mock())
    command = streams.call_args.args[1]
    assert command.argv[-1] == "serve"
    assert command.user == "root"
    assert command.cwd == "/app"
