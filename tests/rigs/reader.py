"""Follows a page of the manual from top to bottom, as a reader would type it."""

import asyncio
import contextlib
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.rigs.downloads import World
from tests.rigs.runbooks import Example, Terminal, examples

CTRL_C: Final = "\x03"
#: The variables that calls of the SDK in sentences use.
PRELUDE: Final = """from prism_client import Prism, Sandbox
prism, images = Prism(), ["python:3.12-slim"]
"""


@dataclass(frozen=True, slots=True)
class Step:
    """What the reader does and sees at one example.

    Attributes:
        before: A command that prepares what the page takes for granted.
        prelude: Code that precedes the example, such as the variables that a fragment uses.
        change: A text in the example, and the text that the test uses instead.
        waits_for: The output after which the reader runs `meanwhile`, and then types `keys`.
        shows: A regular expression that the output contains.
        then: A command that must succeed afterwards.
        status: The exit status.
        cannot_run: Why the example does not run here.
    """

    before: str = ""
    prelude: str = ""
    change: tuple[str, str] = ("", "")
    waits_for: str = ""
    meanwhile: str = ""
    keys: str = ""
    shows: str = ""
    then: str = ""
    status: int = 0
    cannot_run: str = ""


def forwards(port: int) -> Step:
    """Return the step in which the reader opens a forwarded port, and then presses Ctrl-C."""
    opens = f"curl -fsS --retry 5 --retry-all-errors localhost:{port}"  # the server may still start
    return Step(waits_for=str(port), meanwhile=opens, keys=CTRL_C, status=130)


class Reader:
    """A person who follows a page in a terminal.

    Args:
        world: The cluster of `reader_cluster.py`.
        home: The directory in which the commands run.
        compares_output: Whether the output must have the lines that the page shows.
    """

    def __init__(self, world: World, home: Path, *, compares_output: bool = True) -> None:
        self._world = world
        self._compares_output = compares_output
        self._home = home
        self._shell = ["nsenter", f"--net={world.control.network}", "bash", "-euo", "pipefail"]
        self._variables = {
            "HOME": str(home),
            "XDG_CONFIG_HOME": f"{home}/.config",
            "TERM": "dumb",
            "NO_PROXY": "*",
            "no_proxy": "*",
            "PRISM_API": world.control.api,
            "MIRROR": str(world.directory),
            "TOKEN": "a-token",
            "COLUMNS": "160",
            "LINES": "40",  # in a narrow window, tables lose columns
            "PYTHONDONTWRITEBYTECODE": "",  # else each prismctl may compile its modules again
        }

    async def follow_page(self, text: str, steps: Mapping[str, Step]) -> None:
        """Run the examples of a page from top to bottom, and then delete all sandboxes."""
        if files := [it.code for it in examples(text) if it.language == "yaml"]:
            assert "compose.yaml" in text, "no command reads this YAML"
            assert len(files) == 1, "no command reads this YAML"
            (self._home / "compose.yaml").write_text(files[0])
        try:
            for example, step in steps_of(text, steps):
                if not step.cannot_run:
                    await asyncio.to_thread(self._follow, example, step)
        finally:
            await self._world.prism.delete_many(await self._world.prism.sandboxes())

    def _follow(self, example: Example, step: Step) -> None:
        if step.before:
            self._run(step.before, Step())
        output = self._run(_command_of(example, step), step)
        assert re.search(step.shows, output), f"{example.code}\n{output}"
        if self._compares_output:
            assert _outline(example.output) <= _outline(output), f"{example.code}\n{output}"
        if step.then:
            self._run(step.then, Step())

    def _run(self, command: str, step: Step) -> str:
        started = Terminal([*self._shell, "-c", command], self._home, **self._variables)
        with contextlib.closing(started) as terminal:
            terminal.wait_for(step.waits_for)
            if step.meanwhile:
                self._run(step.meanwhile, Step())
            terminal.type(step.keys)
            assert terminal.wait() == step.status, f"{command}\n{terminal.output}"
            return terminal.output


def _command_of(example: Example, step: Step) -> str:
    program = step.prelude + example.code.replace(*step.change)
    if example.language in ("sh", "bash"):  # a block of bash runs as a whole
        return program
    if example.language == "call":
        has_sandbox = program.startswith("sandbox.")
        program = PRELUDE + ('sandbox = prism.connect("web")\n' if has_sandbox else "") + program
    else:
        assert example.language == "python", f"the test cannot run {example.language}"
    return f"python -c {shlex.quote(program)}"


def _outline(output: str) -> set[str]:
    """Return the lines of some output, without the figures that differ from run to run."""
    masked = re.sub(r"\d[\d.]*(Ki|Mi|ms|s)?", "#", output)
    return {" ".join(line.split()) for line in masked.splitlines()}


def steps_of(text: str, steps: Mapping[str, Step]) -> list[tuple[Example, Step]]:
    """Return the commands and programs of a page, each with its step.

    Args:
        text: The page.
        steps: The examples that need a step, by a text that only this example has.
    """
    found = [each for each in examples(text) if each.language != "yaml"]
    chosen = [Step()] * len(found)
    for key, step in steps.items():
        matches = [number for number, each in enumerate(found) if key in each.code]
        assert len(matches) == 1, f"{len(matches)} examples contain {key!r}: {text[:60]!r}"
        chosen[matches[0]] = step
    return list(zip(found, chosen, strict=True))
