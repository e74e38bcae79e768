"""Start Prism's programs as forks of a process that has imported their modules already.

The imports of a daemon take half a second, and the tests start hundreds of daemons. A fork has its
own arguments, environment, directory and streams, and ends like any Python program. But it is no
child of the test, and `ps` shows the command line of its server. A program that changes a constant
does not reach the modules that have imported its value.

Only pytest uses forks: benchmarks and the other users of the rigs get ordinary processes. So do
the tests of `make up` and of the runbooks, and some of prismctl, which thus check the imports.
"""

import contextlib
import ctypes
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, Final

ROOT: Final = Path(__file__).parents[2]
#: What the server of each program imports. Commands of prismctl import their modules when they run.
_MODULES: Final = {
    "prismd": ("prism_control.main",),
    "prism-agent": ("prism_agent.main",),
    "prism-gateway": ("prism_gateway.main", "prism_gateway.server"),
    "internet": ("dns.message", "dns.rrset"),
    "prismctl": ("prism_cli.main", "prism_cli.app", "prism_cli.sandbox.exec"),
}
_MESSAGE_BYTES_MAX: Final = 1 << 20
#: A leader answers without the report of a node if that takes too long. Tests count on the report.
_REPORT_TIMEOUT_S: Final = 10.0


class _Server:
    """The process that forks for one program. It ends when its connection is closed."""

    def __init__(self, program: str) -> None:
        self._connection, other = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._lock = threading.Lock()
        with other:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, program],
                env={"PYTHONPATH": f"{ROOT}:{ROOT / 'proto'}", "PYTHONUTF8": "1"},
                stdin=other,
            )

    def ask(self, request: object, streams: Sequence[int] = ()) -> int:
        with self._lock:
            socket.send_fds(self._connection, [json.dumps(request).encode()], streams)
            return int(self._connection.recv(_MESSAGE_BYTES_MAX))

    def close(self) -> None:
        self._connection.close()
        self._process.wait()


class Fork:
    """A process with the main methods of `subprocess.Popen`."""

    def __init__(self, server: _Server, request: object, streams: Sequence[int]) -> None:
        self._server = server
        self._lock = threading.Lock()
        self.pid = server.ask(request, streams)
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        # The pid stays in use until the server is asked for the exit status.
        with self._lock:
            if self.returncode is not None:
                return self.returncode
            descriptor = os.pidfd_open(self.pid)
        ended = select.poll()
        ended.register(descriptor, select.POLLIN)
        try:
            if not ended.poll(None if timeout is None else timeout * 1000):
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0)
        finally:
            os.close(descriptor)
        with self._lock:
            if self.returncode is None:
                self.returncode = self._server.ask(self.pid)
            return self.returncode

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


Process = Fork | subprocess.Popen[bytes]
#: The servers that run, by program; None outside of `enabled`.
_servers: dict[str, _Server] | None = None
_servers_lock: Final = threading.Lock()


@contextlib.contextmanager
def enabled() -> Iterator[None]:
    """Let `start` and `run` use forks during the block."""
    global _servers
    _servers = {}
    try:
        yield
    finally:
        for server in _servers.values():
            server.close()
        _servers = None


def start(
    program: str,
    arguments: Sequence[str],
    env: Mapping[str, str],
    output: IO[bytes],
    errors: IO[bytes] | None = None,
    given: IO[bytes] | None = None,
    cwd: Path | None = None,
    network: str = "",
) -> Process:
    """Start Python.

    Args:
        program: The program whose modules are needed, such as `prismd`.
        arguments: Those of Python. They begin with `-m MODULE` or `-c CODE`.
        env: The environment, with this checkout as PYTHONPATH.
        output: The file for standard output, and by default for standard error.
        errors: The file for standard error.
        given: The file for standard input; by default, there is no input.
        cwd: The working directory; by default, that of the caller.
        network: The file of a network namespace to enter.
    """
    with open(os.devnull, "rb") as nothing:
        stdin = given or nothing
        stderr = errors or output
        if _servers is None:
            enter = ["nsenter", f"--net={network}", "--"] if network else []
            command = [*enter, sys.executable, *arguments]
            return subprocess.Popen(
                command, env=env, cwd=cwd, stdin=stdin, stdout=output, stderr=stderr
            )
        with _servers_lock:
            if program not in _servers:
                _servers[program] = _Server(program)
        request = (arguments, dict(env), str(cwd or Path.cwd()), network)
        return Fork(_servers[program], request, [each.fileno() for each in (stdin, output, stderr)])


def run(
    program: str,
    arguments: Sequence[str],
    env: Mapping[str, str],
    data: bytes = b"",
    timeout_s: float = 60,
) -> subprocess.CompletedProcess[bytes]:
    """Like `start`, but wait for the end. `data` is the standard input."""
    with contextlib.ExitStack() as stack:
        given, *files = (stack.enter_context(tempfile.TemporaryFile()) for _ in range(3))
        os.pwrite(given.fileno(), data, 0)
        process = start(program, arguments, env, files[0], files[1], given)
        try:
            process.wait(timeout_s)
        finally:
            process.kill()
            status = process.wait()
        for file in files:
            file.seek(0)
        output, errors = (file.read() for file in files)
    return subprocess.CompletedProcess(arguments, status, output, errors)


def _serve() -> list[str]:
    """Answer requests. Returns only in a fork, with its arguments."""
    before = set(os.environ)
    for module in _MODULES[sys.argv[1]]:
        importlib.import_module(module)
    if sys.argv[1] == "prismd":
        vars(sys.modules["prism_control.data.records"])["_REPORT_TIMEOUT_S"] = _REPORT_TIMEOUT_S
    of_imports = {key: value for key, value in os.environ.items() if key not in before}
    gc.freeze()  # a search for garbage in a fork would copy all pages
    with socket.socket(fileno=os.dup(0)) as connection:
        while True:
            message, streams, _, _ = socket.recv_fds(connection, _MESSAGE_BYTES_MAX, 3)
            if not message:
                os._exit(0)
            request: Any = json.loads(message)
            if not streams:
                answer = os.waitstatus_to_exitcode(os.waitpid(request, 0)[1])
            elif (answer := os.fork()) == 0:
                break
            for each in streams:
                os.close(each)
            connection.send(b"%d" % answer)
    for number, each in enumerate(streams):
        os.dup2(each, number)
        os.close(each)
    arguments, env, cwd, network = request
    if network:
        with open(network, "rb") as file:
            assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0
    os.environ.clear()
    os.environ.update(of_imports | env)
    os.chdir(cwd)
    if env.get("PYTHONWARNINGS") == "error":
        warnings.simplefilter("error")
    return list(arguments)


if __name__ == "__main__":
    _kind, _target, *sys.argv[1:] = _serve()
    if _kind == "-c":
        exec(_target, {"__name__": "__main__"})
    else:
        sys.modules.pop(_target, None)  # else runpy warns
        runpy.run_module(_target, run_name="__main__", alter_sys=True)
