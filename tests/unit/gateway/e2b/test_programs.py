"""The start command of a template."""

import asyncio
from unittest.mock import Mock

import pytest

from prism_client import Result
from prism_daemon_base import hedging
from prism_gateway.e2b.templates.labels import Details, TemplateImage
from prism_gateway.e2b.templates.programs import TemplateSettings


async def test_a_ready_command_that_hangs_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hedging, "_HANG_S", 0.01)
    checks = [asyncio.Future(), asyncio.Future()]
    checks[1].set_result(Result(0))
    settings = TemplateSettings(TemplateImage(details=Details(ready="check")))
    await settings.start(Mock(exec=Mock(side_effect=checks)))
    assert checks[0].cancelled()
