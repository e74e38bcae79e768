"""Which agents go on after a lost node, and with which command."""

import re
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from prism_client import OutputTooLargeError, Result, SandboxRestoredError
from prism_client.aio.agents import AGENTS, find_resumption, run_resuming
from prism_client.integrations.harbor_scripts import find_resuming_script

_PIPEFAIL = "(set -o pipefail) 2>/dev/null && set -o pipefail; "
_NVM = f"{_PIPEFAIL}if [ -s ~/.nvm/nvm.sh ]; then . ~/.nvm/nvm.sh; fi; CODEX_API_KEY= "
_PATH = f'{_PIPEFAIL}export PATH="$HOME/.local/bin:$PATH"; '
_CODEX = f"{_NVM}codex exec --json resume --last -- Continue. 2>&1 </dev/null | tee -a /log"
_CLAUDE = f"{_PATH}claude --verbose --print --continue -- Continue. 2>&1 </dev/null | tee -a /log"
_CALL = '"type":"tool_use"'
_RESULT = '"type":"tool_result"'


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (f"{_NVM}codex exec --json -- 'Use $A -- b;\n' 2>&1 </dev/null | tee /log", _CODEX),
        (f"{_NVM}codex exec --json -- - 2>&1 </tmp/task.txt | tee /log", _CODEX),
        (
            f'{_PATH}a="$A"; unset A; printf "%s" "$a" | claude --verbose --print 2>&1 | tee /log',
            _CLAUDE,
        ),
        (
            f"{_PATH}{{ rm -f /a 2>/dev/null; claude --verbose --print 2>&1; }} </a | tee /log",
            _CLAUDE,
        ),
        (f"git reset --hard; {_NVM}codex exec --json -- - 2>&1 </a | tee /log", None),
        (f"{_NVM}codex exec --model $A -- - 2>&1 </a | tee /log", None),
    ],
)
def test_only_known_scripts_of_harbor_are_continued(script: str, expected: str | None) -> None:
    found = find_resuming_script(script)
    assert (found and found.text("Continue.")) == expected


@pytest.mark.parametrize(
    "command",
    ["codex", "codex exec --ephemeral", "codex exec resume 12", "claude -p --resume=12", "mini -p"],
)
def test_a_command_without_a_session_of_its_own_is_not_continued(command: str) -> None:
    assert find_resumption(command.split()) is None


@pytest.mark.parametrize(
    "command", ["codex exec -i a.png", "claude -p --max-turns 9", "claude -p --max-budget-usd=1"]
)
def test_a_command_that_would_go_on_differently_is_not_continued(command: str) -> None:
    assert find_resumption(command.split()) is None


@pytest.mark.parametrize("command", ["claude -p -r12", "claude -p -wtree", "codex exec -ia.png"])
def test_an_option_is_an_obstacle_also_with_an_attached_value(command: str) -> None:
    assert find_resumption(command.split()) is None


async def _run(
    entries: list[tuple[int, str]],
    *,
    resumable: str = "true",
    losses: int = 1,
    others: dict[str, list[tuple[int, str]]] | None = None,
) -> Any:
    """Lose an agent whose last two requests were at the seconds 10 and 20. Return its prompts.

    An entry is a second, and marks with spaces between them. `others` has those of further files.
    """
    prompts = []

    async def run(prompt: str | None) -> list[str | None]:
        prompts.append(prompt)
        if len(prompts) <= losses:
            raise SandboxRestoredError("lost", metadata={"resumable": resumable})
        return prompts

    async def list_marks(_: object) -> Any:
        lines = (
            f"{file}:{number}:{mark}"
            for file, content in {"a.jsonl": entries, **(others or {})}.items()
            for number, (second, marks) in enumerate(content)
            for mark in (*marks.split(), f'"timestamp":"2030-01-01T00:00:{second:02}.000Z"')
        )
        return SimpleNamespace(stdout="\n".join(lines), is_truncated=False)

    async def read_steps() -> Any:
        return [
            SimpleNamespace(kind=kind, end_time=datetime(2030, 1, 1, 0, 0, second, tzinfo=UTC))
            for kind, second in (("start", 0), ("turn", 10), ("turn", 20), ("start", 50))
        ]

    return await run_resuming(AGENTS["claude"], run, list_marks, read_steps)


_SAVED = [(5, '"role":"user"'), (11, _CALL), (19, _RESULT)]


async def test_an_agent_resumes_five_times() -> None:
    assert await _run(_SAVED, losses=5) == [None, *["Continue."] * 5]
    with pytest.raises(SandboxRestoredError, match="resumed 5 times") as raised:
        await _run(_SAVED, losses=6)
    assert not raised.value.resumable


async def test_a_session_that_is_too_large_to_list_does_not_hide_the_loss() -> None:
    run = AsyncMock(side_effect=SandboxRestoredError("lost", metadata={"resumable": "true"}))
    list_marks = AsyncMock(side_effect=OutputTooLargeError(Result(0), 1))
    with pytest.raises(SandboxRestoredError):
        await run_resuming(AGENTS["claude"], run, list_marks, AsyncMock(return_value=[]))


async def test_an_agent_does_not_resume_if_more_is_lost() -> None:
    with pytest.raises(SandboxRestoredError):
        await _run(_SAVED, resumable="")


@pytest.mark.parametrize("entries", [[], _SAVED[:1], _SAVED[:2], [*_SAVED, (11, _CALL)]])
async def test_an_agent_does_not_resume_from_a_session_without_its_last_turn(
    entries: list[tuple[int, str]],
) -> None:
    with pytest.raises(SandboxRestoredError, match="had not saved its last turn") as raised:
        await _run(entries)
    assert not raised.value.resumable


async def test_a_copy_of_a_tool_call_is_no_open_call() -> None:
    assert await _run([*_SAVED, (19, f'"type":"api-request-blob" {_CALL}')]) == [None, "Continue."]


_WAITING = [(1, '"role":"user"'), (2, _CALL)]


def _subagent(
    name: str, entries: list[tuple[int, str]], session: str = "a"
) -> dict[str, list[tuple[int, str]]]:
    path = f"{session}/subagents/agent-{name}"
    return {f"{path}.meta.json": [(0, f'"toolUseId":"call-{name}"')], f"{path}.jsonl": entries}


async def test_the_prompt_names_the_subagents_that_the_session_waits_for() -> None:
    early = [(3, '"role":"user"')]
    others = _subagent("one", _SAVED) | _subagent("two", early) | _subagent("done", early)
    others |= _subagent("old", early, session="b")
    entries = [*_WAITING, (2, _CALL), (2, _CALL), (4, f'{_RESULT} "tool_use_id":"call-done"')]
    _, prompt = await _run(entries, others=others)
    assert re.findall(r"to: (\w+)", prompt) == ["one", "two"]


@pytest.mark.parametrize(
    ("entries", "others"),
    [
        pytest.param(_WAITING, _subagent("one", _SAVED[:1]), id="old transcript"),
        pytest.param(_WAITING, _subagent("one", [*_SAVED, (19, _CALL)]), id="its open call"),
        pytest.param([*_WAITING, (2, _CALL)], _subagent("one", _SAVED), id="another open call"),
        pytest.param(
            _WAITING, _subagent("one", _WAITING) | _subagent("inner", _SAVED), id="nested"
        ),
    ],
)
async def test_a_subagent_excuses_only_its_own_call(
    entries: list[tuple[int, str]], others: dict[str, list[tuple[int, str]]]
) -> None:
    with pytest.raises(SandboxRestoredError, match="cannot go on"):
        await _run(entries, others=others)
