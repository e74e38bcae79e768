"""The only server that tasks can reach. It stands for all mirrors and registries.

Its DNS server answers each name with the mirror's address. HTTP and HTTPS serve one directory for
all hosts, and the stand-ins for all images. Each request is a line of the output: status, bytes and
URL.

Not every kernel has `tc netem`, so the server itself waits one round trip for each DNS query, for
the handshakes of TCP and TLS, and for each request that the client has not sent ahead.
"""

import contextlib
import json
import os
import re
import shutil
import socket
import socketserver
import ssl
import sys
import threading
import time
from email.utils import formatdate
from functools import cache
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

import dns.message
import dns.rdatatype
import dns.rrset

from tests.rigs.fakes.stand_ins import authority, certify, kind_of

#: The first folder of a path, and how long its files may be cached. The values are like those of
#: public mirrors. All other files must be validated at each use.
_CACHING: Final = {
    "dists": "public, max-age=120",
    "pool": "public, max-age=2592000",
    "simple": "public, max-age=600",
    "packages": "public, max-age=365000000, immutable",
}
_MANIFEST: Final = "application/vnd.oci.image.manifest.v1+json"
_LOCK: Final = threading.Lock()


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 1024
    site: Path
    round_trip_s: float
    tls: ssl.SSLContext | None = None

    def finish_request(self, request: socket.socket, client_address: tuple[str, int]) -> None:
        request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        time.sleep(self.round_trip_s * (2 if self.tls else 1))  # the handshakes
        with (
            contextlib.suppress(OSError),
            self.tls.wrap_socket(request, server_side=True) if self.tls else request as stream,
        ):
            _Requests(stream, client_address, self)


class _Requests(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _Server
    _was_sent_ahead = False

    def do_GET(self) -> None:
        if not self._was_sent_ahead:
            time.sleep(self.server.round_trip_s)  # the distance
        if not self.server.tls:  # apt sends its requests without waiting for answers
            self.connection.setblocking(False)
            self._was_sent_ahead = bool(self.rfile.peek(1))
            self.connection.setblocking(True)
        path = unquote(urlsplit(self.path).path)
        if path == "/v2/":
            self._begin(200, 0, {})
            return
        file, headers = self._find_image(path) if path.startswith("/v2/") else self._find(path)
        if ".." in file.parts or not file.is_file():
            self._begin(404, 0, {})
            return
        stat = file.stat()
        headers["ETag"] = f'"{stat.st_mtime_ns:x}-{stat.st_size:x}"'
        headers["Last-Modified"] = formatdate(stat.st_mtime, usegmt=True)
        is_known = self.headers["If-None-Match"] == headers["ETag"]
        if self._begin(304 if is_known else 200, stat.st_size, headers):
            with file.open("rb") as content:
                shutil.copyfileobj(content, self.wfile, 1 << 18)

    do_HEAD = do_GET  # noqa: N815

    def _find(self, path: str) -> tuple[Path, dict[str, str]]:
        path = re.sub(r"^.*?/(?=dists/|pool/)", "", path).lstrip("/")
        headers = {"Cache-Control": _CACHING.get(path.partition("/")[0], "no-cache")}
        if path.endswith("/"):
            return self.server.site / path / "index.html", headers | {"Content-Type": "text/html"}
        return self.server.site / path, headers

    def _find_image(self, path: str) -> tuple[Path, dict[str, str]]:
        digest = path.rpartition("/")[2]
        layout = self.server.site / f"image-{kind_of(path)}"
        if not digest.startswith("sha256:") and layout.exists():
            digest = json.loads((layout / "index.json").read_text())["manifests"][0]["digest"]
        files = self.server.site.glob(f"image-*/blobs/sha256/{digest.partition(':')[2] or '-'}")
        kind = _MANIFEST if "/manifests/" in path else "application/octet-stream"
        return next(files, layout), {"Content-Type": kind, "Docker-Content-Digest": digest}

    def _begin(self, status: int, size: int, headers: dict[str, str]) -> bool:
        """Send the head of an answer, and return whether a body follows."""
        has_body = status == 200 and self.command == "GET"
        line = f"{status} {size if has_body else 0} {self.headers['Host']}{self.path}\n"
        os.write(sys.stdout.fileno(), line.encode())
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(size)}).items():
            self.send_header(name, value)
        self.end_headers()
        return has_body

    def log_message(self, *_: object) -> None:
        """Print nothing."""


@cache
def _tls(host: str, directory: Path) -> ssl.SSLContext:
    signer = authority()
    certify(
        directory / host,
        "-CA",
        signer / "ca.pem",
        "-CAkey",
        signer / "ca-key.pem",
        "-addext",
        f"subjectAltName=DNS:{host}",
        "-addext",
        "basicConstraints=CA:FALSE",
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / f"{host}.pem", directory / f"{host}-key.pem")
    return context


def _answer_names(server: socket.socket, address: str, round_trip_s: float) -> None:
    while True:
        data, client = server.recvfrom(4096)
        with contextlib.suppress(dns.exception.DNSException, ValueError):
            query = dns.message.from_wire(data)
            [question] = query.question
            reply = dns.message.make_response(query, recursion_available=True)
            if len(question.name) <= 2:  # a name without a dot, such as that of a service
                reply.set_rcode(dns.rcode.NXDOMAIN)
            elif question.rdtype == dns.rdatatype.A:
                reply.answer.append(dns.rrset.from_text(question.name, 60, "IN", "A", address))
            threading.Timer(round_trip_s, server.sendto, (reply.to_wire(), client)).start()


def serve(site: Path, certificates: Path, address: str, round_trip_s: float) -> None:
    """Serve until the standard input ends. The first line of the output says that it is ready."""

    def choose_certificate(stream: ssl.SSLObject, host: str | None, _: object) -> None:
        if host and re.fullmatch(r"[\w.-]+", host):
            with _LOCK:
                stream.context = _tls(host, certificates)

    for port in (80, 443):
        server = _Server((address, port), _Requests)
        server.site = site
        server.round_trip_s = round_trip_s
        if port == 443:
            server.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            server.tls.sni_callback = choose_certificate
        threading.Thread(target=server.serve_forever, daemon=True).start()
    names = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    names.bind((address, 53))
    threading.Thread(target=_answer_names, args=(names, address, round_trip_s), daemon=True).start()
    print("ready", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    serve(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3], float(sys.argv[4]))
