"""The object store of the benchmarks: an S3 server behind a proxy that adds a cloud's latency."""

import contextlib
import os
import re
import shutil
import socket
import socketserver
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock
from urllib.parse import urlsplit

import boto3
from botocore.exceptions import BotoCoreError, ClientError

from tests.rigs.fakes.object_store import CREDENTIALS, run_object_store
from tests.rigs.ports import free_port
from tests.rigs.waiting import wait_for

#: Added to each request. S3 needs about this time for its first byte.
LATENCY_S: Final = 0.04
#: Clients of S3 wait for an answer before their next request, so a request begins a read.
_REQUEST: Final = re.compile(rb"(GET|HEAD|PUT|POST|DELETE) /\S* HTTP/1")
#: Large reads keep the CPU time of the proxy low.
_BUFFER_BYTES: Final = 1 << 20


class Proxy(socketserver.ThreadingTCPServer):
    """Delays and counts the requests to an HTTP server on the loopback interface."""

    daemon_threads = True
    request_queue_size = socket.SOMAXCONN

    def __init__(self, url: str) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._upstream = urlsplit(url)
        #: For --object-store.
        self.url = f"http://127.0.0.1:{self.server_address[1]}{self._upstream.path}"
        self._counts = Counter[str]()
        self._lock = threading.Lock()

    def counts(self) -> Counter[str]:
        """Return the totals of `requests`, each method, `uploaded_bytes` and `downloaded_bytes`."""
        with self._lock:
            return self._counts.copy()

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serve one connection."""
        with socket.create_connection(("127.0.0.1", self._upstream.port)) as server:
            arguments = (server, request, self._on_download)
            answers = threading.Thread(target=_copy, args=arguments, daemon=True)
            answers.start()
            _copy(request, server, self._on_upload)
            answers.join()

    def _on_upload(self, data: memoryview) -> None:
        if found := _REQUEST.match(data):
            with self._lock:
                self._counts.update(("requests", found[1].decode()))
            time.sleep(LATENCY_S)
        with self._lock:
            self._counts["uploaded_bytes"] += len(data)

    def _on_download(self, data: memoryview) -> None:
        with self._lock:
            self._counts["downloaded_bytes"] += len(data)


def _copy(
    source: socket.socket, target: socket.socket, on_data: Callable[[memoryview], None]
) -> None:
    buffer = memoryview(bytearray(_BUFFER_BYTES))
    with contextlib.suppress(OSError):  # a node was killed
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while size := source.recv_into(buffer):
            on_data(buffer[:size])
            target.sendall(buffer[:size])
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def run_proxy(url: str) -> Iterator[Proxy]:
    """Serve a URL with more latency until the block ends."""
    with Proxy(url) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.1,)).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()


class Store(NamedTuple):
    """A bucket, and the process of its server."""

    proxy: Proxy
    pid: int


def server_name() -> str:
    """Return the server that `run_store` uses. Moto is slow, and only shows that a run works."""
    return "SeaweedFS" if shutil.which("weed") else "moto"


@contextlib.contextmanager
def run_store(directory: Path) -> Iterator[Store]:
    """Serve a new bucket from a new directory. Agents that start meanwhile may use it."""
    if server_name() == "moto":
        with run_object_store() as moto, run_proxy(moto.url) as proxy:
            yield Store(proxy, os.getpid())
        return
    # The server, boto3 and the agents all take the credentials from the environment.
    with mock.patch.dict(os.environ, CREDENTIALS), _seaweed(directory) as store:
        yield store


@contextlib.contextmanager
def _seaweed(directory: Path) -> Iterator[Store]:
    """Run SeaweedFS with one bucket on the loopback interface."""
    servers = ("master", "volume", "filer", "s3")
    ports = {f"{each}.port{kind}": free_port() for each in servers for kind in ("", ".grpc")}
    endpoint = f"http://127.0.0.1:{ports['s3.port']}"
    command = [
        "weed",
        "server",
        "-s3",
        f"-dir={directory}",
        "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1",
        "-master.volumeSizeLimitMB=256",
        "-volume.max=128",
        "-master.telemetry=false",
        "-master.peers=none",  # starts without an election
        "-s3.port.iceberg=0",
        "-s3.localSocket=s3.sock",
        "-filer.localSocket=filer.sock",
        *(f"-{flag}={port}" for flag, port in ports.items()),
    ]

    def has_bucket() -> bool:
        assert process.poll() is None, f"weed has ended: {log.read_text()[-1000:]}"
        with contextlib.suppress(OSError, BotoCoreError, ClientError):
            socket.create_connection(("127.0.0.1", ports["s3.port"])).close()  # boto3 backs off
            boto3.client("s3", "us-east-1", endpoint_url=endpoint).create_bucket(Bucket="bench")
            return True
        return False

    directory.mkdir()
    log = directory / "log"
    with log.open("wb") as output:
        process = subprocess.Popen(command, cwd=directory, stdout=output, stderr=output)
    try:
        wait_for("SeaweedFS", has_bucket)
        with run_proxy(f"{endpoint}/bench/prism") as proxy:
            yield Store(proxy, process.pid)
    finally:
        process.kill()
        process.wait()
        for port in ports.values():  # no flag moves these sockets
            for path in Path("/tmp").glob(f"seaweedfs-*-grpc-{port}.sock"):
                path.unlink()
