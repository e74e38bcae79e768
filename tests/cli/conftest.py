"""Fixtures that run `prismctl` against a fake control plane."""

import contextlib
import http.server
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from prism_cli.app import app
from tests.cli.runners import Piped, Run, Spawn, StartTerminal, WebServer
from tests.rigs.fakes.prism import FakePrism
from tests.rigs.forks import ROOT
from tests.rigs.programs import checked
from tests.rigs.terminal import TerminalSession


@pytest.fixture
def fake() -> Iterator[FakePrism]:
    server = FakePrism()
    yield server
    server.stop()


@pytest.fixture
def environment(tmp_path: Path, fake: FakePrism) -> dict[str, str]:
    kept = {key: value for key, value in os.environ.items() if key in ("PATH", "HOME", "LANG")}
    return {
        **kept,
        "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'proto'}",
        "XDG_CONFIG_HOME": str(tmp_path / "config"),
        "PRISM_API": fake.address,
        "COLUMNS": "100",
        "PYTHONWARNINGS": "error",
    }


@pytest.fixture
def spawn(environment: dict[str, str]) -> Iterator[Spawn]:
    """Start `prismctl` against the fake control plane, with pipes, and kill it after the test."""
    started: list[Piped] = []

    def start(*args: str) -> Piped:
        started.append(Piped(args, environment))
        return started[-1]

    yield start
    for process in started:
        # pytest shows it if the test has failed.
        print(process.close().decode(errors="replace"), file=sys.stderr)


@pytest.fixture
def cli(environment: dict[str, str]) -> Run:
    """Run `prismctl` in a process of its own, for tests of its streams."""

    def run(
        *args: str, status: int | None = 0, stdin: bytes = b"", env: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        with contextlib.closing(Piped(args, environment | (env or {}))) as process:
            output, errors = process.communicate(stdin)
        result = subprocess.CompletedProcess(args, process.wait(), output, errors)
        assert b"Traceback" not in result.stderr, result.stderr.decode(errors="replace")
        return checked(result, status)

    return run


@pytest.fixture
def inline(fake: FakePrism, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run `prismctl` against the fake control plane in this process, which is faster."""
    monkeypatch.setenv("PRISM_API", fake.address)
    monkeypatch.setenv("XDG_CONFIG_HOME", environment["XDG_CONFIG_HOME"])

    def run(
        *args: str, status: int | None = 0, stdin: bytes = b"", env: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        result = CliRunner().invoke(app, args, input=stdin, env=env, prog_name="prismctl")
        assert result.exception is None or isinstance(result.exception, SystemExit)
        streams = result.stdout_bytes, result.stderr_bytes
        return checked(subprocess.CompletedProcess(args, result.exit_code, *streams), status)

    return run


@pytest.fixture
def start_terminal(fake: FakePrism, environment: dict[str, str]) -> Iterator[StartTerminal]:
    fake.put("web")
    sessions: list[TerminalSession] = []

    def start(*args: str, term: str = "vt220") -> TerminalSession:
        variables = {"TERM": term, "COLORTERM": "truecolor"}
        sessions.append(TerminalSession(args, environment | variables))
        return sessions[-1]

    yield start
    for session in sessions:
        session.close()


class Handler(http.server.BaseHTTPRequestHandler):
    server: WebServer

    def do_GET(self) -> None:
        self.send_response(self.server.status)
        self.send_header("Content-Length", str(len(self.server.body)))
        self.end_headers()
        self.wfile.write(self.server.body)

    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.fixture
def web_server() -> Iterator[WebServer]:
    with WebServer(("127.0.0.1", 0), Handler) as made:
        thread = threading.Thread(target=made.serve_forever, args=(0.01,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()
