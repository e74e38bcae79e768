"""The HTTP server at which programs of a sandbox mark steps."""

import asyncio
import contextlib
import itertools
import logging
import time
from collections.abc import AsyncIterator
from http import HTTPStatus
from typing import Any, Final

import h11
import msgspec

from prism_agent.guest.ports.forward import PortForward
from prism_agent.sandboxes.history.recorder import Recorder
from prism_agent.sandboxes.listener import Listener
from prism_contract.errors import PrismError, SandboxGoneError
from prism_contract.limits import KIB, MIB

logger = logging.getLogger(__name__)

#: The shortest pause between two requests of a sandbox, and the longest.
_PAUSE_MIN_S, _PAUSE_MAX_S = 0.1, 10.0
#: Time to send a request, and to close the connection after the response.
_REQUEST_S, _CLOSE_S = 10.0, 1.0
#: The part of a body that is used, and the largest body. Hooks send whole files.
_KEPT_BYTES, _BODY_BYTES_MAX = 256 * KIB, 4 * MIB
#: The most pieces in which a request may arrive. Each piece takes time of the event loop.
_PIECES_MAX: Final = 1000
_FIELDS_MAX: Final = 32
#: Marks of one sandbox. Its programs must not use up the storage of their project.
_MARKS_MAX: Final = 10_000


class _ToolCall(msgspec.Struct):
    """The input of Claude Code's hooks `PostToolUse` and `PostToolUseFailure`."""

    tool_name: str
    tool_input: dict[str, Any]


def parse_claim(body: bytes) -> list[str]:
    """Return the `argv` of a mark: a tool with its arguments, or else the text of the body."""
    try:
        call = msgspec.json.decode(body, type=_ToolCall)
        # Texts stay as they are, so that the values of secrets can be found in them.
        claim = [call.tool_name] + [
            f"{key}={value if isinstance(value, str) else msgspec.json.encode(value).decode()}"
            for key, value in itertools.islice(call.tool_input.items(), _FIELDS_MAX)
        ]
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return [body.decode(errors="replace") + "…" * (len(body) >= _KEPT_BYTES)]
    return [*claim, "…"] if len(call.tool_input) > _FIELDS_MAX else claim


class MarkServer:
    """Serves the requests of one sandbox, one at a time."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder, spec = recorder, recorder.handle.spec
        self._listener = Listener(recorder.handle, spec.mark_port)
        self._count = self._stored_bytes = 0

    async def run(self) -> None:
        """Serve until the sandbox leaves the node."""
        try:
            while True:
                async with await self._listener.accept() as forward:
                    began_s = time.monotonic()
                    with contextlib.suppress(PrismError, TimeoutError):
                        await self._serve(forward)
                # A sandbox with large steps leaves half of the time to others.
                await asyncio.sleep(
                    min(max(_PAUSE_MIN_S, time.monotonic() - began_s), _PAUSE_MAX_S)
                )
        except SandboxGoneError:
            pass
        except Exception:  # the history must never end the agent
            logger.exception("cannot serve marks")
        finally:
            self._listener.close()

    async def _serve(self, forward: PortForward) -> None:
        received = forward.receive()
        try:
            async with asyncio.timeout(_REQUEST_S):
                claim = parse_claim(await _read_body(received))
            status, answer = await self._mark(claim)
        except h11.RemoteProtocolError as error:
            status, answer = HTTPStatus.BAD_REQUEST, {"error": str(error)[:200]}
        body = msgspec.json.encode(answer) + b"\n"
        await forward.send(
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n".encode()
            + body
        )
        forward.send_eof()
        async with asyncio.timeout(_CLOSE_S):  # a reset could discard the response
            await anext(received, None)

    async def _mark(self, claim: list[str]) -> tuple[HTTPStatus, dict[str, object]]:
        disk_bytes = self._recorder.handle.spec.limits.disk_bytes
        if self._count >= _MARKS_MAX or self._stored_bytes > disk_bytes:
            text = f"a sandbox may mark {_MARKS_MAX} steps, with as much data as its disk holds"
            return HTTPStatus.TOO_MANY_REQUESTS, {"error": text}
        step = await self._recorder.mark(claim)
        self._count += 1
        self._stored_bytes += step.added_bytes + step.ByteSize()
        return HTTPStatus.OK, {"step": step.number}


async def _read_body(received: AsyncIterator[bytes]) -> bytes:
    """Return the beginning of the body of a POST request. Raises h11.RemoteProtocolError."""
    parser, body, size_bytes = h11.Connection(h11.SERVER), bytearray(), 0
    for _ in range(_PIECES_MAX):
        event = parser.next_event()
        if event is h11.NEED_DATA:
            parser.receive_data(await anext(received, b""))
        elif isinstance(event, h11.EndOfMessage):
            return bytes(body)
        elif isinstance(event, h11.Data) and size_bytes + len(event.data) <= _BODY_BYTES_MAX:
            size_bytes += len(event.data)
            body += event.data[: _KEPT_BYTES - len(body)]
        elif not (isinstance(event, h11.Request) and event.method == b"POST"):
            break
    raise h11.RemoteProtocolError("to mark a step, POST a text of up to 4 MiB")
