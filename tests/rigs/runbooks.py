"""Runs the commands and programs of the documentation, so that they work as the pages say."""

import ast
import contextlib
import os
import pty
import re
import select
import shlex
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests import needs
from tests.rigs.control_node import ControlNode
from tests.rigs.image_builder import debian_image
from tests.rigs.programs import ROOT, environment, prismctl, run_program
from tests.rigs.waiting import WAIT_S

_SETTING: Final = re.compile(r"PRISM_[A-Z_]+=\S*")
#: A code block, which is indented in a list, or a call of the SDK in a sentence.
_EXAMPLE: Final = re.compile(
    r"^ *```(\w*)\n(.*?)^ *```$|`((?:prism|sandbox|Sandbox)\.[\w.]+\([^`]*\))`", re.M | re.S
)


@dataclass(frozen=True, slots=True)
class Example:
    """One shell command, or the code of a block in another language, or a call of the SDK.

    Attributes:
        language: "sh", "call" for a call in a sentence, or the language of the code block.
        output: The lines that the page shows below a command that has the prompt `$`.
    """

    language: str
    code: str
    output: str = ""


def examples(text: str) -> Iterator[Example]:
    """Yield the examples in some Markdown, in their order."""
    for language, block, call in _EXAMPLE.findall(text):
        if call:
            yield Example("call", call)
        elif language not in ("", "sh"):
            yield Example(language, block)
        elif block.startswith("$ "):
            for part in re.split(r"^\$ ", block, flags=re.M)[1:]:
                command, _, output = part.partition("\n")
                yield Example("sh", command, output)
        else:
            lines = block.replace("\\\n", " ").splitlines()
            yield from (Example("sh", line.strip()) for line in lines if line.strip())


def section(text: str, heading: str) -> str:
    """Return the text below a heading, up to the next heading; empty if the page lacks it."""
    found = re.search(rf"^#+ {re.escape(heading)}\n(.*?)(?=^## |^### |\Z)", text, re.M | re.S)
    return found[1] if found else ""


def commands(heading: str) -> list[str]:
    """Return the lines of the code blocks below a heading, up to the next heading."""
    folders = "operations", "guides", "integrations"
    pages = (page for each in folders for page in ROOT.glob(f"docs/{each}/*.md"))
    sections = (section(page.read_text(encoding="utf-8"), heading) for page in pages)
    found = next(filter(None, sections), None)
    assert found, f"no runbook has the heading {heading!r}"
    lines = [each.code for each in examples(found) if each.language == "sh"]
    assert lines, f"there are no commands below {heading!r}"
    return lines


def run(lines: list[str], directory: Path, **variables: str) -> str:
    """Run commands in a directory, and return their output.

    Args:
        lines: The commands.
        directory: Where they run, and leave files.
        variables: Their environment variables, such as PRISM_API.
    """
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", "\n".join(lines)],
        cwd=directory,
        env=_environment(variables),
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert done.returncode == 0, f"{lines}: {done.stderr or done.stdout}"
    return done.stdout


def _environment(variables: Mapping[str, str]) -> dict[str, str]:
    programs = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return environment() | {"PATH": programs, **variables}


class Terminal:
    """A command in a terminal, for a reader who answers it or ends it with Ctrl-C."""

    def __init__(self, command: list[str], directory: Path, **variables: str) -> None:
        self._screen, device = pty.openpty()
        self._process = subprocess.Popen(
            ["setsid", "--ctty", *command],
            cwd=directory,
            env=_environment(variables),
            stdin=device,
            stdout=device,
            stderr=device,
        )
        os.close(device)
        self._ends_s = time.monotonic() + WAIT_S
        #: All that the terminal has shown so far.
        self.output = ""

    def wait_for(self, text: str) -> None:
        while text not in self.output:
            assert self._read(), f"the command has ended without {text!r}: {self.output}"

    def type(self, keys: str) -> None:
        os.write(self._screen, keys.encode())

    def wait(self) -> int:
        """Wait for the end of the command, and return its exit status as a shell shows it."""
        while self._read():
            pass
        status = self._process.wait(WAIT_S)
        return status if status >= 0 else 128 - status

    def close(self) -> None:
        if self._process.poll() is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        os.close(self._screen)

    def _read(self) -> bool:
        """Add to the output. Return False if no process has the terminal open any more."""
        left_s = max(0, self._ends_s - time.monotonic())
        assert select.select([self._screen], [], [], left_s)[0], f"it hangs: {self.output}"
        with contextlib.suppress(OSError):
            data = os.read(self._screen, 65536)
            self.output += data.decode(errors="replace").replace("\r\n", "\n")
            return bool(data)
        return False


class Machine:
    """The machine of a control node, on which an operator follows a runbook.

    Its settings are the flags of the control node, and `systemctl` starts and stops this node.

    Args:
        node: The control node.
        names: Names on the page → those of the test, besides that of the data directory.
        variables: Environment variables of the operator.
    """

    def __init__(self, node: ControlNode, names: Mapping[str, str], **variables: str) -> None:
        self.node = node
        self._names = {"/var/lib/prism": str(node.data), **names}
        self._variables = variables

    def follow(self, heading: str) -> str:
        """Run all commands of a runbook, and return their output."""
        output = ""
        for line in commands(heading):
            for name, own in self._names.items():
                line = line.replace(name, own)
            words = shlex.split(line, comments=True)
            if _SETTING.fullmatch(line):
                name, _, value = line.removeprefix("PRISM_").partition("=")
                flag = f"--{name.lower().replace('_', '-')}={value}"
                self.node.flags = (*self.node.flags, flag)
            elif words[0] == "systemctl":
                self._control(words[1:])
            elif words[:2] != ["chown", "-R"]:  # here, the same user runs everything
                output += run([line], self.node.data.parent, **self._variables)
        return output

    def _control(self, words: list[str]) -> None:
        assert words[-1] == "prismd"
        if words[0] in ("stop", "disable"):
            if self.node.process is not None:
                self.node.stop()
        else:
            assert words[0] in ("start", "enable")
            self.node.start().wait_ready()


def promised_output(example: Path) -> str:
    docstring = ast.get_docstring(ast.parse(example.read_text())) or ""
    return textwrap.dedent(docstring.partition("Prints:\n")[2])


def check_example(example: Path, api: str, timeout_s: float = 100) -> None:
    """Run a program of docs/examples. It must print what its docstring says, and no errors."""
    variables = _environment({"PRISM_API": api})
    result = run_program(sys.executable, example, env=variables, timeout_s=timeout_s)
    # "…" stands for a figure that differs from run to run.
    expected = re.escape(promised_output(example)).replace("…", "[0-9.]+")
    assert re.fullmatch(expected, result.stdout.strip()), result.stdout
    assert result.stderr == "", result.stderr


def provide_python(api: str, directory: Path) -> None:
    """Give the cluster an image with Python, under the name that the examples use."""
    needs.root.check()
    if "python:3.12-slim" not in prismctl(api, "image", "ls", "-o", "name").stdout:
        archive = directory / "python.tar"
        run_program("tar", "-C", debian_image(), "-cf", archive, ".")
        prismctl(api, "image", "import", str(archive), "--name=python:3.12-slim")
