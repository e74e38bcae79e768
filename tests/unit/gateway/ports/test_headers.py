"""Headers of a program act only on its own host, and it sees no secrets of the gateway."""

import asyncio
import re
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest
from wsproto.utilities import generate_accept_token

from prism_gateway.ports.headers import to_program
from prism_gateway.ports.paths import answer_preflight, enter_path
from prism_gateway.ports.programs import ProgramConnection
from prism_gateway.ports.requests import forward_request
from prism_gateway.ports.websocket import forward_websocket
from prism_gateway.responses import RefusedError

#: Browsers and proxies apply these to other hosts, or to a whole host that others may share.
WIDE = (
    b"Clear-Site-Data Strict-Transport-Security Alt-Svc NEL Report-To Public-Key-Pins Expect-CT "
    b"X-Accel-Redirect X-Sendfile"
)
LINES = b"".join(b"%b: wide\r\n" % name for name in WIDE.split()) + (
    b"Set-Cookie: a=1; dOmAiN = .example.org; Path=/\r\nService-Worker-Allowed: /\r\n"
)
#: What is left of them.
OWN = [(b"set-cookie", b"a=1; Path=/"), (b"service-worker-allowed", b"/")]


def request(host: bytes = b"app", path: bytes = b"/") -> dict[str, Any]:
    headers = [(b"host", host)]
    return {
        "method": "GET",
        "scheme": "ws",
        "raw_path": path,
        "query_string": b"",
        "headers": headers,
    }


def headers_of(send: AsyncMock) -> list[tuple[bytes, bytes]]:
    return [pair for call in send.call_args_list for pair in call.args[0].get("headers", ())]


async def test_headers_of_a_page_are_removed_also_in_early_hints_and_trailers() -> None:
    answer = b"HTTP/1.1 103 Early Hints\r\n%b\r\nHTTP/1.1 200 OK\r\n%b" % (LINES, LINES)
    answer += b"Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n%b\r\n" % LINES
    tunnel: Any = SimpleNamespace(write=AsyncMock(), read=AsyncMock(side_effect=[answer]))
    send = AsyncMock()
    await forward_request(ProgramConnection(tunnel), request(), asyncio.Event().wait, send)
    assert headers_of(send) == OWN


async def test_headers_of_an_accepted_websocket_are_removed() -> None:
    async def read() -> bytes:
        if send.called:
            return b"\x88\x00"  # a close frame
        [key] = re.findall(rb"(?i)sec-websocket-key: (\S+)", tunnel.write.call_args.args[0])
        head = b"HTTP/1.1 101 Switching\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
        return head + b"Sec-WebSocket-Accept: %b\r\n%b\r\n" % (generate_accept_token(key), LINES)

    tunnel: Any = SimpleNamespace(write=AsyncMock(), read=read)
    receive = AsyncMock(return_value={"type": "websocket.disconnect"})
    send = AsyncMock()
    await forward_websocket(tunnel, request(), receive, send)
    assert headers_of(send) == OWN


@pytest.mark.parametrize(("host", "path"), [(b"a..b", b"/"), (b"a", b"/\xff")])
async def test_an_invalid_request_for_a_websocket_is_refused(host: bytes, path: bytes) -> None:
    with pytest.raises(RefusedError, match="not valid"):
        await forward_websocket(AsyncMock(), request(host, path), AsyncMock(), AsyncMock())


def test_a_program_sees_no_secrets_of_the_gateway() -> None:
    cookie = (b"cookie", b"prism-session=a; own=1; __Host-prism-port=b")
    tokens = [(name, b"secret") for name in (b"x-access-token", b"e2b-traffic-access-token")]
    got = to_program([(b"host", b"app"), cookie, *tokens, (b"x-forwarded-proto", b"https")], "http")
    forwarded = {b"x-forwarded-host": b"app", b"x-forwarded-proto": b"https"}
    assert dict(got) == {b"host": b"app", b"cookie": b"own=1", **forwarded}


@pytest.mark.parametrize(
    ("values", "scheme"),
    [
        ([b"https, http"], b"https"),
        ([b"HTTPS", b"http"], b"https"),
        ([b"wss"], b"https"),
        ([b"http, https"], b"http"),
        ([], b"http"),
    ],
)
def test_the_first_of_several_proxies_knows_the_scheme(values: list[bytes], scheme: bytes) -> None:
    got = to_program([(b"x-forwarded-proto", each) for each in values], "http")
    assert dict(got)[b"x-forwarded-proto"] == scheme


@pytest.mark.parametrize("kind", [b"script", b"style", b"iframe", b"worker", b"empty"])
def test_the_console_loads_nothing_from_a_sandbox(kind: bytes) -> None:
    headers = [(b"sec-fetch-site", b"same-origin"), (b"sec-fetch-dest", kind)]
    with pytest.raises(RefusedError) as refused:
        enter_path({"type": "http", "raw_path": b"/ports/sb-1/80/evil.js", "headers": headers})
    assert refused.value.status == 403


@pytest.mark.parametrize("status", [204, 304])
async def test_a_response_that_cannot_have_a_body_announces_no_length(status: int) -> None:
    tunnel = AsyncMock()
    tunnel.read.side_effect = [b"HTTP/1.1 %d -\r\nContent-Length: 5\r\n\r\n" % status]
    send = AsyncMock()
    await forward_request(ProgramConnection(tunnel), request(), asyncio.Event().wait, send)
    assert headers_of(send) == []


@pytest.mark.parametrize("location", [b"/login", b"/ports/sb-1/80/login"])
async def test_a_redirect_has_the_prefix_once(location: bytes) -> None:
    path = enter_path(request(path=b"/ports/sb-1/80/"))
    assert path is not None
    send = AsyncMock()
    await path.wrap(send)({"type": "http.response.start", "headers": [(b"location", location)]})
    assert (b"location", b"/ports/sb-1/80/login") in headers_of(send)


async def test_a_page_may_send_authorization_to_its_program() -> None:
    headers = [(b"origin", b"null"), (b"access-control-request-method", b"GET")]
    send = AsyncMock()
    await answer_preflight({"type": "http", "method": "OPTIONS", "headers": headers}, send)
    assert b"authorization" in dict(headers_of(send))[b"access-control-allow-headers"]
