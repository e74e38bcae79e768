"""The connection to the scripted model, which runs in the parent process: lines of JSON."""

import asyncio
import json
import os
from collections.abc import Awaitable, Callable

#: The output of the last command of a solved task, and a test of its files.
ANSWER = "log=1+2."
TEST = 'test "$(paste -sd+ /tmp/log)" = 1+2'
#: For harnesses that cannot use the image "host".
IMAGE = "harnesses/debian:1"

# Harnesses and their child processes use the standard streams too.
_input = os.fdopen(os.dup(0))
_output = os.fdopen(os.dup(1), "w")
os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
os.dup2(2, 1)


def send(**message: object) -> str | None:
    print(json.dumps(message), file=_output, flush=True)
    return json.loads(_input.readline() or "null")


def ask(observation: str | None) -> str | None:
    """Return the next command, or None at the end. No observation begins a new conversation."""
    return send(saw=observation)


def converse(run: Callable[[str], str]) -> bool:
    """Be the agent for a package that has none. Return whether the task is solved."""
    observation = None
    while command := ask(observation):
        observation = run(command)
    return ANSWER in observation


async def converse_async(run: Callable[[str], Awaitable[str]]) -> bool:
    observation = None
    while command := await asyncio.to_thread(ask, observation):
        observation = await run(command)
    return ANSWER in observation
