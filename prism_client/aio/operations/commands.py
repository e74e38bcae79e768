"""Starts, runs, lists and signals the commands of a sandbox."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, Literal, TypedDict

from google.protobuf.empty_pb2 import Empty
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.exec import AsyncExec, kill_if_started
from prism_client.aio.opening import awaitable_context_manager
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.results import (
    ExecError,
    OutputTooLargeError,
    Result,
    check_time_limits,
    describe_failure,
)
from prism_client.aio.streams.execs import ExecStream
from prism_client.aio.streams.requests import RequestStream
from prism_client.arguments import (
    check_text,
    check_texts,
    encode_text,
    positive_duration,
    to_argv,
    to_seconds,
)
from prism_client.shells import bash_or_sh
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import CHUNK_BYTES_MAX

if TYPE_CHECKING:  # the import would slow down `prismctl exec`
    from typing_extensions import Unpack

OnDisconnect = Literal["keep", "kill"]
_ON_DISCONNECT: Final = {"keep": pb.ON_DISCONNECT_KEEP, "kill": pb.ON_DISCONNECT_KILL}


class CommandOptions(TypedDict, total=False):
    """How a command runs. `AsyncSandbox.exec` describes the options that are not listed here.

    Attributes:
        listed_argv: The command line to show in command lists and in the history, if the command
            is a wrapper script.
        helper: Command lists, logs and the history leave the command out. It must be idempotent,
            because it can run again after the loss of a node.
        omit_from_logs: Leaves the output out of the sandbox's logs.
        resumes: The command continues the session of a lost agent.
    """

    session: str
    bash: bool
    cwd: str
    env: Mapping[str, str] | None
    user: str
    timeout: float | str | None
    cpu_time: float | str | None
    listed_argv: Sequence[str]
    helper: bool
    omit_from_logs: bool
    resumes: bool


def describe(
    command: str | Sequence[str],
    *,
    stdin: bool = False,
    terminal: tuple[int, int] | None = None,
    **options: "Unpack[CommandOptions]",
) -> pb.ExecStart:
    """Check a command and its options, and return the request for `open_stream`.

    `terminal` has the rows and the columns. A command with a terminal always has an input.
    """
    session = check_text("session", options.get("session") or "")
    listed_argv = options.get("listed_argv", ())
    script = ""
    if session or options.get("bash"):
        if not isinstance(command, str):
            option = "session" if session else "bash=True"
            raise TypeError(f"{option} needs a text as command: no shell interprets a sequence")
        if session:  # a model can write half of a surrogate pair
            script = command.encode(errors="replace").decode()
            command = ()
        else:
            listed_argv = listed_argv or to_argv(command)
            command = bash_or_sh("-c", command)
    return pb.ExecStart(
        argv=to_argv(command),
        session=session,
        command=script,
        env=check_texts("env", options.get("env")),
        cwd=check_text("cwd", options.get("cwd", "")),
        user=check_text("user", options.get("user", "")),
        stdin=stdin or terminal is not None,
        terminal=pb.WindowSize(rows=terminal[0], columns=terminal[1]) if terminal else None,
        timeout=positive_duration("timeout", options.get("timeout")),
        cpu_time=positive_duration("cpu_time", options.get("cpu_time")),
        listed_argv=[check_text("listed_argv", each) for each in listed_argv],
        helper=options.get("helper", False),
        omit_from_logs=options.get("omit_from_logs", False),
        resumes=options.get("resumes", False),
        wait_ready=True,
    )


async def open_stream(sandbox: SandboxRef, request: pb.ExecStart, **options: Any) -> ExecStream:
    """Start a command from `describe`, and return its stream. `options` are for `ExecStream`."""
    connection = sandbox.connection
    request.sandbox = sandbox.id
    for wait in tuple(connection.before_exec.get(sandbox.id, ())):
        await wait()
    options.setdefault("may_lose_input", request.HasField("terminal"))
    stream = ExecStream(connection, sandbox.id, request, **options)
    try:
        with sandbox.checking_recoveries():
            await stream.open()
    except asyncio.CancelledError:
        if request.on_disconnect == pb.ON_DISCONNECT_KILL:
            await kill_if_started(connection, sandbox.id, stream)
        raise
    return stream


@awaitable_context_manager
async def start(
    sandbox: SandboxRef,
    command: str | Sequence[str],
    *,
    stdin: bool = False,
    terminal: tuple[int, int] | None = None,
    on_disconnect: OnDisconnect = "keep",
    buffered: bool = False,
    **options: "Unpack[CommandOptions]",
) -> AsyncExec:
    """Start a command, as `AsyncSandbox.start_exec` describes it.

    With `buffered`, the caller only calls `wait` or `communicate`, and does nothing that depends on
    the command until then. A restorable sandbox then starts it sooner.
    """
    if on_disconnect not in _ON_DISCONNECT:
        text = f'on_disconnect must be "keep" or "kill", not {on_disconnect!r}'
        raise InvalidArgumentError(text, field="on_disconnect")
    request = describe(command, stdin=stdin, terminal=terminal, **options)
    request.on_disconnect = _ON_DISCONNECT[on_disconnect]
    request.buffered = buffered
    stream = await open_stream(
        sandbox,
        request,
        skips_unread=on_disconnect == "keep",
        is_reading=False,
        checks_exit=False,
        only_receives=on_disconnect == "kill" and not request.stdin,
    )
    return AsyncExec(sandbox.connection, sandbox.id, stream)


async def run(
    sandbox: SandboxRef,
    command: str | Sequence[str],
    *,
    input: str | bytes | None = None,
    check: bool = False,
    output_limit: int | None = None,
    **options: "Unpack[CommandOptions]",
) -> Result:
    """Run a command to its end, as `AsyncSandbox.exec` describes it."""
    timeout = options.get("timeout")
    timeout_s = options["timeout"] = None if timeout is None else to_seconds("timeout", timeout)

    def check_result(result: Result) -> None:
        check_time_limits(result, timeout_s)
        if check and result.exit_code:
            raise ExecError(describe_failure(result), result)

    data = encode_text("input", input) if isinstance(input, str) else input
    process = await start(
        sandbox, command, stdin=data is not None, on_disconnect="kill", buffered=True, **options
    )
    with sandbox.reporting_if_raised():
        try:
            if data is None:
                result = await process.wait(output_limit=output_limit)
            else:
                result = await process.communicate(data, output_limit=output_limit)
        except BaseException as error:
            await process.__aexit__(type(error), error, None)
            if isinstance(error, OutputTooLargeError):  # a failure says more than its output
                check_result(error.result)
            raise
    check_result(result)
    return result


async def attach(sandbox: SandboxRef, exec_id: str, *, after: int = 0) -> AsyncExec:
    """Attach to a command, and skip the first `after` bytes of its output."""
    stream = await attach_stream(
        sandbox, exec_id, after, skips_unread=True, is_reading=False, checks_exit=False
    )
    return AsyncExec(sandbox.connection, sandbox.id, stream)


async def list_all(sandbox: SandboxRef, *, with_helpers: bool = False) -> pb.ListExecsResponse:
    """Return the commands that were started in the sandbox, also those that have ended."""
    request = pb.ListExecsRequest(sandbox=sandbox.id, with_helpers=with_helpers)
    return await sandbox.connection.call(lambda stubs: stubs.sandboxes.ListExecs, request)


async def get(sandbox: SandboxRef, exec_id: str, timeout_s: float | None = None) -> pb.ExecInfo:
    """Return one command."""
    request = pb.GetExecRequest(sandbox=sandbox.id, exec_id=exec_id)
    return await sandbox.connection.call(lambda stubs: stubs.sandboxes.GetExec, request, timeout_s)


async def kill(
    sandbox: SandboxRef,
    exec_id: str,
    signal: int,
    *,
    first_process_only: bool = False,
    timeout_s: float | None = None,
) -> None:
    """Send a signal to the processes of a command."""
    request = pb.KillExecRequest(
        sandbox=sandbox.id, exec_id=exec_id, signal=signal, first_process_only=first_process_only
    )
    await sandbox.connection.call(lambda stubs: stubs.sandboxes.KillExec, request, timeout_s)


async def attach_stream(
    sandbox: SandboxRef, exec_id: str, after: int = 0, **options: Any
) -> ExecStream:
    """Like `attach`, but return the stream. `options` are for `ExecStream`."""
    exec_id = check_text("exec_id", exec_id)
    stream = ExecStream(
        sandbox.connection, sandbox.id, exec_id=exec_id, after_sequence=after, **options
    )
    await stream.open()
    return stream


async def send_input(
    sandbox: SandboxRef,
    exec_id: str,
    data: bytes = b"",
    *,
    ends: bool = False,
    terminal: tuple[int, int] | None = None,
) -> None:
    """Send data, the end of the input, or new rows and columns to a command, and read no output.

    Return when the command has received them. There is no retry, because a part of the input could
    arrive twice.

    Raises:
        RemoteError: The command has ended, or the connection broke.
        UnreachableError: No control node accepts a connection.
    """
    requests = [
        pb.AttachExecRequest(stdin=data[begin : begin + CHUNK_BYTES_MAX])
        for begin in range(0, len(data), CHUNK_BYTES_MAX)
    ]
    if ends:
        requests.append(pb.AttachExecRequest(stdin_eof=Empty()))
    if terminal is not None:
        size = pb.WindowSize(rows=terminal[0], columns=terminal[1])
        requests.append(pb.AttachExecRequest(resize=size))
    start = pb.AttachStart(sandbox=sandbox.id, exec_id=exec_id, input_only=True)
    first = pb.AttachExecRequest(start=start)
    stream = await RequestStream.open(
        sandbox.connection, lambda stubs: stubs.sandboxes.AttachExec, first
    )
    try:
        for request in requests:
            if not await stream.write(request):
                return  # the command has ended
        await stream.end()
        while await stream.read() is not None:
            pass
    finally:
        stream.cancel()
