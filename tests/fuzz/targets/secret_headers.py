"""Requests of programs to which the agent adds secrets, and answers that repeat the secrets."""

import base64
import contextlib

import h11

from prism_agent.network.proxy.headers import (
    Headers,
    HeaderSecret,
    RefusedError,
    check_request,
    request_headers,
)
from prism_agent.network.proxy.redaction import Redaction

_HOST = "api.example.org"
_VALUE = b"s3cr3t-value"
_OTHER = b"s3cr3t-other"
_SECRETS = (
    HeaderSecret("prism-secret-a", _VALUE.decode()),
    HeaderSecret("prism-secret-ab", _OTHER.decode(), "X-Key: key {}"),
)
_VISIBLE = frozenset({b"host", b"cookie", b"user-agent", b"referer"})


def run(data: bytes) -> None:
    program = h11.Connection(h11.SERVER)
    with contextlib.suppress(h11.RemoteProtocolError, RefusedError):
        program.receive_data(data[1:])
        request = program.next_event()
        if isinstance(request, h11.Request):
            headers = request.headers.raw_items()
            check_request(request.method, request.target, headers, _HOST)
            sent, hidden = request_headers(headers, _SECRETS)
            _check_request(request, sent)
            _check_answer(sent, hidden, 1 + data[0])


def _check_request(request: h11.Request, headers: Headers) -> None:
    """Send the request to the host, which must understand the same."""
    try:
        sent = h11.Connection(h11.CLIENT).send(
            h11.Request(method=request.method, target=request.target, headers=headers)
        )
    except h11.LocalProtocolError:
        return
    server = h11.Connection(h11.SERVER, max_incomplete_event_size=1 << 20)
    server.receive_data(sent or b"")
    arrived = server.next_event()
    assert isinstance(arrived, h11.Request)
    assert arrived.method == request.method
    assert arrived.target == request.target
    for name, value in arrived.headers:
        assert name != b"host" or value.lower() in (_HOST.encode(), f"{_HOST}:443".encode())
        assert name not in _VISIBLE or _VALUE not in value
        assert name == b"x-key" or _OTHER not in value


def _check_answer(headers: Headers, hidden: list[bytes], piece_bytes: int) -> None:
    """Let the host return all headers, in pieces of any size."""
    text = b"".join(b"%b: %b\r\n" % pair for pair in headers)
    redaction = Redaction(hidden)
    pieces = [
        redaction.feed(text[at : at + piece_bytes]) for at in range(0, len(text), piece_bytes)
    ]
    found = b"".join([*pieces, redaction.flush()])
    assert len(found) == len(text)
    assert _VALUE not in found
    assert _OTHER not in found
    for name, value in headers:
        if name.lower() == b"authorization" and value.startswith(b"Basic "):
            with contextlib.suppress(ValueError):
                is_secret = _VALUE in base64.b64decode(value[6:], validate=True)
                assert not is_secret or value[6:] not in found
