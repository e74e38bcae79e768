"""An agent uses only runtimes whose test sandbox works."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from prism_agent.runtime import registry
from prism_agent.runtime.base import Probe
from prism_contract.errors import StartupError


async def working_runtimes(monkeypatch: pytest.MonkeyPatch, *ready: str) -> list[str]:
    known = {}
    for name in ("namespaces", "gvisor", "fake"):
        known[name] = AsyncMock(
            probe_timeout_s=30, probe=AsyncMock(return_value=Probe(name in ready, message="broken"))
        )
        known[name].name = name
        known[name].capabilities = frozenset()
        known[name].memory_format = ""
    monkeypatch.setattr(registry, "known_runtimes", lambda *_: known)
    data = Mock(path=Path())
    return list((await registry.probe("auto", data, Mock(), None, Mock(), Mock())).working)


async def test_an_agent_without_working_isolation_does_not_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert await working_runtimes(monkeypatch, "gvisor", "fake") == ["gvisor"]
    with pytest.raises(StartupError, match="no runtime works on this node: namespaces: broken"):
        await working_runtimes(monkeypatch, "fake")
