"""Runs programs to their end. A status that the caller does not expect fails the test."""

import os
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

from tests.rigs import forks
from tests.rigs.forks import ROOT
from tests.rigs.waiting import WAIT_S

#: How much of the end of each stream a failure shows.
_SHOWN_MAX: Final = 4000
_Done = TypeVar("_Done", bound=subprocess.CompletedProcess[Any])


class ProgramError(AssertionError):
    """A program has ended with a status that its caller did not expect."""


def checked(done: _Done, status: int | None = 0) -> _Done:
    """Return the result of a program if it has this exit status. None accepts each status.

    Raises:
        ProgramError: With the command, its status, and the ends of both streams.
    """
    __tracebackhide__ = True
    if status in (None, done.returncode):
        return done
    command = done.args if isinstance(done.args, str) else shlex.join(map(str, done.args))
    lines = [f"exit status {done.returncode}, and not {status}: {command[:_SHOWN_MAX]}"]
    for name, stream in (("standard error", done.stderr), ("standard output", done.stdout)):
        if stream:
            text = stream.decode(errors="replace") if isinstance(stream, bytes) else stream
            lines += [f"── {name} ──", text[-_SHOWN_MAX:].rstrip()]
    raise ProgramError("\n".join(lines))


def run_program(
    *command: str | Path,
    status: int | None = 0,
    text: str = "",
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
    timeout_s: float | None = None,
) -> subprocess.CompletedProcess[str]:
    """Run a program with `text` as its input. `checked` explains `status`."""
    __tracebackhide__ = True
    done = subprocess.run(
        command, input=text, capture_output=True, text=True, cwd=cwd, env=env, timeout=timeout_s
    )
    return checked(done, status)


def environment(code: Path = ROOT) -> dict[str, str]:
    """Return the environment for a daemon of a checkout, without PRISM_… variables."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith("PRISM_")}
    return {**kept, "PYTHONPATH": f"{code}{os.pathsep}{code / 'proto'}"}


def run_prismd(
    *flags: str, status: int | None = 0, timeout_s: float = WAIT_S
) -> subprocess.CompletedProcess[str]:
    """Run a `prismd` that ends by itself, such as one with an invalid flag."""
    __tracebackhide__ = True
    arguments = ["-m", "prism_control.main", *flags]
    done = forks.run("prismd", arguments, environment(), timeout_s=timeout_s)
    return checked(_decoded(("prismd", *flags), done), status)


def run_prismctl(
    *arguments: str, status: int | None = 0, text: str = "", **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run `prismctl` with a text as its input, and with further environment variables."""
    __tracebackhide__ = True
    command = ["-m", "prism_cli", *arguments]
    done = forks.run("prismctl", command, environment() | variables, text.encode())
    return checked(_decoded(("prismctl", *arguments), done), status)


def prismctl(api: str, *arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
    """Like `run_prismctl`, for the cluster at an address."""
    __tracebackhide__ = True
    return run_prismctl(f"--api={api}", *arguments, **options)


def _decoded(
    command: Sequence[str], done: subprocess.CompletedProcess[bytes]
) -> subprocess.CompletedProcess[str]:
    output = done.stdout.decode()
    errors = done.stderr.decode()
    return subprocess.CompletedProcess(command, done.returncode, output, errors)
