"""WebSockets whose request cannot reach the program."""

import asyncio
import re
from types import SimpleNamespace
from typing import Any

import pytest
from wsproto.utilities import generate_accept_token

from prism_gateway.answers import RefusedError
from prism_gateway.ports.websocket import forward_websocket
from tests.unit.gateway.ports import hostile_answers


async def do_nothing(*_: Any) -> None:
    """Replace the client and the program, which get nothing."""


@pytest.mark.parametrize(
    ("host", "path"), [(b"a..b", b"/"), (b"x" * 64, b"/"), (b"a", b"/\xc3\xa9"), (b"a", b"/\xff")]
)
async def test_an_invalid_request_for_a_websocket_is_refused(host: bytes, path: bytes) -> None:
    scope = {
        "type": "websocket", "scheme": "ws", "raw_path": path, "query_string": b"",
        "headers": [(b"host", host)],
    }  # fmt: skip
    tunnel: Any = SimpleNamespace(write=do_nothing)
    with pytest.raises(RefusedError, match="not valid") as caught:
        await forward_websocket(tunnel, scope, do_nothing, do_nothing)
    assert caught.value.status == 400


async def test_headers_of_an_accepted_websocket_act_only_on_its_own_host() -> None:
    sent: list[bytes] = []

    async def write(data: bytes) -> None:
        sent.append(data)

    async def read() -> bytes:
        if received:
            await asyncio.Event().wait()
        key = re.search(rb"(?i)sec-websocket-key: (\S+)", sent[0])
        assert key
        return hostile_answers.upgrade(generate_accept_token(key[1]).decode())

    scope = {
        "type": "websocket", "scheme": "ws", "raw_path": b"/", "query_string": b"",
        "headers": [(b"host", b"app")],
    }  # fmt: skip
    messages = iter(({"type": "websocket.connect"}, {"type": "websocket.disconnect"}))
    received: list[tuple[bytes, bytes]] = []

    async def receive() -> Any:
        return next(messages)

    async def take(message: Any) -> None:
        received.extend(message["headers"])

    await forward_websocket(SimpleNamespace(write=write, read=read), scope, receive, take)  # type: ignore[arg-type]
    hostile_answers.check(b"".join(b"%b: %b\r\n" % pair for pair in received))
