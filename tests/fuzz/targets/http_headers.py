"""What the gateway does with the headers of clients, and with the answers of programs."""

import contextlib
from typing import Any

import httptools

from prism_contract.errors import PrismError
from prism_gateway.hosts import Headers, find_sandbox_port
from prism_gateway.ports import headers
from prism_gateway.ports.credentials import find_credentials
from prism_gateway.ports.paths import enter_path
from prism_gateway.ports.programs import ProgramConnection

_DOMAIN = "example.org"


def run(data: bytes) -> None:
    request = _Request()
    with contextlib.suppress(httptools.HttpParserError, httptools.HttpParserUpgrade):
        httptools.HttpRequestParser(request).feed_data(data)
    if request.fields:
        _find_port(request.path, request.fields)
    for method in ("GET", "HEAD"):
        _read_answer(data, method)


class _Request:
    """Collects what the parser finds."""

    def __init__(self) -> None:
        self.path = b""
        self.fields: headers.Pairs = []

    def on_url(self, url: bytes) -> None:
        self.path += url

    def on_header(self, name: bytes, value: bytes) -> None:
        self.fields.append((name.lower(), value))


def _find_port(path: bytes, fields: headers.Pairs) -> None:
    scope = {
        "type": "http",
        "method": "GET",
        "raw_path": path,
        "path": "",
        "headers": fields,
        "query_string": path.partition(b"?")[2],
    }
    with contextlib.suppress(PrismError):
        if target := find_sandbox_port(Headers(fields), _DOMAIN):
            find_credentials(scope, target, "")
    with contextlib.suppress(PrismError):
        enter_path(scope)
    for name, value in headers.to_program(fields, "http"):
        assert name not in (b"prism-token", b"connection")
        assert b"\n" not in value


class _Tunnel:
    """A program that sends some data, and ends."""

    def __init__(self, data: bytes) -> None:
        self.parts = [data[:20], data[20:]]

    async def read(self) -> bytes:
        return self.parts.pop(0) if self.parts else b""

    async def write(self, data: bytes) -> None: ...


async def _forward(program: ProgramConnection, method: str) -> None:
    with contextlib.suppress(PrismError):
        await program.send_head(method, b"/", [])
        status, fields = await program.read_head()
        assert 200 <= status < 600
        assert all(b"\n" not in name + value for name, value in headers.to_client(fields))
        while await program.read_body():
            assert method != "HEAD"


def _read_answer(data: bytes, method: str) -> None:
    tunnel: Any = _Tunnel(data)
    with contextlib.suppress(StopIteration):  # it waits for nothing
        _forward(ProgramConnection(tunnel), method).send(None)
