"""Commands: start, connect, input, signals. E2B names a running command by its pid."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.operations import commands
from prism_client.aio.streams.execs import ExecStream, OnGap
from prism_contract.errors import (
    DeadlineError,
    InvalidArgumentError,
    NotFoundError,
    WrongStateError,
)
from prism_contract.names import shorten
from prism_gateway.e2b.envd.call import SandboxCall
from prism_gateway.e2b.envd.connect import get_bytes, with_keepalive
from prism_gateway.e2b.fields import get_flag, get_list, get_number, get_object, get_text, get_texts

_Message = Mapping[str, Any]
_SIGNALS: Final = {"SIGNAL_SIGTERM": 15, "SIGNAL_SIGKILL": 9, 15: 15, 9: 9}
#: How long a command waits for a client that accepts no output. E2B's clients keep the stream of a
#: background command open without reading it, and no request tells them from a slow reader.
_UNREAD_S: Final = 60.0
#: By sandbox and exec id: the pid that the client of a running `start` has got. If the command runs
#: again on another node, it has another pid there, but that client still names it by this one.
_first_pids: Final[dict[tuple[str, str], int]] = {}


# ── Streams ──────────────────────────────────────────────────────────────────────────────────────


async def start(call: SandboxCall, request: _Message) -> AsyncIterator[_Message]:
    """Start a command, and stream its output. It keeps running if the client disconnects."""
    process = get_object(request, "process")
    size = get_object(request, "pty").get("size")
    command = commands.describe(
        [get_text(process, "cmd"), *get_list(process, "args")],
        env=get_texts(process, "envs"),
        cwd=await call.resolve(get_text(process, "cwd")),
        user=call.user,
        stdin=get_flag(request, "stdin") is not False,
        terminal=None if size is None else _parse_size(size),
        timeout=call.timeout_s or None,  # 0 means no limit too
    )
    # E2B's clients expect an error at once if the sandbox does not run, as after a preemption.
    command.wait_ready = False
    stream = await commands.open_stream(
        call.sandbox,
        command,
        skips_unread=True,
        may_lose_input=True,
        on_gap=OnGap.RAISE if size is None else OnGap.MARK,
    )
    async for message in _follow(call, stream, has_terminal=size is not None):
        yield message


async def connect(call: SandboxCall, request: _Message) -> AsyncIterator[_Message]:
    """Stream the new output of a running command."""
    found = await _find(call, request)
    stream = await commands.attach_stream(
        call.sandbox,
        found.exec_id,
        found.sequence,
        skips_unread=True,
        may_lose_input=True,
        on_gap=OnGap.MARK if found.has_terminal else OnGap.RAISE,
    )
    async for message in _follow(call, stream, has_terminal=found.has_terminal):
        yield message


async def _follow(
    call: SandboxCall, stream: ExecStream, *, has_terminal: bool
) -> AsyncIterator[_Message]:
    key = call.sandbox.id, stream.exec_id
    if stream.has_started_command:
        _first_pids[key] = stream.pid
    try:
        yield {"event": {"start": {"pid": _first_pids.get(key, stream.pid)}}}
        async for received in with_keepalive(stream.receive):
            if received is None:
                with _sending(stream):
                    yield {"event": {"keepalive": {}}}
                continue
            (part,) = received
            if isinstance(part, pb.ExecExit):
                yield {"event": {"end": _describe_end(part)}}
                return
            name = "stderr" if part.stream == pb.OUTPUT_STREAM_STDERR else "stdout"
            name = "pty" if has_terminal else name
            with _sending(stream):
                yield {"event": {"data": {name: part.data}}}
    finally:
        if stream.has_started_command:
            del _first_pids[key]
        stream.close()


@contextmanager
def _sending(stream: ExecStream) -> Iterator[None]:
    """Let the command go on if the client takes too long to accept the message of the block."""
    timer = asyncio.get_running_loop().call_later(_UNREAD_S, stream.set_reading, False)
    try:
        yield
    finally:
        timer.cancel()
    stream.set_reading(True)


def _describe_end(ended: pb.ExecExit) -> dict[str, Any]:
    if ended.reason == "TIMEOUT":
        raise DeadlineError("the command was killed, because its time is up")
    if ended.signal:
        text = f"signal: {ended.signal}"
        return {"exitCode": -1, "exited": False, "status": text, "error": text}
    status = f"exit status {ended.exit_code}"
    end: dict[str, Any] = {"exitCode": ended.exit_code, "exited": True, "status": status}
    if ended.exit_code:
        end["error"] = status if not ended.reason else f"{status} ({ended.reason})"
    return end


# ── Simple calls ─────────────────────────────────────────────────────────────────────────────────


async def list_running(call: SandboxCall, _request: _Message) -> _Message:
    """List the running commands."""
    processes = [
        {
            "config": {"cmd": each.argv[0], "args": list(each.argv[1:]), "envs": {}},
            "pid": each.pid,
        }
        for each in await _running(call)
    ]
    return {"processes": processes}


async def send_data(call: SandboxCall, request: _Message) -> _Message:
    """Send input to a command. Returns when the command's stdin has received it."""
    data = _input_of(get_object(request, "input"))
    found = await _find(call, request)
    await commands.send_input(call.sandbox, found.exec_id, data)
    return {}


async def stream_input(call: SandboxCall, requests: AsyncIterator[_Message]) -> _Message:
    """Send input from a stream, whose first message names the command."""
    exec_id = ""
    async for request in requests:
        if "start" in request:
            exec_id = (await _find(call, get_object(request, "start"))).exec_id
        if "data" in request:
            if not exec_id:
                raise InvalidArgumentError("start: must be in the first message", field="start")
            data = _input_of(get_object(get_object(request, "data"), "input"))
            await commands.send_input(call.sandbox, exec_id, data)
        # A keepalive has no fields, so only its type is checked.
        get_object(request, "keepalive")
    return {}


async def close_stdin(call: SandboxCall, request: _Message) -> _Message:
    """Close the standard input of a command."""
    found = await _find(call, request)
    await commands.send_input(call.sandbox, found.exec_id, ends=True)
    return {}


async def update(call: SandboxCall, request: _Message) -> _Message:
    """Change the size of a command's terminal."""
    size = _parse_size(get_object(get_object(request, "pty"), "size"))
    found = await _find(call, request)
    await commands.send_input(call.sandbox, found.exec_id, terminal=size)
    return {}


async def send_signal(call: SandboxCall, request: _Message) -> _Message:
    """Send a signal to all processes of a command."""
    name = request.get("signal")
    if not isinstance(name, str | int) or name not in _SIGNALS:
        raise InvalidArgumentError("signal: use SIGNAL_SIGTERM or SIGNAL_SIGKILL", field="signal")
    found = await _find(call, request)
    await commands.kill(call.sandbox, found.exec_id, _SIGNALS[name])
    return {}


def _input_of(message: _Message) -> bytes:
    return get_bytes(message, "stdin" if message.get("pty") is None else "pty")


async def _running(call: SandboxCall) -> list[pb.ExecInfo]:
    answer = await commands.list_all(call.sandbox)
    for each in answer.execs:
        each.pid = _first_pids.get((call.sandbox.id, each.exec_id), each.pid)
    # A command that is just starting has no pid yet, so a client could not name it.
    return [each for each in answer.execs if each.running and each.pid]


async def _find(call: SandboxCall, request: _Message) -> pb.ExecInfo:
    """Return the running command that a request selects.

    Raises:
        NotFoundError: No running command has this pid.
        WrongStateError: Several have it.
    """
    selector = get_object(request, "process")
    pid = get_number(selector, "pid", 0, 2**32)
    found = [each for each in await _running(call) if each.pid == pid]
    if len(found) > 1:
        raise WrongStateError(f"since the sandbox has moved, several commands have the pid {pid}")
    if not found:
        raise NotFoundError(f"no command with the pid {shorten(str(pid))} is running")
    return found[0]


def _parse_size(size: object) -> tuple[int, int]:
    rows, columns = (size.get("rows"), size.get("cols")) if isinstance(size, dict) else (0, 0)
    if not isinstance(rows, int) or not isinstance(columns, int) or min(rows, columns) < 1:
        raise InvalidArgumentError("pty.size: rows and cols must be at least 1", field="pty.size")
    return min(rows, 65535), min(columns, 65535)
