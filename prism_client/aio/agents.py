"""Agents that can continue their own saved session after the loss of a node (docs/adr/0266)."""

import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import datetime, timezone
from itertools import pairwise
from typing import Final, TypeVar

from prism_client.aio.histories import AsyncStep
from prism_client.aio.results import OutputTooLargeError, Result
from prism_contract.errors import SandboxRestoredError

_T = TypeVar("_T")

#: The prompt with which a session goes on. Neither agent continues without one.
CONTINUE: Final = "Continue."
#: The agent itself may be what ends its nodes.
RESUMES_MAX: Final = 5
#: Prints FILE:LINE:MATCH for the pattern `$1` and the sessions in a directory.
_LIST_MARKS: Final = 'find "{}" -name "*.jsonl" -exec grep -aHnoE -e "$1" {{}} +'
#: In the sessions of both agents, each line is an entry with its time in UTC.
_TIME: Final = '"timestamp":"([0-9T:.-]{23})Z"'
_PROMPT: Final = '"role":"user"'


@dataclass(frozen=True)
class Agent:
    """How a program continues its last session.

    Attributes:
        modes: One of these arguments makes it work without a terminal.
        resume: The arguments that continue the last session.
        obstacles: With one of these arguments, the command cannot go on as it has begun.
        sessions: The directory of its sessions, as a shell expands it.
        call: The pattern of a tool call in a session.
        result: The pattern of a tool's result.
    """

    modes: tuple[str, ...]
    resume: tuple[str, ...]
    obstacles: tuple[str, ...]
    sessions: str
    call: str
    result: str


#: By the name of the program. `make harnesses-inside` runs each of them.
AGENTS: Final = {
    "codex": Agent(
        modes=("exec",),
        resume=("resume", "--last"),
        obstacles=(
            # The last session may not be the command's.
            *("resume", "fork", "review", "--ephemeral", "--worktree"),
            # Codex would take "resume" for another image.
            *("-i", "--image"),
        ),
        sessions="${CODEX_HOME:-$HOME/.codex}/sessions",
        call='"type":"(function|custom_tool)_call"',
        result='"type":"(function|custom_tool)_call_output"',
    ),
    "claude": Agent(
        modes=("-p", "--print"),
        resume=("--continue",),
        obstacles=(
            # The last session may not be the command's.
            *("-r", "--resume", "--session-id", "-w", "--worktree"),
            *("--fork-session", "--no-session-persistence"),
            # The continued session would get the whole budget again.
            *("--max-turns", "--max-budget-usd"),
        ),
        sessions="${CLAUDE_CONFIG_DIR:-$HOME/.claude}/projects",
        call='"type":"tool_use"',
        result='"type":"tool_result"',
    ),
}


@dataclass(frozen=True)
class Resumption:
    """An agent, and the command that continues its session."""

    agent: Agent
    argv: list[str]


def find_resumption(argv: Sequence[str]) -> Resumption | None:
    """Return how a command goes on, which is given without its prompt. None if it cannot."""
    agent = AGENTS.get(argv[0].rpartition("/")[2]) if argv else None
    if agent is None or "--" in argv or not set(agent.modes) & set(argv):
        return None
    has_resume = set(agent.resume) <= set(argv)
    names = {it.partition("=")[0] for it in argv if not (has_resume and it in agent.resume)}
    names |= {it[:2] for it in argv}  # a short option can have its value attached, as in -ia.png
    if names & set(agent.obstacles):
        return None
    return Resumption(agent, [*argv, *(() if has_resume else agent.resume), "--", CONTINUE])


def is_saved(agent: Agent, marks: str, after: datetime) -> bool:
    """Return whether a session has all that the agent has sent in its last request.

    If not, the agent would repeat a tool call on files that already have its changes. Without its
    task, it would even answer "Continue." and report success.

    Args:
        agent: Its row of the table.
        marks: The output of `_LIST_MARKS`.
        after: The time of the step before that request. What is new in the request is younger.
    """
    times: dict[str, str] = {}
    inputs = []
    open_calls = 0
    for line in marks.splitlines():
        place, _, mark = line.partition(':"')
        mark = f'"{mark}'
        if found := re.fullmatch(_TIME, mark):
            times.setdefault(place, found[1])
        elif re.fullmatch(agent.call, mark):
            open_calls += 1
        else:
            inputs.append(place)
            if re.fullmatch(agent.result, mark):
                open_calls -= 1
    newest = max((times.get(it, "") for it in inputs), default="")
    limit = after.astimezone(timezone.utc).isoformat(timespec="milliseconds")
    return open_calls <= 0 and newest > limit.removesuffix("+00:00")


async def run_resuming(
    agent: Agent,
    run: Callable[[bool], Awaitable[_T]],
    run_helper: Callable[[Sequence[str]], Awaitable[Result]],
    read_steps: Callable[[], Awaitable[Sequence[AsyncStep]]],
) -> _T:
    """Run an agent, and continue its session after each loss that allows it.

    Args:
        agent: Its row of the table.
        run: Runs the first command if its argument is False, and else the continuing one.
        run_helper: Runs a command with the user and the variables of the agent.
        read_steps: Returns the history of the sandbox.

    Raises:
        SandboxRestoredError: More than the agent is lost, or its session lacks the last turn.
    """

    async def has_last_turn() -> bool:
        times = [one.end_time for one, two in pairwise(await read_steps()) if two.kind == "turn"]
        pattern = "|".join((_TIME, _PROMPT, agent.call, agent.result))
        command = ["sh", "-c", _LIST_MARKS.format(agent.sessions), "sh", pattern]
        try:
            listed = await run_helper(command)
        except OutputTooLargeError:  # it would turn the loss into an error of the sandbox
            return False
        if listed.is_truncated or not times:
            return False
        return is_saved(agent, listed.stdout, times[-1])

    for losses in range(RESUMES_MAX):
        try:
            return await run(losses > 0)
        except SandboxRestoredError as error:
            if not error.resumable:
                raise
            if not await has_last_turn():
                error.message += ". The agent had not saved its last turn, so it cannot go on"
                raise
    return await run(True)
