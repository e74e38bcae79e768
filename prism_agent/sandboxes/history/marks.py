"""The steps that programs cause: marks and turns. Confined processes parse their requests.

A turn is a step because an agent waits for its model between its tool calls. A step in the middle
of a tool call has files that the agent's saved session does not explain. If an agent runs tools
during its own requests, as with subagents, a turn can still have a part of a tool's changes.
"""

import asyncio
import contextlib
import errno
import logging
import socket
import time
from http import HTTPStatus
from typing import Final

import msgspec
from prism.history.v1 import history_pb2

from prism_agent.guest.ports.forward import PortForward
from prism_agent.network.parsers import marks
from prism_agent.network.parsers.process import prepare_parsers, run_parser
from prism_agent.sandboxes.execs.exec import truncate_argv
from prism_agent.sandboxes.history.gate import OutputGate
from prism_agent.sandboxes.history.recorder import Recorder
from prism_agent.sandboxes.listener import Listener
from prism_contract.errors import PrismError, SandboxGoneError, WrongStateError

logger = logging.getLogger(__name__)

#: Limits a sandbox to ten requests a second.
_PAUSE_MIN_S: Final = 0.1
#: The pause after a request is as long as the request took, up to this time.
_PAUSE_MAX_S: Final = 10.0
#: How long a program may take to send its request.
_REQUEST_S: Final = 10.0
#: How long a program may take to close the connection after the response.
_CLOSE_S: Final = 1.0
#: Marks of one sandbox, and also its turns. Programs must not use up the storage of their project.
_MARKS_MAX: Final = 10_000
#: The characters that a turn keeps of the method and the path.
_TURN_TEXT_LENGTH: Final = 200
#: Claude Code saves its session up to 0.1 s after its request, and cannot resume from an earlier
#: step. So in a restorable sandbox, a turn of Anthropic's API waits first.
_SESSION_WAIT_S: Final = 0.2
_MESSAGES_PATH: Final = "/v1/messages"


class _Allowance:
    """How many more steps of one kind the programs of a sandbox may cause."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._count = 0
        self._stored_bytes = 0

    @property
    def is_used_up(self) -> bool:
        disk_bytes = self._recorder.handle.spec.limits.disk_bytes
        return self._count >= _MARKS_MAX or self._stored_bytes > disk_bytes

    def charge(self, step: history_pb2.Step) -> None:
        self._count += 1
        self._stored_bytes += step.added_bytes + step.ByteSize()


class Turns:
    """Records a step for each request to the model of one sandbox, one at a time."""

    def __init__(self, recorder: Recorder, gate: OutputGate | None) -> None:
        self._recorder = recorder
        self._gate = gate
        self._allowance = _Allowance(recorder)
        self._lock = asyncio.Lock()
        #: The monotonic time at which the next step may begin.
        self._next_s = 0.0

    async def begin(self, method: str, path: str) -> None:
        """Return when the model may get a request. Raises a PrismError if it may not."""
        if self._gate is not None and path.endswith(_MESSAGES_PATH):
            await asyncio.sleep(_SESSION_WAIT_S)
        async with self._lock:
            if self._allowance.is_used_up:
                raise WrongStateError(
                    f"a sandbox may record {_MARKS_MAX} turns, with as much data as its disk holds"
                )
            await asyncio.sleep(self._next_s - time.monotonic())
            began_s = time.monotonic()
            claim = truncate_argv([method, path], _TURN_TEXT_LENGTH)
            self._allowance.charge(await self._recorder.mark(claim, is_turn=True))
            # The same pause as after a mark. It usually passes while the model answers.
            self._next_s = time.monotonic() + _pause_s(began_s)
        if self._gate is not None:
            await self._gate.before_turn()


def _pause_s(began_s: float) -> float:
    """Return the pause after a step. Large steps leave half of the time to others."""
    return min(max(_PAUSE_MIN_S, time.monotonic() - began_s), _PAUSE_MAX_S)


class MarkServer:
    """Serves the requests of one sandbox, one at a time."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        spec = recorder.handle.spec
        self._listener = Listener(recorder.handle, spec.mark_port)
        self._allowance = _Allowance(recorder)

    async def run(self) -> None:
        """Serve until the sandbox leaves the node."""
        try:
            prepare_parsers()
            while True:
                async with await self._listener.accept() as forward:
                    began_s = time.monotonic()
                    with contextlib.suppress(PrismError, OSError):
                        await self._serve(forward)
                await asyncio.sleep(_pause_s(began_s))
        except SandboxGoneError:
            pass
        except Exception:  # the history must never end the agent
            logger.exception("cannot serve marks")
        finally:
            self._listener.close()

    async def _serve(self, forward: PortForward) -> None:
        own, other = socket.socketpair()
        with own, other:
            own.setblocking(False)
            async with asyncio.TaskGroup() as tasks:
                copying = tasks.create_task(_copy(forward, own))
                with contextlib.suppress(PrismError, TimeoutError):
                    await self._respond(forward, *await self._handle(other))
                    # A reset could discard the response.
                    await asyncio.wait([copying], timeout=_CLOSE_S)
                copying.cancel()

    async def _handle(self, request: socket.socket) -> tuple[HTTPStatus, dict[str, object]]:
        project = self._recorder.handle.record.wanted.project
        try:
            async with (
                run_parser("mark", project, request, socket.SOCK_STREAM) as link,
                asyncio.timeout(_REQUEST_S),
            ):
                request.close()
                result = await read_result(link)
        except TimeoutError:
            raise
        except OSError as error:
            logger.warning("cannot parse a mark: %s", error)
            return HTTPStatus.SERVICE_UNAVAILABLE, {"error": "the node has failed: try again"}
        if isinstance(result, str):
            return HTTPStatus.BAD_REQUEST, {"error": result}
        return await self._mark(result)

    async def _respond(self, forward: PortForward, status: HTTPStatus, answer: object) -> None:
        body = msgspec.json.encode(answer) + b"\n"
        await forward.send(
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\nConnection: close\r\n\r\n".encode()
            + body
        )
        forward.send_eof()

    async def _mark(self, claim: list[str]) -> tuple[HTTPStatus, dict[str, object]]:
        if self._allowance.is_used_up:
            text = f"a sandbox may mark {_MARKS_MAX} steps, with as much data as its disk holds"
            return HTTPStatus.TOO_MANY_REQUESTS, {"error": text}
        step = await self._recorder.mark(claim)
        self._allowance.charge(step)
        return HTTPStatus.OK, {"step": step.number}


async def _copy(forward: PortForward, parser: socket.socket) -> None:
    """Pass the bytes of a request on unread, until the program or the parser closes its end."""
    received = forward.receive()
    with contextlib.suppress(PrismError, OSError):
        for _ in range(marks.PIECES_MAX):
            if not (data := await anext(received, b"")):
                break
            await asyncio.get_running_loop().sock_sendall(parser, data)
    with contextlib.suppress(OSError):
        parser.shutdown(socket.SHUT_WR)


async def read_result(link: socket.socket) -> marks.Result:
    """Return the message of a parser. Raises an OSError if it is invalid."""
    loop = asyncio.get_running_loop()
    data = bytearray()
    for _ in range(marks.PIECES_MAX):
        piece = await loop.sock_recv(link, marks.RESULT_BYTES_MAX - len(data))
        data += piece
        if not piece or len(data) == marks.RESULT_BYTES_MAX:
            break
    try:
        result: marks.Result = msgspec.msgpack.decode(data, type=marks.Result)
    except (msgspec.MsgspecError, ValueError):
        raise OSError(errno.EBADMSG, "the parser of a mark has failed") from None
    return result
