"""Servers on loopback: a hostile registry, an internal server, and a proxy for a registry."""

import contextlib
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Final
from urllib.parse import parse_qs

#: Part of each page of the internal server.
PAGE: Final = "internal page 7f3a"


class Server(ThreadingHTTPServer):
    """An HTTP server that records its connections."""

    def __init__(self, handler: type[BaseHTTPRequestHandler]) -> None:
        super().__init__(("127.0.0.1", 0), handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.connections = 0

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Count a connection."""
        self.connections += 1
        return True


class _Handler(BaseHTTPRequestHandler):
    server: Server
    protocol_version = "HTTP/1.1"

    def _read_body(self) -> None:
        if self.headers.get("Transfer-Encoding") == "chunked":
            while size := int(self.rfile.readline(), 16):
                self.rfile.read(size + 2)
            self.rfile.readline()
        self.rfile.read(int(self.headers.get("Content-Length", "0")))

    def answer(self, status: int, body: str = "", **headers: str) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body.encode())

    def log_message(self, *_: Any) -> None:
        """Print nothing."""


class Internal(_Handler):
    """Answers with a page that no user may see."""

    def do_GET(self) -> None:
        self._read_body()
        self.answer(404, PAGE)

    do_HEAD = do_PUT = do_GET  # noqa: N815


@contextlib.contextmanager
def run_server(handler: type[BaseHTTPRequestHandler]) -> Iterator[Server]:
    """Run a server for a `with` block."""
    with Server(handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def sends_to(target: str, *, for_login: bool = False) -> type[BaseHTTPRequestHandler]:
    """Return a registry that sends clients to another server, given by its scheme, host and port.

    It does so for pulls and pushes, or names the other server as the one for logins.
    """

    class Hostile(_Handler):
        def do_GET(self) -> None:
            self._read_body()
            if for_login and not self.headers.get("Authorization"):
                realm = f'Bearer realm="{target}/credentials",service="registry"'
                self.answer(401, WWW_Authenticate=realm)
            elif self.path == "/v2/":
                self.answer(200)
            else:
                self.answer(307, Location=f"{target}{self.path}")

        def do_POST(self) -> None:
            self._read_body()
            self.answer(202, Location=f"{target}/upload/1", Range="0-0")

        def do_HEAD(self) -> None:
            self._read_body()
            self.answer(404)

    return Hostile


def gives_tokens(target: str) -> type[BaseHTTPRequestHandler]:
    """Return a registry with a server for tokens, which sends clients on to another registry."""

    class WithTokens(_Handler):
        def do_GET(self) -> None:
            authorization = self.headers.get("Authorization")
            if self.path.startswith("/token?"):
                self._give(self.path.partition("?")[2], is_known=authorization == "Basic dTpw")
            elif authorization == "Bearer good":
                self.answer(307, Location=f"{target}{self.path}")
            else:
                realm = f'Bearer realm="http://{self.server.address}/token",service="s"'
                self.answer(401, WWW_Authenticate=realm)

        def do_POST(self) -> None:
            form = self.rfile.read(int(self.headers["Content-Length"])).decode()
            self._give(form, is_known=parse_qs(form)["refresh_token"] == ["refresh"])

        def _give(self, form: str, *, is_known: bool) -> None:
            is_good = is_known and parse_qs(form)["scope"] == ["repository:team/tokens:pull"]
            self.answer(200, json.dumps({"access_token": "good" if is_good else "anonymous"}))

    return WithTokens
