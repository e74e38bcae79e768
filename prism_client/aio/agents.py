"""Agents that can continue their own saved session after the loss of a node.

A session that is older than the files is worse than none: the model repeats a tool call whose
changes are already there. Claude Code writes its session up to 0.1 s after a request, so the client
checks the session before it resumes. That check compares the clocks of the sandbox and its node, so
a virtual machine whose clock is ahead could pass it wrongly.
"""

import re
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import datetime, timezone
from itertools import pairwise
from typing import Final, Protocol, TypeVar

from prism_client.aio.results import OutputTooLargeError, Result
from prism_contract.errors import SandboxRestoredError

_T = TypeVar("_T")

#: The prompt with which a session goes on. Neither agent continues without one.
CONTINUE: Final = "Continue."
#: Added for each subagent that Claude Code has waited for. Claude Code itself gives the model such
#: advice only for subagents in the background.
_RESUME_SUBAGENT: Final = (
    " Your subagent {id} was interrupted. Its transcript and its changes to files are saved, so do"
    " not start its task again. Resume it with the tool SendMessage (to: {id}), and wait for its"
    " result."
)
#: The agent itself may be what ends its nodes.
RESUMES_MAX: Final = 5
#: Prints FILE:LINE:MATCH for the pattern `$1` and the sessions in a directory.
_LIST_MARKS: Final = (
    r'find "{}" \( -name "*.jsonl" -o -name "*.meta.json" \) -exec grep -aHnoE -e "$1" {{}} +'
)
#: In the sessions of both agents, each line is an entry with its time in UTC.
_TIME: Final = '"timestamp":"([0-9T:.-]{23})Z"'
_PROMPT: Final = '"role":"user"'
#: An entry of Claude Code that repeats a message, with its tool calls and results.
_COPY: Final = '"type":"api-request-blob"'
#: Claude Code has two files for each subagent: the transcript, and a description.
_SUBAGENT_FILE: Final = re.compile(r"(?P<session>.*)/subagents/agent-(?P<id>\w+)\.[a-z.]+")
#: In the description: the tool call that has started the subagent.
_STARTED_BY: Final = '"toolUseId":"([^"]+)"'
#: In a result: its tool call.
_ANSWERS: Final = '"tool_use_id":"([^"]+)"'


class TimedStep(Protocol):
    """The part of `AsyncStep` that tells when a turn has begun."""

    @property
    def kind(self) -> str:
        """What the step is, such as "turn"."""

    @property
    def end_time(self) -> datetime:
        """When the step has ended."""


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
    """An agent, and the command that continues its session. A prompt must follow `argv`."""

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
    return Resumption(agent, [*argv, *(() if has_resume else agent.resume), "--"])


def find_prompt(agent: Agent, marks: str, after: datetime) -> str | None:
    """Return the prompt that continues a session; None if the session lacks the last request.

    With such a session, the agent would repeat a tool call on files that already have its changes.
    Without its task, it would even answer "Continue." and report success.

    Args:
        agent: Its row of the table.
        marks: The output of `_LIST_MARKS`.
        after: The time of the step before that request. What is new in the request is younger.
    """
    input_times: dict[str, str] = {}
    open_calls: Counter[str] = Counter()
    started_by: dict[str, str] = {}
    answered: set[str] = set()
    for file, entry in _read_entries(marks):
        time = next((found[1] for it in entry if (found := re.fullmatch(_TIME, it))), "")
        for mark in entry:
            if re.fullmatch(agent.call, mark):
                open_calls[file] += 1
            elif re.fullmatch(f"{_PROMPT}|{agent.result}", mark):
                input_times[file] = max(time, input_times.get(file, ""))
                if mark != _PROMPT:
                    open_calls[file] -= 1
            elif found := re.fullmatch(_ANSWERS, mark):
                answered.add(found[1])
            elif file.endswith(".meta.json") and (found := re.fullmatch(_STARTED_BY, mark)):
                started_by[file.removesuffix(".meta.json") + ".jsonl"] = found[1]
    newest = max(input_times, key=input_times.__getitem__, default="")
    limit = after.astimezone(timezone.utc).isoformat(timespec="milliseconds")
    if input_times.get(newest, "") <= limit.removesuffix("+00:00"):
        return None
    session = _session_of(newest)
    subagents = [
        found["id"]
        for file, call in sorted(started_by.items())
        if call not in answered and file in input_times and _session_of(file) == session
        if (found := _SUBAGENT_FILE.fullmatch(file))
    ]
    # Only the calls of the session's own subagents may be open: transcripts explain their changes.
    if open_calls[session] != len(subagents):
        subagents = []
    if open_calls.total() > len(subagents):
        return None
    return CONTINUE + "".join(_RESUME_SUBAGENT.format(id=it) for it in subagents)


def _read_entries(marks: str) -> list[tuple[str, list[str]]]:
    """Return the file and the marks of each entry in the output of `_LIST_MARKS`, but no copies."""
    entries: dict[str, list[str]] = {}
    for line in marks.splitlines():
        place, _, mark = line.partition(':"')
        entries.setdefault(place, []).append(f'"{mark}')
    return [(place.rpartition(":")[0], it) for place, it in entries.items() if _COPY not in it]


def _session_of(file: str) -> str:
    """Return the file of the main session to which a file belongs."""
    found = _SUBAGENT_FILE.fullmatch(file)
    return f"{found['session']}.jsonl" if found else file


async def run_resuming(
    agent: Agent,
    run: Callable[[str | None], Awaitable[_T]],
    run_helper: Callable[[Sequence[str]], Awaitable[Result]],
    read_steps: Callable[[], Awaitable[Sequence[TimedStep]]],
) -> _T:
    """Run an agent, and continue its session after each loss that allows it.

    Args:
        agent: Its row of the table.
        run: Runs the continuing command with this prompt, or the first command for None.
        run_helper: Runs a command with the user and the variables of the agent.
        read_steps: Returns the history of the sandbox.

    Raises:
        SandboxRestoredError: More than the agent is lost, its session lacks the last turn, or it
            was lost too often. The error is never `resumable`.
    """

    async def read_prompt() -> str | None:
        times = [one.end_time for one, two in pairwise(await read_steps()) if two.kind == "turn"]
        patterns = (_TIME, _PROMPT, _COPY, _STARTED_BY, _ANSWERS, agent.call, agent.result)
        command = ["sh", "-c", _LIST_MARKS.format(agent.sessions), "sh", "|".join(patterns)]
        try:
            listed = await run_helper(command)
        except OutputTooLargeError:  # it would turn the loss into an error of the sandbox
            return None
        if listed.is_truncated or not times:
            return None
        return find_prompt(agent, listed.stdout, times[-1])

    prompt = None
    resumes = 0
    while True:
        try:
            return await run(prompt)
        except SandboxRestoredError as error:
            if not error.resumable:
                raise
            if resumes == RESUMES_MAX:
                _give_up(error, f"The agent was already resumed {resumes} times")
                raise
            if (prompt := await read_prompt()) is None:
                _give_up(error, "The agent had not saved its last turn")
                raise
            resumes += 1


def _give_up(error: SandboxRestoredError, reason: str) -> None:
    """Make both the message of an error and `resumable` say that the agent cannot go on."""
    error.message += f". {reason}, so it cannot go on"
    del error.metadata["resumable"]
