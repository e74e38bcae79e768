"""A stall of the agent uses up no timeout."""

import asyncio
import time
from unittest.mock import Mock

import pytest

from prism_agent.node import event_loop


def test_a_timeout_outlasts_a_stall_and_timers_work_afterwards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stalls_s: list[float] = []
    clock = Mock(monotonic=lambda: time.monotonic() + sum(stalls_s))
    monkeypatch.setattr(event_loop, "time", clock)

    async def stall_twice() -> None:
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(100):
            for _ in range(2):
                stalls_s.append(1000)
                before_s = loop.time()
                await asyncio.sleep(0.001)  # this timer is what is tested
                assert before_s < loop.time() < before_s + 100

    with asyncio.Runner(loop_factory=event_loop.AgentLoop) as runner:
        runner.run(stall_twice())
