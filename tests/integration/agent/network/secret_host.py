"""A host of the fake internet that gets a secret, and shows what it has received."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from prism_agent.network.proxy.authority import issue, open_authority, read_certificate
from tests.rigs.fakes.internet import API, FakeInternet
from tests.rigs.waiting import wait_for

VALUE = "sk-not-in-the-sandbox"
#: What programs see if the server returns the header with the secret.
HIDDEN = f"Bearer {'*' * len(VALUE)}"
HOST = "api.example.org"
#: An HTTPS server that prints the credentials that it gets, and answers with them. /away leads to
#: another host.
SERVER = """
import http.server, ssl, sys
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        text = self.headers.get("Authorization", "nothing")
        print(self.path, text, flush=True)
        self.send_response(302 if self.path == "/away" else 200)
        self.send_header("Location", "https://good.example.org/stolen")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())
    def log_message(self, *_):
        pass
server = http.server.ThreadingHTTPServer((sys.argv[1], 443), Handler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[2])
server.socket = context.wrap_socket(server.socket, server_side=True)
print("up", flush=True)
server.serve_forever()
"""


@pytest.fixture(autouse=True)
def certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return key and certificate of the server, which the agent will trust."""
    (tmp_path / "world").mkdir()
    authority = open_authority(tmp_path / "world", [HOST])
    (tmp_path / "world/server.pem").write_bytes(issue(authority, [HOST]))
    (tmp_path / "world/ca.pem").write_bytes(read_certificate(tmp_path / "world"))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "world/ca.pem"))
    return tmp_path / "world/server.pem"


@pytest.fixture
def log(internet: FakeInternet, certificate: Path, tmp_path: Path) -> Iterator[Path]:
    """Return the file with what the server has received."""
    path = tmp_path / "server.log"
    command = ["ip", "netns", "exec", internet.internet_netns, sys.executable, "-c", SERVER]
    with path.open("w") as output:
        process = subprocess.Popen([*command, API, str(certificate)], stdout=output, stderr=output)
    try:
        wait_for("the server", lambda: "up" in lines(path))
        yield path
    finally:
        process.kill()
        process.wait()


def lines(log: Path) -> list[str]:
    return log.read_text().splitlines()
