"""HTTP server for Prometheus metrics and for liveness and readiness probes."""

import asyncio
import logging
import re
import resource
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final, NamedTuple

from prometheus_client import CollectorRegistry, Gauge, disable_created_metrics
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.exposition import choose_encoder

from prism_contract.addresses import Address
from prism_contract.rpc import tls
from prism_contract.threads import start_in_thread
from prism_daemon_base.limit_use import LimitUse
from prism_daemon_base.listening import anonymous_connections_max, listen
from prism_daemon_base.log_writer import lost_lines
from prism_daemon_base.sockets import accept_connection

logger = logging.getLogger(__name__)

#: Without this, each counter and histogram has an additional `_created` series.
disable_created_metrics()  # type: ignore[no-untyped-call]

#: Open connections. A new one evicts another, so that slow clients cannot lock probes out.
CONNECTIONS_MAX: Final = 32
#: Connections that can wait in the kernel, where they need no descriptor.
_BACKLOG: Final = 1024
#: The time that a client has for its request, and again for reading the response.
_TIMEOUT_S: Final = 10
#: A request of Prometheus has about 400 bytes. Browsers add their cookies.
_REQUEST_BYTES_MAX: Final = 16 * 1024
#: Delay after a failed `accept`, for example when the process has no free descriptor.
_RETRY_S: Final = 0.1
_REQUEST_LINE: Final = re.compile(r"(?:GET|HEAD) ([^?\s]+)")
_ACCEPT: Final = re.compile(r"\naccept: *([^\r\n]*)", re.IGNORECASE)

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


class LostLines:
    """Exports how many lines the logs of this process have lost."""

    def collect(self) -> Iterator[CounterMetricFamily]:
        """Yield a counter for each log."""
        for name, log in (("prism_log_lost_total", "log"), ("prism_audit_lost_total", "audit log")):
            text = f"Lines that could not be written to the {log}."
            yield CounterMetricFamily(name, text, value=lost_lines[log])


@dataclass(slots=True)
class _Client:
    connection: socket.socket
    host: str
    has_asked: bool = False


class _Response(NamedTuple):
    status: HTTPStatus
    body: bytes
    content_type: str = "text/plain; charset=utf-8"


class MetricsServer:
    """Serves /metrics, /healthz and /readyz over HTTP, with one request for each connection.

    One thread serves all connections, so probes get an answer while the daemon's loop is blocked.
    A second thread collects the metrics, so a scrape does not delay a probe.

    Args:
        address: Address to listen on; with port 0 the system chooses the port.
        flag: The flag that gave the address, for error messages.
        registry: The metrics to serve.
        ready: Called by each request to /readyz, in the thread of the server.
        problem: Returns why both probes must fail, or None. Called in the same thread.

    Raises:
        StartupError: The address cannot be bound.
    """

    def __init__(
        self,
        address: Address,
        flag: str,
        registry: CollectorRegistry,
        ready: Readiness,
        problem: Callable[[], str | None],
    ) -> None:
        self._listeners = listen(address, flag)
        self.address = Address(address.host, self._listeners[0].getsockname()[1])
        registry.register(LostLines())
        if tls.is_enabled():
            Gauge(
                "prism_tls_certificate_expiry_seconds",
                "Time until the TLS certificate of this process expires.",
                registry=registry,
            ).set_function(lambda: (tls.expire_time_s() or 0.0) - time.time())
        self._registry = registry
        self._ready = ready
        self._problem = problem
        #: The oldest first.
        self._clients: dict[asyncio.Task[None], _Client] = {}
        self._collector = ThreadPoolExecutor(1, "scrapes")
        #: When the last collection began, and its result.
        self._collected = (0.0, _Response(HTTPStatus.OK, b""))
        self._stopped = Future[None]()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._run()), name="metrics", daemon=True
        )

    def start(self) -> None:
        """Start to serve requests."""
        self._thread.start()

    def stop(self) -> None:
        """Stop serving and close the port. Also works if `start` was not called."""
        if self._thread.is_alive():
            self._stopped.set_result(None)
            self._thread.join()
        self._collector.shutdown(wait=False)
        for each in self._listeners:
            each.close()

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            accepting = [tasks.create_task(self._accept(it, tasks)) for it in self._listeners]
            await asyncio.wrap_future(self._stopped)
            for task in (*accepting, *self._clients):
                task.cancel()

    async def _accept(self, listener: socket.socket, tasks: asyncio.TaskGroup) -> None:
        listener.setblocking(False)
        # The kernel keeps a connection until it has data, so a probe arrives with its request.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, _TIMEOUT_S)
        listener.listen(_BACKLOG)
        while True:
            try:
                connection, (host, *_) = await accept_connection(listener)
            except OSError:
                await asyncio.sleep(_RETRY_S)
                continue
            if len(self._clients) >= anonymous_connections_max(CONNECTIONS_MAX):
                self._evict()
            client = _Client(connection, host)
            task = tasks.create_task(self._serve(client))
            self._clients[task] = client
            task.add_done_callback(partial(self._close, client))

    def _evict(self) -> None:
        """End the oldest connection of the host that has most, if possible one without request."""
        clients = self._clients
        counts = Counter(it.host for it in clients.values())
        task = min(clients, key=lambda it: (-counts[clients[it].host], clients[it].has_asked))
        del clients[task]
        task.cancel()

    def _close(self, client: _Client, task: asyncio.Task[None]) -> None:
        self._clients.pop(task, None)
        client.connection.close()

    async def _serve(self, client: _Client) -> None:
        loop = asyncio.get_running_loop()
        try:
            request = b""
            async with asyncio.timeout(_TIMEOUT_S):
                while b"\n\r\n" not in request and b"\n\n" not in request:
                    data = await loop.sock_recv(client.connection, _REQUEST_BYTES_MAX)
                    request += data
                    if not data or len(request) > _REQUEST_BYTES_MAX:
                        return
            client.has_asked = True
            status, body, content_type = await self._answer(request.decode("latin-1"))
            head = (
                f"HTTP/1.0 {status.value} {status.phrase}\r\nContent-Type: {content_type}\r\n"
                f"Content-Length: {len(body)}\r\n\r\n"
            ).encode()
            async with asyncio.timeout(_TIMEOUT_S):
                is_head = request.startswith(b"HEAD")
                await loop.sock_sendall(client.connection, head if is_head else head + body)
        except Exception:  # no request may end the server
            logger.debug("HTTP request of %s failed", client.host, exc_info=True)

    async def _answer(self, request: str) -> _Response:
        if not (line := _REQUEST_LINE.match(request)):
            return _Response(HTTPStatus.NOT_IMPLEMENTED, b"use GET or HEAD\n")
        path = line[1]
        if path == "/metrics":
            accept = _ACCEPT.search(request)
            return await start_in_thread(
                self._collect, accept[1] if accept else "", time.monotonic(), pool=self._collector
            )
        if path not in ("/healthz", "/readyz"):
            text = "not found; use /metrics, /healthz or /readyz"
            status = HTTPStatus.NOT_FOUND
        elif problem := self._problem():
            text = problem
            status = HTTPStatus.SERVICE_UNAVAILABLE
        else:
            is_good, text = self._ready() if path == "/readyz" else (True, "ok")
            status = HTTPStatus.OK if is_good else HTTPStatus.SERVICE_UNAVAILABLE
        return _Response(status, f"{text}\n".encode())

    def _collect(self, accept: str, asked_s: float) -> _Response:
        """Return the metrics. Requests that have waited together share one collection."""
        encode, content_type = choose_encoder(accept)
        began_s, response = self._collected
        if began_s <= asked_s or response.content_type != content_type:
            began_s = time.monotonic()
            try:
                response = _Response(HTTPStatus.OK, encode(self._registry), content_type)
            except Exception:
                logger.exception("cannot collect the metrics")
                return _Response(HTTPStatus.INTERNAL_SERVER_ERROR, b"see the log of the daemon\n")
            self._collected = (began_s, response)
        return response
