"""Opens the engine's socket, runs the user's program, and cleans up."""

import asyncio
import os
import shlex
import signal
import socket
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from prism_cli.docker.engine import Engine
from prism_cli.docker.http import serve_connection
from prism_cli.docker.routes import (  # noqa: F401 - they add their routes
    archives,
    builds,
    changes,
    containers,
    images,
    networks,
    streams,
    system,
    volumes,
)
from prism_cli.docker.state import EXIT_LOST
from prism_cli.sandbox.create.request import make_request
from prism_cli.settings import Settings
from prism_cli.terminal.errors import CliError, print_message
from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.options.table import BUILD_OPTIONS

#: Variables that make common clients work with the engine. BuildKit is off because Prism has its
#: own builder. Ryuk, the cleanup container of Testcontainers, is off because it mounts the socket,
#: which no container may do.
_VARIABLES: Final = {
    "DOCKER_BUILDKIT": "0",
    "COMPOSE_BAKE": "false",
    "TESTCONTAINERS_RYUK_DISABLED": "true",
    "TESTCONTAINERS_HOST_OVERRIDE": "127.0.0.1",
    "TESTCONTAINERS_CONNECTION_MODE": "docker_host",
}
#: Variables that are removed, because they would send a client to another daemon, or make it expect
#: TLS.
_REMOVED_VARIABLES: Final = ("DOCKER_CONTEXT", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH")
#: Limits the number of concurrent builds. It is high, so that the slow download or clone of one
#: build does not delay the others.
_THREADS_MAX: Final = 4096
#: Connections that can wait until the engine accepts them.
_BACKLOG: Final = 1024
#: What a shell returns for a command that does not exist.
_EXIT_NOT_FOUND: Final = 127
#: What a shell returns for a command that exists, but cannot run.
_EXIT_NOT_EXECUTABLE: Final = 126
#: A shell adds this to the number of the signal that ended a command.
_EXIT_SIGNAL: Final = 128


async def run_engine(
    settings: Settings, options: dict[str, Any], path: Path | None, argv: list[str]
) -> int:
    """Serve until the program ends or, if there is none, until a signal. Return the exit status.

    `options` apply to all sandboxes. Without a `path`, the socket is created in a new directory.
    """
    template = make_request(options)
    build_options = {name: options[name] for name in BUILD_OPTIONS if name in options}
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_THREADS_MAX))
    connection = Connection(settings.client_config())
    try:
        # A wrong address or token is better shown here than inside the program.
        await sandboxes.probe(connection, connection.timeout_s)
        with _listening(path) as listener:
            engine = Engine(connection, template, build_options, print_message)
            return await _serve(engine, listener, argv)
    finally:
        await connection.close()


async def _serve(engine: Engine, listener: socket.socket, argv: list[str]) -> int:
    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        engine.spawn(serve_connection(engine.handle, reader, writer))

    variables = {"DOCKER_HOST": f"unix://{listener.getsockname()}", **_VARIABLES}
    server = await asyncio.start_unix_server(accept, sock=listener, backlog=_BACKLOG)
    try:
        status = await (_run_program(argv, variables) if argv else _wait_for_signal(variables))
    finally:
        server.close()
        for error in await engine.close():
            print_message(f"not all containers were removed; they expire soon: {error.message}")
    return status or (EXIT_LOST if engine.has_lost_changes else 0)


def _ending_signals() -> list[signal.Signals]:
    """Return the signals to handle. An ignored SIGHUP stays ignored, so that nohup works."""
    hangup = [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]
    return [signal.SIGINT, signal.SIGTERM, *hangup]


async def _wait_for_signal(variables: dict[str, str]) -> int:
    stopped = asyncio.Event()
    for number in _ending_signals():
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    # For Docker's clients, an empty variable is the same as a missing one.
    exported = variables | dict.fromkeys(_REMOVED_VARIABLES, "")
    pairs = " ".join(f"{name}={shlex.quote(value)}" for name, value in exported.items())
    sys.stdout.write(f"export {pairs}\n")
    sys.stdout.flush()
    print_message("run this line in the shell of your program; Ctrl-C removes all its containers")
    await stopped.wait()
    return 0


async def _run_program(argv: list[str], variables: dict[str, str]) -> int:
    environment = {key: value for key, value in os.environ.items() if key not in _REMOVED_VARIABLES}
    try:
        program = await asyncio.create_subprocess_exec(*argv, env=environment | variables)  # noqa: TID251
    except OSError as error:
        print_message(f"{argv[0]}: {error.strerror}")
        return _EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else _EXIT_NOT_EXECUTABLE

    def forward_signal(number: int) -> None:
        # A terminal sends Ctrl-C directly to the program. The engine keeps running, because the
        # program may need it to clean up.
        if number != signal.SIGINT or not _is_in_foreground():
            with suppress(ProcessLookupError):
                program.send_signal(number)

    for number in _ending_signals():
        asyncio.get_running_loop().add_signal_handler(number, forward_signal, number)
    status = await program.wait()
    return _EXIT_SIGNAL - status if status < 0 else status


def _is_in_foreground() -> bool:
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False


@contextmanager
def _listening(path: Path | None) -> Iterator[socket.socket]:
    """Yield a socket that only this user can open: whoever opens it acts with the user's token."""
    with ExitStack() as stack:
        if path is None:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="prism-docker-"))
            path = Path(directory, "docker.sock")
        path = path.absolute()
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        try:
            if path.is_socket() and _is_stale_socket(path):
                path.unlink()
            listener.bind(str(path))
            stack.callback(path.unlink, missing_ok=True)
            path.chmod(0o600)  # nobody can connect before `listen`
        except OSError as error:
            raise CliError(f"--socket: {path}: {error.strerror or error}") from None
        yield listener


def _is_stale_socket(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(str(path))
        except ConnectionRefusedError:
            return True
    return False
