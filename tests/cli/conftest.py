"""Fixtures that run `prismctl` against a fake control plane."""

import http.server
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Protocol

import pytest
from click.testing import CliRunner

from prism_cli.app import app
from tests import forks
from tests.cli.fake_prism import FakePrism
from tests.cli.terminal import TerminalSession

ROOT = Path(__file__).parents[2]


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


class Run(Protocol):
    def __call__(
        self, *args: str, stdin: bytes = b"", env: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[bytes]: ...


class Piped(subprocess.Popen[bytes]):
    """A process whose standard streams are pipes."""

    stdin: IO[bytes]
    stdout: IO[bytes]
    stderr: IO[bytes]


Spawn = Callable[..., Piped]


@pytest.fixture
def spawn(environment: dict[str, str]) -> Iterator[Spawn]:
    """Start `prismctl` against the fake control plane, with pipes, and kill it after the test."""
    started: list[Piped] = []

    def start(*args: str) -> Piped:
        process = Piped(
            [sys.executable, "-m", "prism_cli", *args],
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        process.kill()
        if not process.stderr.closed:
            # pytest shows it if the test has failed.
            print(process.communicate()[1].decode(errors="replace"), file=sys.stderr)


@pytest.fixture
def cli(environment: dict[str, str]) -> Run:
    """Run `prismctl` in a process of its own, for tests of its streams."""

    def run(
        *args: str, stdin: bytes = b"", env: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        arguments = ["-m", "prism_cli", *args]
        variables = environment | (env or {})
        if stdin or "PYTHONIOENCODING" in variables:  # a fork has no pipes, and its own encoding
            result = subprocess.run(
                [sys.executable, *arguments],
                env=variables,
                input=stdin,
                capture_output=True,
                timeout=60,
                check=False,
            )
        else:
            result = forks.run("prismctl", arguments, variables)
        assert b"Traceback" not in result.stderr, result.stderr.decode()
        return result

    return run


@pytest.fixture
def inline(fake: FakePrism, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run `prismctl` against the fake control plane in this process, which is faster."""
    monkeypatch.setenv("PRISM_API", fake.address)
    monkeypatch.setenv("XDG_CONFIG_HOME", environment["XDG_CONFIG_HOME"])

    def run(
        *args: str, stdin: bytes = b"", env: dict[str, str] | None = None
    ) -> subprocess.CompletedProcess[bytes]:
        result = CliRunner().invoke(app, args, input=stdin, env=env, prog_name="prismctl")
        assert result.exception is None or isinstance(result.exception, SystemExit)
        return subprocess.CompletedProcess(
            args, result.exit_code, result.stdout_bytes, result.stderr_bytes
        )

    return run


StartTerminal = Callable[..., TerminalSession]


@pytest.fixture
def start_terminal(fake: FakePrism, environment: dict[str, str]) -> Iterator[StartTerminal]:
    fake.put("web")
    sessions: list[TerminalSession] = []

    def start(*args: str) -> TerminalSession:
        variables = {"TERM": "vt220", "COLORTERM": "truecolor"}
        sessions.append(TerminalSession(args, environment | variables))
        return sessions[-1]

    yield start
    for session in sessions:
        session.close()


class WebServer(http.server.ThreadingHTTPServer):
    """Answers each request with the same status and body."""

    status = 200
    body = b'{"signedIn":false,"tokensRequired":true}'

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"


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
