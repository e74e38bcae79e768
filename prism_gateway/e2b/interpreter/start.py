"""Starts the code interpreter in a sandbox: in advance, or when a client first needs it."""

import asyncio
import hashlib
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations import commands, files
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.streams.execs import ExecStream
from prism_client.failures import Deadline
from prism_contract.backoff import Backoff
from prism_contract.errors import PrismError, SandboxRestoredError
from prism_gateway.cluster import get_sandbox
from prism_gateway.e2b.records import read_record
from prism_gateway.e2b.users import HOME, USER
from prism_gateway.hosts import SandboxPort
from prism_gateway.ports.tunnel import Tunnel
from prism_gateway.responses import RefusedError

#: Port on which the interpreter listens.
PORT: Final = 49999
#: The programs by the names of their files.
_PROGRAMS: Final = {
    path.name: path.read_bytes()
    for path in sorted(Path(__file__).with_name("programs").iterdir())
    if path.suffix == ".py" and path.name != "__init__.py"
}
_DIGEST: Final = hashlib.sha256(b"\0".join(_PROGRAMS.values())).hexdigest()
_DIRECTORY: Final = f"/opt/prism/interpreter-{_DIGEST[:12]}"
#: The server lists its contexts here. So the next server, of any version, knows what was lost.
_CONTEXTS: Final = "/opt/prism/interpreter-contexts.json"
#: Requests within this time window share one start of the interpreter. A later request can start it
#: again, because the first process may have ended.
_START_WINDOW_S: Final = 10
#: How long to wait until a started interpreter listens on its port.
_START_TIMEOUT_S: Final = 30.0
#: The first delay between two attempts to connect to the interpreter.
_PROBE_MIN_S: Final = 0.02
#: The longest such delay. It is short, because a caller waits for the start.
_PROBE_MAX_S: Final = 0.2


async def prestart_interpreter(connection: Connection, sandbox_id: str) -> None:
    """Start the interpreter in a new sandbox, if its image has Python.

    Raises:
        PrismError: The sandbox does not run.
    """
    with suppress(RefusedError):  # the client learns the reason if it runs code
        await start_interpreter(connection, sandbox_id)


async def start_interpreter(connection: Connection, sandbox_id: str) -> None:
    """Start the interpreter, and wait until it accepts connections.

    Raises:
        RefusedError: The sandbox has no Python, or the interpreter does not start.
        PrismError: The sandbox does not run.
    """
    record = await get_sandbox(connection, sandbox_id)
    has_e2b_user = read_record(record.spec.labels).user == USER
    sandbox = SandboxRef(connection, sandbox_id)
    try:
        await files.make_directory(sandbox, _DIRECTORY)
    except SandboxRestoredError as error:
        error.message += ". The variables of earlier cells are lost"
        raise
    await asyncio.gather(
        *(files.write(sandbox, f"{_DIRECTORY}/{name}", each) for name, each in _PROGRAMS.items())
    )
    command = commands.describe(
        ["python3", f"{_DIRECTORY}/server.py", _CONTEXTS, *([USER] if has_e2b_user else [])],
        # A program may have removed the home directory.
        cwd=HOME if has_e2b_user and await files.find(sandbox, HOME) else "/",
        # Run as root, as in E2B, so that code can install packages.
        user="root" if has_e2b_user else "",
        # A recovery must not tell a model to start the server. The next cell reports the loss.
        helper=True,
    )
    # After a stop, the id of the earlier start would name a command that has ended.
    window = int(time.time() / _START_WINDOW_S)
    command.request_id = f"interpreter-{record.ready_time.ToMilliseconds()}-{window}"
    # The request to the port must fail if the sandbox has just lost its place.
    command.wait_ready = False
    stream = await commands.open_stream(sandbox, command)
    ending = asyncio.gather(_wait_for_end(stream))
    try:
        await _wait_for_port(connection, sandbox_id, ending)
    finally:
        ending.cancel()
        stream.close()
        await asyncio.gather(ending, return_exceptions=True)


async def _wait_for_end(stream: ExecStream) -> pb.ExecExit:
    while not isinstance(received := await stream.receive(), pb.ExecExit):
        pass
    return received


async def _wait_for_port(
    connection: Connection, sandbox_id: str, ending: "asyncio.Future[tuple[pb.ExecExit]]"
) -> None:
    deadline = Deadline(_START_TIMEOUT_S)
    backoff = Backoff(_PROBE_MIN_S, _PROBE_MAX_S, jitter=0)
    while deadline.left_s:
        has_ended = ending.done()
        tunnel = Tunnel(connection, SandboxPort(sandbox_id, PORT))
        try:
            await tunnel.open()
        except PrismError as error:
            if error.reason != "PORT_CLOSED":
                raise
        else:
            tunnel.close()
            return
        if has_ended:
            (end,) = ending.result()
            if end.reason == "NOT_FOUND":
                raise RefusedError(502, "run_code needs python3, which the image does not have")
            raise RefusedError(502, f"the interpreter ended with the status {end.exit_code}")
        await asyncio.wait((ending,), timeout=backoff.next_s())
    raise RefusedError(504, "the interpreter does not start")
