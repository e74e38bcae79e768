"""Parses an HTTP request with which a program of a sandbox marks a step."""

import itertools
import socket
from typing import Annotated, Any, Final, TypeAlias

import h11
import msgspec
from msgspec import Meta

from prism_contract.limits import KIB, MIB

#: The part of a body that is used.
_KEPT_BYTES: Final = 256 * KIB
#: The largest body. Hooks send whole files.
_BODY_BYTES_MAX: Final = 4 * MIB
#: The most pieces in which a request may arrive. Each piece takes time of the agent's event loop.
PIECES_MAX: Final = 1000
#: The most arguments of a tool in a claim.
_FIELDS_MAX: Final = 32
#: A longer text about an invalid request is cut.
_ERROR_LENGTH_MAX: Final = 200
#: A claim can be longer than its body: `1e15` has 18 characters in it.
RESULT_BYTES_MAX: Final = 5 * _KEPT_BYTES
#: The only message of the parser: the claim, or why the request is invalid.
Result: TypeAlias = (
    Annotated[list[str], Meta(min_length=1, max_length=_FIELDS_MAX + 2)]
    | Annotated[str, Meta(max_length=_ERROR_LENGTH_MAX)]
)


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
        return [body.decode(errors="replace") + ("…" if len(body) >= _KEPT_BYTES else "")]
    return [*claim, "…"] if len(call.tool_input) > _FIELDS_MAX else claim


def _read_body(request: socket.socket) -> bytes:
    """Return the beginning of the body of a POST request. Raises h11.RemoteProtocolError."""
    parser = h11.Connection(h11.SERVER)
    body = bytearray()
    size_bytes = 0
    for _ in range(PIECES_MAX):
        event = parser.next_event()
        if event is h11.NEED_DATA:
            parser.receive_data(request.recv(_KEPT_BYTES))
        elif isinstance(event, h11.EndOfMessage):
            return bytes(body)
        elif isinstance(event, h11.Data) and size_bytes + len(event.data) <= _BODY_BYTES_MAX:
            size_bytes += len(event.data)
            body += event.data[: _KEPT_BYTES - len(body)]
        elif not (isinstance(event, h11.Request) and event.method == b"POST"):
            break
    raise h11.RemoteProtocolError("to mark a step, POST a text of up to 4 MiB")


def serve(agent: socket.socket, request: socket.socket) -> None:
    """Read one request, and send the `Result`."""
    result: Result
    try:
        result = parse_claim(_read_body(request))
    except h11.RemoteProtocolError as error:
        result = str(error)[:_ERROR_LENGTH_MAX]
    agent.sendall(msgspec.msgpack.encode(result))
