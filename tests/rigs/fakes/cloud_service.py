"""A simulated HTTP service of a cloud, on 127.0.0.1."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock, Thread
from typing import Any, NamedTuple, Self
from urllib.parse import parse_qsl, urlsplit


class Request(NamedTuple):
    """A request to a service."""

    method: str
    path: str
    parameters: dict[str, str]
    headers: Mapping[str, str]
    content: Any


class Answer(NamedTuple):
    """An answer of a service."""

    status: int
    content: Any = None
    headers: Mapping[str, str] = {}


class Service:
    """Answers requests, one at a time."""

    #: The address of the service.
    address = ""

    def answer(self, request: Request) -> Answer:
        """Answer a request."""
        raise NotImplementedError

    @contextmanager
    def run(self) -> Iterator[Self]:
        """Run the service."""
        service = self
        lock = Lock()

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def handle_request(self) -> None:
                url = urlsplit(self.path)
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                request = Request(
                    self.command,
                    url.path,
                    dict(parse_qsl(url.query)),
                    self.headers,
                    json.loads(body) if body.startswith(b"{") else body,
                )
                with lock:
                    answer = service.answer(request)
                content = answer.content
                text = content if isinstance(content, str) else json.dumps(content)
                data = b"" if content is None else text.encode()
                self.send_response(answer.status)
                for key, value in answer.headers.items():
                    self.send_header(key, value)
                self.send_header("Content-Length", str(len(data)))
                self.end_headers()
                self.wfile.write(data)

            do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = handle_request  # noqa: N815

            def log_message(self, *_: Any) -> None:
                pass

        with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
            server.daemon_threads = True
            self.address = f"http://127.0.0.1:{server.server_port}"
            thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
            thread.start()
            yield self
            server.shutdown()
            thread.join()
