"""HTTP server for Prometheus metrics and for liveness and readiness probes."""

import http.server
import logging
import resource
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from pathlib import Path

from prometheus_client import CollectorRegistry, Gauge, disable_created_metrics
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.exposition import choose_encoder

from prism_contract.addresses import Address
from prism_contract.rpc import tls
from prism_daemon_base.limit_use import LimitUse
from prism_daemon_base.listening import check_port_free

logger = logging.getLogger(__name__)

#: Without this, each counter and histogram has an additional `_created` series.
disable_created_metrics()  # type: ignore[no-untyped-call]

#: Returns whether the process is ready, and an explanation.
Readiness = Callable[[], tuple[bool, str]]


class LimitGauges:
    """Exports a pair of gauges for each limit that `uses` returns."""

    def __init__(self, uses: Callable[[], Iterable[LimitUse]]) -> None:
        self._uses = uses

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the two gauges."""
        labels = "limit", "project"
        used = GaugeMetricFamily("prism_limit_used", "Use of a limit.", labels=labels)
        maximum = GaugeMetricFamily("prism_limit_max", "Value of a limit.", labels=labels)
        for each in self._uses():
            used.add_metric((each.limit, each.project), each.used)
            maximum.add_metric((each.limit, each.project), max(1, each.maximum))
        yield from (used, maximum)


def open_files(share: float = 1.0) -> LimitUse:
    """Return the open files of this process, against a share of its limit.

    Call it on the event loop: another thread would wait for the GIL after each entry of the list.
    """
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    directory = Path("/dev/fd")
    try:
        # Since Linux 6.2, the size is the number of entries.
        count = directory.stat().st_size or sum(1 for _ in directory.iterdir())
    except OSError:  # no descriptor is left for the list
        count = files_max
    return LimitUse("open_files", count, int(share * files_max))


class _Server(http.server.ThreadingHTTPServer):
    daemon_threads = True

    def __init__(self, address: Address, registry: CollectorRegistry, ready: Readiness) -> None:
        self.address_family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
        self.registry = registry
        self.ready = ready
        super().__init__((address.host, address.port), _Handler)

    def server_bind(self) -> None:
        """Bind the port. HTTPServer would also look up the host name, which can take seconds."""
        socketserver.TCPServer.server_bind(self)

    def handle_error(self, request: object, client_address: object) -> None:
        """Log failed requests at debug level. The default prints them to standard error."""
        logger.debug("HTTP request of %s failed", client_address, exc_info=True)


class _Handler(http.server.BaseHTTPRequestHandler):
    server: _Server
    #: Timeout in seconds, so that a client that stalls does not occupy its thread forever.
    timeout = 10

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if path == "/metrics":
            encode, content_type = choose_encoder(self.headers.get("Accept", ""))
            self._reply(HTTPStatus.OK, encode(self.server.registry), content_type)
        elif path == "/healthz":
            self._reply(HTTPStatus.OK, b"ok\n")
        elif path == "/readyz":
            ready, text = self.server.ready()
            status = HTTPStatus.OK if ready else HTTPStatus.SERVICE_UNAVAILABLE
            self._reply(status, f"{text}\n".encode())
        else:
            self._reply(HTTPStatus.NOT_FOUND, b"not found; use /metrics, /healthz or /readyz\n")

    do_HEAD = do_GET  # noqa: N815

    def _reply(
        self, status: HTTPStatus, body: bytes, content_type: str = "text/plain; charset=utf-8"
    ) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Do not log successful requests."""


class MetricsServer:
    """Serves /metrics, /healthz and /readyz over HTTP.

    The server has its own thread, so that it and the event loop do not delay each other.

    Args:
        address: Address to listen on; with port 0 the system chooses the port.
        flag: The flag that gave the address, for error messages.
        registry: The metrics to serve.
        ready: Called by each request to /readyz, in the thread of the server.

    Raises:
        StartupError: The address cannot be bound.
    """

    def __init__(
        self, address: Address, flag: str, registry: CollectorRegistry, ready: Readiness
    ) -> None:
        check_port_free(address, flag)
        if tls.is_enabled():
            Gauge(
                "prism_tls_certificate_expiry_seconds",
                "Time until the TLS certificate of this process expires.",
                registry=registry,
            ).set_function(lambda: (tls.expire_time_s() or 0.0) - time.time())
        self._server = _Server(address, registry, ready)
        self.address = Address(address.host, self._server.server_address[1])
        self._thread = threading.Thread(
            target=self._server.serve_forever, args=(0.1,), name="metrics", daemon=True
        )

    def start(self) -> None:
        """Start to serve requests."""
        self._thread.start()

    def stop(self) -> None:
        """Stop serving and close the port. Also works if `start` was not called."""
        if self._thread.is_alive():
            self._server.shutdown()
            self._thread.join()
        self._server.server_close()
