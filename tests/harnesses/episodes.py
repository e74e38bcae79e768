"""The harnesses, what the docs promise for each, and the scripted model."""

import asyncio
import contextlib
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tests.providers.run import ENVIRONMENTS

#: The slow command. No other process of a test has these arguments.
SLEEP: Final = ("sleep", "4.0095")
_SHOW: Final = 'echo "log=$(paste -sd+ /tmp/log)."'
#: A command that is lost, or that takes effect twice, changes the score.
RIGHT: Final = ("echo 1 >> /tmp/log; echo one", f"echo 2 >> /tmp/log; {' '.join(SLEEP)}", _SHOW)
WRONG: Final = ("sh -c 'exit 137'", *RIGHT[1:])
#: No recovery can hide the loss of a program in the background.
WITH_SERVER: Final = (f"(setsid sleep 600 >/dev/null 2>&1 &); {RIGHT[0]}", *RIGHT[1:])
#: How often the suite starts an episode, if the harness reports errors and does not repeat.
_STARTS_MAX: Final = 4

#: Called before the model answers, with the number of the turn.
Think = Callable[[int], Awaitable[object]]


@dataclass(frozen=True)
class Harness:
    """A row of the table. `name` is that of its function in `players`.

    Attributes:
        errors: The exceptions with which it reports a fault. Empty if it repeats by itself.
        can_tell: Whether it can tell a fault from the result of a command.
        can_hide: Whether a recovery always keeps all that it needs in the sandbox.
        has_environment: Whether its package is in a virtual environment of `make providers`.
    """

    name: str
    title: str
    errors: tuple[str, ...] = ()
    can_tell: bool = True
    can_hide: bool = True
    has_environment: bool = True


_OURS: Final = ("ClusterFaultError",)
_OF_E2B: Final = ("SandboxException", "TimeoutException", "SandboxNotRunningException")
HARNESSES: Final = (
    Harness("sdk", "`prism.rollout`", has_environment=False),
    Harness("inspect_ai", "Inspect"),
    Harness("harbor", "Harbor"),
    Harness("mini_swe_agent", "mini-SWE-agent"),
    Harness("sandbox_fusion", "SandboxFusion"),
    Harness("deepagents", "Deep Agents", _OURS),
    Harness("openai_agents", "OpenAI Agents SDK", (*_OURS, "UserError")),
    Harness("smolagents", "smolagents", _OURS, can_hide=False),
    Harness("swe_rex", "SWE-ReX", _OURS, can_hide=False),
    Harness("e2b", "E2B", _OF_E2B, has_environment=False),
    Harness("verifiers", "verifiers", ("SandboxError",)),
    Harness("nemo_gym", "NeMo Gym", can_tell=False),
    Harness("docker", "Docker", can_tell=False, has_environment=False),
    Harness("mcp", "MCP", can_tell=False, has_environment=False),
    Harness("ssh", "SSH", can_tell=False, has_environment=False),
)


@dataclass
class Episode:
    """The attempts at one task.

    Attributes:
        transcripts: What the model has seen in each attempt.
        commands: How many commands the model has written in all attempts.
    """

    score: float | None = None
    transcripts: list[list[str]] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    commands: int = 0


class Player:
    """The process of one harness."""

    def __init__(self, harness: Harness, process: asyncio.subprocess.Process) -> None:
        self.harness = harness
        self._process = process

    async def play(self, script: Sequence[str], think: Think) -> Episode:
        """Run an episode, and start it again after an error, as a user would."""
        episode = Episode()
        while episode.score is None and len(episode.errors) < _STARTS_MAX:
            message = await self._send("play")
            while "saw" in message:
                if message["saw"] is None:
                    episode.transcripts.append([])
                else:
                    episode.transcripts[-1].append(message["saw"])
                turn = len(episode.transcripts[-1])
                await think(turn)
                if turn < len(script):
                    episode.commands += 1
                message = await self._send(script[turn] if turn < len(script) else None)
            episode.score = message.get("score")
            if "error" in message:
                episode.errors.append(message["error"])
        return episode

    async def _send(self, text: str | None) -> dict:
        self._process.stdin.write(f"{json.dumps(text)}\n".encode())
        line = await self._process.stdout.readline()
        assert line, f"{self.harness.name} has ended: see its log"
        return json.loads(line)


@contextlib.asynccontextmanager
async def run_player(
    harness: Harness, directory: Path, variables: Mapping[str, str]
) -> AsyncIterator[Player]:
    """Run a harness in a new directory below this one."""
    (home := directory / harness.name).mkdir()
    python = ENVIRONMENTS / harness.name / "bin/python"
    with home.with_suffix(".log").open("w") as log:
        process = await asyncio.create_subprocess_exec(  # noqa: TID251
            python if harness.has_environment else sys.executable,
            Path(__file__).with_name("players") / "main.py",
            harness.name,
            cwd=home,
            env={**variables, "XDG_CONFIG_HOME": str(home), "XDG_DATA_HOME": str(home)},
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=log,
        )
    try:
        await process.stdout.readline()
        yield Player(harness, process)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


def find_problem(
    harness: Harness, episode: Episode, usual: Episode, *, must_hide: bool
) -> str | None:
    """Compare an episode with the same one without faults. Return the promise that is broken."""
    if must_hide and harness.can_hide:
        return None if episode == usual else "the fault was not hidden"
    if not harness.can_tell:
        return None
    if episode.score != usual.score:
        return "the fault has changed the score"
    if any(it != usual.transcripts[0][: len(it)] for it in episode.transcripts):
        return "the model has seen the fault"
    return None
