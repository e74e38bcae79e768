"""Input and output: logs, attach, and execs."""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker import start_errors
from prism_cli.docker.box import Box
from prism_cli.docker.container import Container, window
from prism_cli.docker.engine import Engine, Exec, route
from prism_cli.docker.http import Call, DockerError
from prism_cli.docker.output import (
    STDERR,
    STDOUT,
    Piece,
    Reader,
    content_type,
    frame,
    last_lines,
    to_lines,
)
from prism_cli.docker.settings import check_unread, to_variables
from prism_cli.docker.state import EXIT_LOST
from prism_cli.docker.values import Fields, format_time, new_id, time_parameter
from prism_client.aio.operations import commands
from prism_client.aio.streams.execs import ExecStream
from prism_contract.errors import PrismError, SandboxRestoredError
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.reasons import CLUSTER_FAULTS

#: The keys with which a person detaches from a terminal. The command keeps running.
_DETACH_KEYS: Final = "ctrl-p,ctrl-q"
#: What Docker reports for an exec whose command could not run.
_EXIT_NOT_STARTED: Final = 126
#: 128 + SIGKILL, for an exec that ended together with its container.
_EXIT_KILLED: Final = 137
#: Number of log lines that are sent before yielding to the event loop.
_YIELD_AFTER_LINES: Final = 256
#: Lines of a log are collected up to this size for one write.
_WRITE_BYTES: Final = 64 * 1024


def _parse_keys(text: str) -> bytes:
    keys = (text or _DETACH_KEYS).split(",")
    if not all(re.fullmatch(r"[ -~]|ctrl-[a-z@\[\\\]^_]", key) for key in keys):
        raise DockerError(400, f"Invalid detach keys ({text}) provided")
    return bytes(ord(key) if len(key) == 1 else ord(key[-1]) & 0x1F for key in keys)


async def _send_input(call: Call, stream: ExecStream, detach_keys: bytes) -> bool:
    """Pass the client's input to a command. Return whether it has ended with the detach keys."""
    typed = b""
    with suppress(ConnectionError):
        async for data in call.read():
            # As in Docker, the keys count only if they come one by one, as from a keyboard.
            typed += data
            if len(data) > 1 or not detach_keys.startswith(typed):
                await stream.send_input(typed)
                typed = b""
            elif typed == detach_keys:
                return True
    return False


def _wanted_streams(call: Call) -> set[int]:
    return {it for it, name in ((STDOUT, "stdout"), (STDERR, "stderr")) if call.flag(name)}


@asynccontextmanager
async def _in_background(work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run a coroutine in the background, and cancel it at the end of the block."""
    task = asyncio.get_running_loop().create_task(work)
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError, ConnectionError, PrismError):
            await task


@route("GET", "/containers/{}/logs")
async def logs(engine: Engine, call: Call, name: str) -> None:
    """Send the output of a container, line by line."""
    container = engine.container(name)
    streams = _wanted_streams(call)
    if not streams:
        raise DockerError(400, "Bad parameters: you must choose at least one stream")
    if container.settings.log_config["Type"] == "none":
        raise DockerError(501, "configured logging driver does not support reading")
    since_ns = time_parameter(call, "since")
    until_ns = time_parameter(call, "until")
    has_terminal = container.settings.config["Tty"]
    has_times = call.flag("timestamps")
    # By stream. A followed line can arrive in several pieces, and only the first gets a timestamp.
    needs_time = dict.fromkeys(streams, has_times)

    async def send(lines: Iterable[Piece]) -> None:
        # As in Docker, each line is a frame. A write for each one would take far longer.
        frames = bytearray()
        for number, (stream, data, time_ns) in enumerate(lines, 1):
            if number % _YIELD_AFTER_LINES == 0 or len(frames) >= _WRITE_BYTES:
                await call.write(bytes(frames))
                frames.clear()
                await asyncio.sleep(0)
            if stream in streams and since_ns <= time_ns <= (until_ns or time_ns):
                prefix = f"{format_time(time_ns)} ".encode() if needs_time[stream] else b""
                needs_time[stream] = has_times and data.endswith(b"\n")
                frames += frame(stream, prefix + data, has_terminal=has_terminal)
        await call.write(bytes(frames))

    async def follow(reader: Reader) -> None:
        remaining_s = (until_ns - time.time_ns()) / 1e9 if until_ns else None
        with suppress(TimeoutError):
            async with asyncio.timeout(remaining_s):
                async for piece in reader:
                    await send(to_lines([piece]))

    with container.output.reading(is_log=True) as reader:
        pieces = container.output.stored(streams, until_ns)
        follows = call.flag("follow") and container.status in ("running", "paused")
        if not follows:
            reader.end()
        if is_integer(call.text("tail")):
            pieces = last_lines(pieces, parse_integer(call.text("tail")))
        call.begin(content_type(has_terminal=has_terminal))
        await send(to_lines(pieces))
        if follows:
            await call.cancel_on_disconnect(follow(reader))


@route("POST", "/containers/{}/attach")
async def attach(engine: Engine, call: Call, name: str) -> None:
    """Connect a client to the command of a container, usually before its start."""
    container = engine.container(name)
    streams = _wanted_streams(call)
    if container.status == "paused":
        raise DockerError(409, f"container {name} is paused, unpause the container before attach")
    has_terminal = container.settings.config["Tty"]
    keys = _parse_keys(call.text("detachKeys"))
    with container.output.reading() as reader:
        past = container.output.stored(streams) if call.flag("logs") else []
        if not call.flag("stream"):
            reader.end()
        await call.hijack(content_type(has_terminal=has_terminal))
        container.emit_event("attach")
        async with _in_background(_pass_input(call, container, reader, keys)):
            for stream, data, _ in past:
                if stream in streams:
                    await call.write(frame(stream, data, has_terminal=has_terminal))
            async for stream, data, _ in reader:
                if stream in streams:
                    await call.write(frame(stream, data, has_terminal=has_terminal))


async def _pass_input(call: Call, container: Container, reader: Reader, keys: bytes) -> None:
    config = container.settings.config
    if not call.flag("stdin") or not config["OpenStdin"]:
        return
    await container.wait_for(lambda: container.stream is not None)
    if (stream := container.stream) is None:
        return
    await _send_input(call, stream, keys if config["Tty"] else b"")
    if config["StdinOnce"] and not config["Tty"]:
        await stream.end_input()
    else:
        container.emit_event("detach")
        reader.end()


@route("POST", "/containers/{}/resize")
async def resize(engine: Engine, call: Call, name: str) -> None:
    """Change the size of the terminal of a container."""
    container = engine.container(name)
    has_terminal = container.settings.config["Tty"]
    await _resize(call, container.stream, f"container {container.id}", has_terminal=has_terminal)


async def _resize(call: Call, stream: ExecStream | None, what: str, *, has_terminal: bool) -> None:
    if stream is None:
        raise DockerError(409, f"{what} is not running")
    size = window([call.number("h", 0), call.number("w", 0)])
    if has_terminal:  # otherwise the node would end the stream with an error
        await stream.resize(*size)
    call.respond(200)


# ── Execs ────────────────────────────────────────────────────────────────────────────────────────


def _find(engine: Engine, key: str) -> Exec:
    if key not in engine.execs:
        raise DockerError(404, f"No such exec instance: {key}")
    return engine.execs[key]


@route("POST", "/containers/{}/exec")
async def create_exec(engine: Engine, call: Call, name: str) -> None:
    """Define a command for a container."""
    body = Fields(await call.json())
    container = engine.container(name)
    container.running_box()
    config = container.settings.config
    argv = body.texts("Cmd")
    if not argv:
        raise DockerError(400, "No exec command specified")
    has_input = body.get("AttachStdin", False)
    has_terminal = body.get("Tty", False)
    size = window(body.get("ConsoleSize", [0, 0]))
    start = commands.describe(
        argv,
        env=to_variables(body.texts("Env")),
        cwd=body.get("WorkingDir", "") or config["WorkingDir"],
        user=body.get("User", "") or config["User"],
        stdin=has_input,
        terminal=size if has_terminal else None,
    )
    wanted = {STDOUT: body.get("AttachStdout", False), STDERR: body.get("AttachStderr", False)}
    # Clients also send these fields, which apply only to the start. Mark them as read.
    body.get("Container", ""), body.get("Detach", False)
    keys = _parse_keys(body.get("DetachKeys", "")) if has_terminal else b""
    if container.settings.spec.privileged:
        # All commands of a privileged container are privileged. Mark the field as read.
        body.get("Privileged", False)
    check_unread(body)
    execution = Exec(
        new_id(), container, start, {it for it in wanted if wanted[it]}, has_input, keys
    )
    if len(container.execs) == container.execs.maxlen:
        # The client of a running exec still needs its exit code.
        ended = (it for it in container.execs if engine.execs[it].exit_code is not None)
        oldest = next(ended, container.execs[0])
        container.execs.remove(oldest)
        del engine.execs[oldest]
    container.execs.append(execution.id)
    engine.execs[execution.id] = execution
    container.emit_event(f"exec_create: {' '.join(argv)}", execID=execution.id)
    call.respond(201, {"Id": execution.id})


@route("POST", "/exec/{}/start")
async def start_exec(engine: Engine, call: Call, key: str) -> None:
    """Run a command. Its stream ends after its changes in bind mounts are copied back."""
    body = Fields(await call.json())
    execution = _find(engine, key)
    box = execution.container.running_box()
    start = execution.start
    if execution.is_started:
        raise DockerError(409, f"exec command {key} has already run")
    if start.HasField("terminal") and body.has("ConsoleSize"):
        start.terminal.rows, start.terminal.columns = window(body.get("ConsoleSize", [0, 0]))
    has_terminal = body.get("Tty", False)
    is_detached = body.get("Detach", False)
    execution.is_started = True

    async def send(number: int, data: bytes) -> None:
        with suppress(ConnectionError):  # as in Docker, the command continues
            await call.write(frame(number, data, has_terminal=has_terminal))

    try:
        execution.container.raise_unreported_loss()
        await box.push_mounts_before_command()
        stream = execution.stream = await box.start_exec(start)
    except PrismError as error:
        is_lost = error.origin == "cluster"
        _end(execution, EXIT_LOST if is_lost else _EXIT_NOT_STARTED)
        why = start_errors.explain_error(error)
        if is_detached:
            raise DockerError(500, why) from None
        # A client that requested a raw stream would not show the body of an error response.
        await call.hijack(content_type(has_terminal=has_terminal))
        await send(STDERR if is_lost else STDOUT, f"{why}\r\n".encode())
        return
    execution.container.emit_event(f"exec_start: {' '.join(start.argv)}", execID=key)
    if is_detached:
        engine.spawn(_finish(engine, execution, box, _drop))
        call.respond(200)
        return
    await call.hijack(content_type(has_terminal=has_terminal))

    async def pass_input() -> None:
        if not execution.has_input:
            return
        if await _send_input(call, stream, execution.detach_keys):
            call.close()
        else:
            await stream.end_input()

    async with _in_background(pass_input()):
        await _finish(engine, execution, box, send)


async def _drop(_: int, __: bytes) -> None:
    """Discard the output of a detached exec."""


async def _finish(
    engine: Engine,
    execution: Exec,
    box: Box,
    send: Callable[[int, bytes], Coroutine[Any, Any, None]],
) -> None:
    if (stream := execution.stream) is None:
        return
    try:
        first = received = await stream.receive()
        report = b""
        if isinstance(first, pb.ExecOutput) and start_errors.is_report(execution.start, first.data):
            received = await stream.receive()
            if isinstance(received, pb.ExecExit) and received.reason in start_errors.REASONS:
                report = first.data
            elif first.stream in execution.streams:
                await send(first.stream, first.data)
        while isinstance(received, pb.ExecOutput):
            if received.stream in execution.streams:
                await send(received.stream, received.data)
            received = await stream.receive()
        if execution.streams:  # it may have waited for a recovery, and then missed a lost server
            execution.container.raise_unreported_loss()
        exit_code = received.exit_code
        if received.reason in start_errors.REASONS:
            why = start_errors.explain_exit(execution.start, received.reason, report)
            await send(STDOUT, f"{start_errors.EXEC_FAILED}: {why}: unknown\r\n".encode())
    except PrismError as error:
        # The command was killed together with its container.
        exit_code = _EXIT_KILLED
        container = execution.container
        is_fault = isinstance(error, SandboxRestoredError) or error.cause in CLUSTER_FAULTS
        is_lost_with_container = container.is_lost and error.origin == "cluster"
        if container.status == "running" or is_fault or is_lost_with_container:
            exit_code = EXIT_LOST
            await send(STDERR, f"Prism has ended the command: {error.message}\n".encode())
    finally:
        stream.close()
    if execution.container.status == "running":
        problems = []
        try:
            if send is _drop:  # nobody reads this result, so a later command reports the problems
                engine.warn(*await box.pull())
            else:
                problems = await box.pull_mounts_after_exec()
        except SandboxRestoredError as loss:
            text = f"the command has ended with status {exit_code}, but the copy of its bind mounts"
            await send(STDERR, f"Prism: {text} has failed: {loss.message}\n".encode())
            exit_code = EXIT_LOST
        for problem in problems:
            engine.warn(problem)
            await send(STDERR, f"Prism: {problem}\n".encode())
            exit_code = exit_code or EXIT_LOST
    _end(execution, exit_code)


def _end(execution: Exec, exit_code: int) -> None:
    execution.stream = None
    execution.exit_code = exit_code
    execution.container.emit_event("exec_die", execID=execution.id, exitCode=str(exit_code))


@route("POST", "/exec/{}/resize")
async def resize_exec(engine: Engine, call: Call, key: str) -> None:
    """Change the size of the terminal of an exec."""
    execution = _find(engine, key)
    has_terminal = execution.start.HasField("terminal")
    await _resize(call, execution.stream, f"exec {key}", has_terminal=has_terminal)


@route("GET", "/exec/{}/json")
async def inspect_exec(engine: Engine, _: Call, key: str) -> Any:
    """Return the state of an exec."""
    execution = _find(engine, key)
    return {
        "ID": execution.id,
        "ContainerID": execution.container.id,
        "Running": execution.is_started and execution.exit_code is None,
        "ExitCode": execution.exit_code,
        "Pid": 0,
        "CanRemove": False,
        "DetachKeys": "",
        "OpenStdin": execution.has_input,
        "OpenStdout": STDOUT in execution.streams,
        "OpenStderr": STDERR in execution.streams,
        "ProcessConfig": {
            "entrypoint": execution.start.argv[0],
            "arguments": execution.start.argv[1:],
            "tty": execution.start.HasField("terminal"),
            "user": execution.start.user,
            "privileged": False,
        },
    }
