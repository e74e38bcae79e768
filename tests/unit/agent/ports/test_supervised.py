"""Connections to ports through the supervisor of a gVisor sandbox."""

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from prism_agent import limits
from prism_agent.ports.supervised import SupervisedForward
from prism_agent.runtime.base import SharedDirectory
from prism_common.errors import SandboxGoneError


async def test_connection_attempt_fails_at_once_when_the_sandbox_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FORWARD_CONNECT_S", 600)
    requests: list[tuple[int, int]] = []

    def request_forward(number: int, port: int) -> None:
        """Record the request, and end the sandbox instead of connecting."""
        requests.append((number, port))
        asyncio.get_running_loop().call_soon(forward.end)

    forward = SupervisedForward(
        SharedDirectory(tmp_path, 0), 7, request_forward, lambda _: None, contextlib.nullcontext()
    )
    async with forward:
        with pytest.raises(SandboxGoneError):
            await forward.connect(8000)
        # A new attempt fails without a request to the supervisor.
        with pytest.raises(SandboxGoneError):
            await forward.connect(8000)
    assert requests == [(7, 8000)]
    assert os.listdir(tmp_path) == []
