"""`prismctl console` gives a link only to a gateway that answers."""

import http.server
import threading
from collections.abc import Iterator

import pytest

from tests.cli.conftest import Run


class Server(http.server.ThreadingHTTPServer):
    """Answers each request with the same status and body."""

    status, body = 200, b'{"signedIn":false,"tokensRequired":true}'

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"


class Handler(http.server.BaseHTTPRequestHandler):
    server: Server

    def do_GET(self) -> None:
        self.send_response(self.server.status)
        self.send_header("Content-Length", str(len(self.server.body)))
        self.end_headers()
        self.wfile.write(self.server.body)

    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.fixture
def server() -> Iterator[Server]:
    with Server(("127.0.0.1", 0), Handler) as made:
        thread = threading.Thread(target=made.serve_forever, args=(0.01,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()


def test_link_has_the_token(inline: Run, server: Server) -> None:
    result = inline("console", env={"PRISM_GATEWAY": server.url, "PRISM_TOKEN": "prism_x"})
    assert result.stdout.decode() == f"{server.url}/#token=prism_x\n"


def test_link_has_the_project(inline: Run, server: Server) -> None:
    env = {"PRISM_GATEWAY": server.url, "PRISM_PROJECT": "evals"}
    assert inline("console", env=env).stdout.decode() == f"{server.url}/#/?project=evals\n"
    result = inline("console", "--project", "a", env=env | {"PRISM_TOKEN": "prism_x"})
    assert result.stdout.decode() == f"{server.url}/#token=prism_x&project=a\n"


def test_gateway_without_a_cluster_gets_a_link_too(inline: Run, server: Server) -> None:
    server.status = 503
    server.body = b'{"error":{"details":[{"@type":"type.googleapis.com/google.rpc.ErrorInfo"}]}}'
    assert inline("console", env={"PRISM_GATEWAY": server.url}).returncode == 0


def test_another_program_gets_no_link(inline: Run, server: Server) -> None:
    server.body = b"<h1>It works!</h1>"
    result = inline("console", env={"PRISM_GATEWAY": server.url, "PRISM_TOKEN": "prism_x"})
    assert (result.returncode, result.stdout) == (1, b"")
    assert b"is not a gateway of Prism: start one with `prism-gateway`" in result.stderr


def test_without_a_gateway_the_error_says_what_to_do(inline: Run) -> None:
    url = "http://127.0.0.1:9"  # the discard port, on which nothing listens
    result = inline("console", env={"PRISM_GATEWAY": url})
    assert (result.returncode, result.stdout) == (1, b"")
    message = result.stderr.decode()
    assert f"no gateway answers at {url}/" in message
    assert "PRISM_GATEWAY" in message
