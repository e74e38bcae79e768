"""Holds up the restores of an agent at one of their steps, so that a test can interrupt them."""

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, Final

from prism_agent.sandboxes.restore import RestoreHandler
from prism_agent.sandboxes.start import StartHandler
from tests.rigs.agent.process import AgentProcess
from tests.rigs.waiting import wait_for

#: Run this in an agent before it starts.
PRELUDE: Final = f"from {__name__} import install; install()"
#: The methods before which a restore can wait.
STEPS: Final = {
    "undecided": (RestoreHandler, "_check"),
    "decided": (RestoreHandler, "_disconnect"),
    "killed": (RestoreHandler, "_remove_disk"),
    "discarded": (StartHandler, "_run"),
    "copied": (StartHandler, "_launch"),
}


@contextlib.contextmanager
def holding(agent: AgentProcess, step: str) -> Iterator[Callable[[], object]]:
    """Let restores wait at a step during the block. Yield a function that waits until one does."""
    hold = agent.data_dir.with_suffix(f".{step}")
    held = agent.data_dir.with_suffix(".held")
    hold.touch()
    try:
        yield lambda: wait_for(f"a restore is {step}", held.exists)
    finally:
        hold.unlink()
        held.unlink(missing_ok=True)


def install() -> None:
    (flag,) = (each for each in sys.argv if each.startswith("--data-dir="))
    data_dir = Path(flag.partition("=")[2])

    def held(step: str, method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def call(*arguments: Any) -> Any:
            if (hold := data_dir.with_suffix(f".{step}")).exists():
                data_dir.with_suffix(".held").touch()
            while hold.exists():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            return await method(*arguments)

        return call

    for step, (owner, name) in STEPS.items():
        setattr(owner, name, held(step, getattr(owner, name)))
