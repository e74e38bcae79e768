"""Starts the worker processes of a server, gives them connections, and replaces those that end."""

import asyncio
import contextlib
import logging
import os
import socket
import subprocess
import sys
import time
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge

from prism_contract.backoff import Backoff
from prism_contract.limits import MIB
from prism_contract.rpc import tls
from prism_daemon_base.grpc_server.relay import frames
from prism_daemon_base.grpc_server.relay.link import LIST_BYTES_MAX, PING_INTERVAL_S, Link
from prism_daemon_base.grpc_server.server import RpcServer

logger = logging.getLogger(__name__)

#: With -P, Python does not import modules from the working directory.
_PROGRAM: Final = (sys.executable, "-P", "-m", "prism_daemon_base.grpc_server.relay.worker")
#: A worker that was silent for so many intervals gets no new connections.
_LATE_INTERVALS: Final = 3
#: After so many, it is killed, so that its clients connect again.
_HUNG_INTERVALS: Final = 10
#: The same for a worker that is starting. It reads its code from the disk.
_START_INTERVALS: Final = 120
#: Pause before a worker is replaced. It doubles while workers end at once.
_PAUSE_MIN_S: Final = 0.1
#: The longest pause. A worker that lives longer than this resets the backoff.
_PAUSE_MAX_S: Final = 10.0
#: How long a worker may take for each of the two steps of a shutdown.
_STOP_TIMEOUT_S: Final = 2.5
#: With more data that a worker has not read, the main process takes no further calls from it.
_BUFFER_BYTES_MAX: Final = 32 * MIB
#: Time between two checks whether a killed worker has ended.
_POLL_S: Final = 0.01


class Workers:
    """The workers of a server. Whenever none is ready, the server keeps new connections itself.

    Args:
        server: It accepts all connections, so its port closes the moment that it ends.
        count: The number of workers.
        registry: Gets the metrics of the workers.
    """

    def __init__(self, server: RpcServer, count: int, registry: CollectorRegistry) -> None:
        self._server = server
        self._count = count
        self._workers: list[_Worker] = []
        self._turn = 0
        self._is_stopping = False
        self._certificate = tls.current_certificate()
        self._version = 1
        Gauge(
            "prism_api_workers", "Worker processes that take connections.", registry=registry
        ).set_function(lambda: len(self._ready()))
        self._losses = Counter(
            "prism_api_workers_lost_total",
            "Worker processes that have ended, or were killed because they hung.",
            registry=registry,
        )
        server.hand_over = self._hand_over

    async def run(self) -> None:
        """Keep the workers running until cancelled. Then kill those that are left."""
        async with asyncio.TaskGroup() as tasks:
            for _ in range(self._count):
                tasks.create_task(self._keep_running())

    async def stop_server(self, grace_s: float) -> None:
        """Stop the server, with the same care for the clients of workers as for its own."""
        self._is_stopping = True
        await self._server.close_ports()
        ready = [it for it in self._workers if it.version and it.silent_intervals < _LATE_INTERVALS]
        for worker in ready:
            worker.send(frames.Drain())
        await _wait_for([it.drained for it in ready])
        await self._server.stop(grace_s)
        for worker in ready:
            worker.close()
        await _wait_for([it.ended for it in ready])

    def _ready(self) -> list["_Worker"]:
        return [
            it
            for it in self._workers
            if it.version == self._version and it.silent_intervals < _LATE_INTERVALS
        ]

    def _hand_over(self, client: socket.socket, peer: str) -> bool:
        """Give a connection to the next worker in turn. Return False if none can take it."""
        self._follow_certificate()
        ready = self._ready()
        for _ in ready:
            self._turn += 1
            with contextlib.suppress(OSError):  # its queue is full, or it has ended
                incoming = ready[self._turn % len(ready)].incoming
                socket.send_fds(incoming, [peer.encode()], [client.fileno()])
                return True
        return False

    def _follow_certificate(self) -> None:
        """Give the workers a new certificate. Until one has it, it gets no connections."""
        if self._workers and (certificate := tls.current_certificate()) is not self._certificate:
            self._certificate = certificate
            self._version += 1
            for worker in self._workers:
                worker.send(self._settings())

    def _settings(self) -> frames.Configure:
        identity = tls.current_identity()
        return frames.Configure(
            self._version,
            self._server.message_bytes_max,
            logging.getLogger().getEffectiveLevel(),
            None if identity is None else identity.files,
            b"" if identity is None else identity.current().regions,
        )

    async def _keep_running(self) -> None:
        backoff = Backoff(_PAUSE_MIN_S, _PAUSE_MAX_S)
        while not self._is_stopping:
            began_s = time.monotonic()
            try:
                why = await self._run_once()
            except OSError as error:
                why = f"cannot be started: {error}"
            if self._is_stopping:
                return
            if time.monotonic() > began_s + _PAUSE_MAX_S:
                backoff.reset()
            pause_s = backoff.next_s()
            self._losses.inc()
            logger.warning("a worker of the API %s; another one starts in %.1f s", why, pause_s)
            await asyncio.sleep(pause_s)

    async def _run_once(self) -> str:
        """Run a worker, and return how it has ended."""
        with contextlib.ExitStack() as own, contextlib.ExitStack() as its:
            link, its_link = socket.socketpair()
            own.enter_context(link)
            its.enter_context(its_link)
            incoming, its_incoming = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            own.enter_context(incoming).setblocking(False)
            its.enter_context(its_incoming)
            process = _start(its_link.fileno(), its_incoming.fileno())
            own.callback(process.kill)
            its.close()
            worker = _Worker(self._server, incoming)
            await asyncio.get_running_loop().connect_accepted_socket(lambda: worker, link.dup())
            link.close()
            self._workers.append(worker)
            try:
                worker.send(self._settings())
                has_hung = not await self._watch(worker)
            finally:
                self._workers.remove(worker)
                worker.abort()
            # In a shutdown, its clients are still reading. Otherwise only its status is missing.
            end_s = time.monotonic() + (0 if has_hung else _STOP_TIMEOUT_S)
            while process.poll() is None:
                if time.monotonic() >= end_s:
                    process.kill()
                await asyncio.sleep(_POLL_S)
            worker.ended.set_result(None)
        if has_hung:
            return "did not answer, and was killed"
        status = process.returncode
        return f"was killed by signal {-status}" if status < 0 else f"ended with status {status}"

    async def _watch(self, worker: "_Worker") -> bool:
        """Return True when the link has ended, or False if the worker hangs."""
        while worker.silent_intervals < (_HUNG_INTERVALS if worker.version else _START_INTERVALS):
            await asyncio.wait((worker.lost,), timeout=PING_INTERVAL_S)
            if worker.lost.done():
                return True
            worker.count_interval()
            worker.send(frames.Ping())
            self._follow_certificate()
        return False


class _Worker(Link):
    """The main process's end of the link to a worker.

    Attributes:
        incoming: Takes the sockets of clients to the worker.
        version: The version of the settings that the worker has; 0 if it is starting or gone.
    """

    def __init__(self, server: RpcServer, incoming: socket.socket) -> None:
        super().__init__(_BUFFER_BYTES_MAX)
        self.incoming = incoming
        self.version = 0
        self.drained: asyncio.Future[None] = self._loop.create_future()
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self._back_end = server.open_back_end(self._respond, self.unsent_bytes)
        self._passed_bytes = 0

    def _respond(self, frame: frames.ToFrontEnd) -> None:
        self.send(frame)
        if type(frame) is frames.Write:
            self.add_size(len(frame.message))

    def count_interval(self) -> None:
        """Count an interval of silence, unless the worker reads data behind which pings wait."""
        unsent = self.unsent_bytes()
        passed = self._written_bytes - unsent
        if unsent > LIST_BYTES_MAX and passed > self._passed_bytes:
            self.silent_intervals = 0
        self._passed_bytes = passed
        self.silent_intervals += 1

    def pause_writing(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    def resume_writing(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def _receive(self, data: bytearray) -> None:
        for frame in frames.decode_from_worker(data):
            if type(frame) is frames.Pong:
                self.version = frame.version
            elif type(frame) is frames.Log:
                logging.getLogger(frame.logger).log(frame.level, "%s", frame.text)
            elif type(frame) is frames.Drained:
                self.drained.set_result(None)
            else:
                self._back_end.receive(frame)  # type: ignore[arg-type]

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self.version = 0
        self._back_end.close()
        if not self.drained.done():
            self.drained.set_result(None)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()


def _start(*descriptors: int) -> subprocess.Popen[bytes]:
    path = os.pathsep.join(filter(None, sys.path))
    return subprocess.Popen(  # noqa: S603
        (*_PROGRAM, *map(str, (os.getpid(), *descriptors))),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        env={**os.environ, "PYTHONPATH": path},
        pass_fds=descriptors,
        process_group=0,  # Ctrl-C must not reach it before it can ignore that
    )


async def _wait_for(futures: list[asyncio.Future[None]]) -> None:
    if futures:
        await asyncio.wait(futures, timeout=_STOP_TIMEOUT_S)
