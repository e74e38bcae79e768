"""A mirror for tests of downloads: DNS, HTTP and HTTPS in a network namespace.

    python -m tests.rigs.fakes.download_mirror DIRECTORY

It serves the files in DIRECTORY/files and the repositories in DIRECTORY/git, and appends each
request to DIRECTORY/requests. Below /made it makes an answer as the query says:

    h=NAME:VALUE   a header; default: one that allows caching     status=N   the status
    size=N         N bytes that depend on the path                echo=1     the request, as JSON
    text=HEX       these bytes at the end                         chunked=1  no length in advance
    hold=1         the first request gets half, and then nothing  cut=1      it is closed after half
    delay=SECONDS  before the answer                              late=1     a body also for HEAD

Without `size` and `echo`, the body is the number of requests for this path so far.
"""

import collections
import contextlib
import gzip
import http.server
import json
import os
import random
import socket
import ssl
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import dns.message
import dns.rrset

DNS_ADDRESS = "9.9.9.9"
_ADDRESSES = {"internal.example.org.": "10.9.0.1", "six.example.org.": "2606:4700:4700::1111"}
_COUNTS = collections.Counter[str]()
_LOCK = threading.Lock()


def content(path: str, size: int) -> bytes:
    """Return the body for a path with `size`."""
    return random.Random(path).randbytes(size)


class Handler(http.server.SimpleHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments, directory="files")

    def log_message(self, *_: Any) -> None:
        pass

    def end_headers(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            self.send_header("Cache-Control", Path("cache-control").read_text())
        super().end_headers()

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        with _LOCK, open("requests", "a", encoding="utf-8") as log:
            _COUNTS[url.path] += 1
            count = _COUNTS[url.path]
            print(json.dumps([self.command, url.path, dict(self.headers)]), file=log)
        with contextlib.suppress(FileNotFoundError):
            time.sleep(float(Path("delay").read_text()))  # a far mirror
        if url.path.startswith("/made/"):
            self._make(url.path, parse_qs(url.query), count)
        elif ".git/" in url.path:
            self._git(url.path, url.query)
        elif self.command == "HEAD":
            super().do_HEAD()
        elif self.command == "POST":
            self.rfile.read(int(self.headers["Content-Length"]))
            self._send(200, [("Content-Type", "application/json")], b"{}")
        else:
            super().do_GET()

    do_POST = do_HEAD = do_GET  # noqa: N815

    def _send(self, status: int, headers: list[Any], body: bytes, sent: int | None = None) -> None:
        self.send_response(status)
        for name, value in headers:
            self.send_header(name, value.strip())
        if ("Transfer-Encoding", "chunked") in headers:
            body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
        else:
            self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body[:sent])

    def _make(self, path: str, query: dict[str, list[str]], count: int) -> None:
        one = {name: values[0] for name, values in query.items()}
        time.sleep(float(one.get("delay", 0)))  # a slow host
        headers: list[Any] = [
            it.split(":", 1) for it in query.get("h", ["Cache-Control:max-age=600"])
        ]
        if ["ETag", self.headers["If-None-Match"]] in headers:
            self._send(304, headers, b"")
            return
        body = content(path, int(one["size"])) if "size" in one else b"%d" % count
        if "echo" in one:
            body = json.dumps(
                {name.lower(): value for name, value in self.headers.items()}
            ).encode()
        body += bytes.fromhex(one.get("text", ""))
        if "chunked" in one:
            headers += [("Transfer-Encoding", "chunked")]
        self.close_connection = "cut" in one or ("hold" in one and count == 1)
        sent = len(body) // 2 if self.close_connection else None
        self._send(int(one.get("status", 200)), headers, body, sent)
        if "late" in one and self.rfile.read(1):  # when the next request has come
            self.wfile.write(body)
            self.close_connection = True
        if "hold" in one and count == 1:
            self.rfile.read(1)

    def _git(self, path: str, query: str) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        variables = {
            "GIT_PROJECT_ROOT": os.path.abspath("git"),
            "GIT_HTTP_EXPORT_ALL": "1",
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "REQUEST_METHOD": self.command,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
        }
        body = gzip.decompress(body) if self.headers["Content-Encoding"] else body
        done = subprocess.run(
            ["git", "http-backend"], input=body, env=os.environ | variables, capture_output=True
        )
        head, _, answer = done.stdout.partition(b"\r\n\r\n")
        self._send(200, [line.split(":", 1) for line in head.decode().splitlines()], answer)


class _Server(http.server.ThreadingHTTPServer):
    address_family = socket.AF_INET6
    request_queue_size = 256

    def handle_error(self, *_: Any) -> None:
        pass


def _answer_queries(port: socket.socket) -> None:
    while True:
        data, peer = port.recvfrom(4096)
        answer = dns.message.make_response(dns.message.from_wire(data))
        name = answer.question[0].name
        kind = answer.question[0].rdtype
        address = _ADDRESSES.get(name.to_text(), "1.0.0.1")
        if (":" in address) == (kind == 28):
            answer.answer.append(dns.rrset.from_text(name, 300, "IN", kind, address))
        port.sendto(answer.to_wire(), peer)


def main(handler: type[Handler] = Handler) -> None:
    os.chdir(sys.argv[1])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("server.pem")
    for port in (80, 443, 8080):
        server = _Server(("::", port), handler)
        if port == 443:
            server.socket = context.wrap_socket(
                server.socket, server_side=True, do_handshake_on_connect=False
            )
        threading.Thread(target=server.serve_forever, daemon=True).start()
    queries = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    queries.bind((DNS_ADDRESS, 53))
    Path("requests").touch()
    _answer_queries(queries)


if __name__ == "__main__":
    main()
