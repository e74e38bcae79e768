"""A worker process: it does TLS and HTTP/2 for the connections that its main process gives it.

It has no state of the cluster, and decides nothing about callers. It ends with its main process.
Usage: python -m MODULE PARENT LINK CONNECTIONS, with a process id and two descriptors.
"""

import asyncio
import itertools
import logging
import signal
import socket
import sys
from typing import Final

import uvloop

from prism_contract.errors import StartupError
from prism_contract.limits import MIB
from prism_contract.numerals import parse_integer
from prism_contract.rpc import tls
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base import memory, process
from prism_daemon_base.grpc_server.connection import ClientConnection, Clients
from prism_daemon_base.grpc_server.headers import Request
from prism_daemon_base.grpc_server.listener import Listener
from prism_daemon_base.grpc_server.relay import frames
from prism_daemon_base.grpc_server.relay.link import PING_INTERVAL_S, Link
from prism_daemon_base.listening import server_context

logger = logging.getLogger(__spec__.name)

#: After so many intervals without a sign of the main process, the worker stops reading, and so
#: answers no pings. Otherwise clients could not notice that the daemon hangs.
_SILENT_INTERVALS_MAX: Final = 3
#: With more data that the main process has not read, the worker stops reading from its clients.
_BUFFER_BYTES_MAX: Final = 1 * MIB
#: The buffer for the address of a client.
_PEER_BYTES_MAX: Final = 256
#: Thresholds of the garbage collector, as in the main process.
_GC_THRESHOLDS: Final = (10_000, 5, 1000)


class _Worker(Link):
    """The worker's end of the link, with its connections and calls by their numbers."""

    def __init__(self, incoming: socket.socket) -> None:
        super().__init__(_BUFFER_BYTES_MAX)
        self.numbers = itertools.count(1)
        self.connections: dict[int, _Connection] = {}
        self.calls: dict[int, _Call] = {}
        #: Whether clients must wait, because the main process does not keep up.
        self.is_blocked = False
        self.clients = Clients((), 0)
        self.draining: asyncio.Task[None] | None = None
        self._incoming = incoming
        self._listener: _Listener | None = None
        self._is_full = False
        self._version = 0

    def _receive(self, data: bytearray) -> None:
        for frame in frames.decode_for_worker(data):
            if isinstance(frame, frames.Write | frames.Finish | frames.Start | frames.Hold):
                if call := self.calls.get(frame.call):
                    call.apply(frame)
            elif isinstance(frame, frames.Count | frames.Admit):
                if connection := self.connections.get(frame.connection):
                    connection.apply(frame)
            elif isinstance(frame, frames.Drain):
                self.draining = self._loop.create_task(self._drain())
            else:
                if isinstance(frame, frames.Configure):
                    self._configure(frame)
                self.send(frames.Pong(self._version))
        self._update_blocked()

    def _configure(self, settings: frames.Configure) -> None:
        logging.getLogger().setLevel(settings.log_level)
        self.clients.message_bytes_max = settings.message_bytes_max
        if settings.files is not None:
            try:
                known = tls.current_identity()
                identity = known or tls.set_identity(PeerRole.CONTROL, settings.files)
            except StartupError as error:
                logger.error("a worker cannot start: %s", error.message)
                self.close()
                return
            identity.trust_regions(settings.regions)
            identity.reload()
        self._version = settings.version
        if self._listener is None:
            self._listener = _Listener(self._incoming, self)
            self._listener.start()
            self.clients.check_connections()

    async def _drain(self) -> None:
        if self._listener is not None:
            await self._listener.stop()
        await self.clients.drain()
        self.send(frames.Drained())

    def pause_writing(self) -> None:
        self._is_full = True
        self._update_blocked()

    def resume_writing(self) -> None:
        self._is_full = False
        self._update_blocked()

    async def count_silence(self) -> None:
        while True:
            await asyncio.sleep(PING_INTERVAL_S)
            self.silent_intervals += 1
            self._update_blocked()

    def _update_blocked(self) -> None:
        is_blocked = self._is_full or self.silent_intervals > _SILENT_INTERVALS_MAX
        if is_blocked != self.is_blocked:
            self.is_blocked = is_blocked
            for connection in tuple(self.connections.values()):
                connection.update_reading()


class _Listener(Listener):
    """Gets its connections from the main process, each in a packet with the client's address."""

    def __init__(self, incoming: socket.socket, worker: _Worker) -> None:
        super().__init__(incoming, worker.clients, server_context())
        self._worker = worker

    def _listen(self) -> None:
        pass

    def _next_client(self) -> tuple[socket.socket, str]:
        peer, descriptors, _, _ = socket.recv_fds(self._socket, _PEER_BYTES_MAX, 1)
        if not peer:
            self._loop.remove_reader(self._socket)
        if not descriptors:  # also if this process has too many
            raise ConnectionAbortedError
        return socket.socket(fileno=descriptors[0]), peer.decode()

    def _make_connection(self, peer: str) -> ClientConnection:
        return _Connection(self._worker, peer)


class _Connection(ClientConnection):
    """A connection whose calls the main process serves."""

    def __init__(self, worker: _Worker, peer: str) -> None:
        super().__init__(worker.clients, peer)
        self._worker = worker
        self._number = next(worker.numbers)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._worker.connections[self._number] = self
        self._worker.send(frames.Open(self._number, self.peer, self.local_host, self.certificate))

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        if self._worker.connections.pop(self._number, None):
            self._worker.send(frames.Close(self._number))

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self._worker.is_blocked:  # the connection is new, or has resumed reading by itself
            self.update_reading()

    def update_reading(self) -> None:
        if self._transport is None or self._transport.is_closing():
            return
        if self._worker.is_blocked:
            self._transport.pause_reading()
        elif self._unprocessed:
            self._read_more()
        else:
            self._transport.resume_reading()

    @property
    def _may_read(self) -> bool:
        return not self._worker.is_blocked and super()._may_read

    def _begin(self, stream_id: int, timeout_us: int, data: bytes) -> None:
        self._worker.add_size(len(data))
        super()._begin(stream_id, timeout_us, data)

    def apply(self, frame: frames.Count | frames.Admit) -> None:
        if isinstance(frame, frames.Admit):
            self.admit()
        elif self.count(frame.change) and frame.change > 0:
            self.abort()

    def _start_call(self, stream_id: int, request: Request, deadline_s: float | None) -> "_Call":
        begin = frames.Begin(
            next(self._worker.numbers),
            self._number,
            request.method,
            request.invocation_metadata,
            None if deadline_s is None else deadline_s - self._loop.time(),
            encoding=request.encoding,
            is_held=self.is_anonymous,
        )
        return _Call(self._worker, self, stream_id, begin)


class _Call:
    """Passes the events of a call to the main process, and its responses to the client."""

    __slots__ = ("_begin", "_connection", "_flush", "_number", "_stream_id", "_worker", "deadline")

    def __init__(
        self, worker: _Worker, connection: _Connection, stream_id: int, begin: frames.Begin
    ) -> None:
        self.deadline = 0  # the main process watches it
        self._worker = worker
        self._connection = connection
        self._stream_id = stream_id
        self._number = begin.call
        #: The first frame, as long as a message may be added to it.
        self._begin: frames.Begin | None = begin
        worker.calls[begin.call] = self
        worker.send(begin)
        self._flush = worker.flushes

    def add_message(self, message: bytes | None, is_compressed: bool = False) -> None:
        self._worker.add_size(len(message or b""))
        # A call can be in a group only if its first frame has the whole request.
        begin = self._begin if self._flush == self._worker.flushes else None
        if begin is not None and message is None:
            begin.is_complete = True
        elif begin is not None and begin.message is None and not is_compressed:
            begin.message = message
            return
        else:
            self._send(frames.Received(self._number, message, is_compressed))
        self._begin = None

    def set_sent(self) -> None:
        self._send(frames.Sent(self._number))

    def fail_too_long(self) -> None:
        self._begin = None
        self._send(frames.TooLong(self._number))

    def close(self) -> None:
        self._send(frames.Cancel(self._number))
        self._worker.calls.pop(self._number, None)

    def _send(self, frame: frames.ToBackEnd) -> None:
        if self._number in self._worker.calls:
            self._worker.send(frame)

    def apply(self, frame: frames.Write | frames.Finish | frames.Start | frames.Hold) -> None:
        if isinstance(frame, frames.Write):
            self._connection.write(self._stream_id, frame.message, reports=frame.reports)
        elif isinstance(frame, frames.Finish):
            del self._worker.calls[self._number]
            self._connection.finish(self._stream_id, frame.trailers)
        elif isinstance(frame, frames.Start):
            self._connection.start(self._stream_id, frame.headers)
        else:
            self._connection.hold(self._stream_id, frame.is_held)


class _LogHandler(logging.Handler):
    def __init__(self, worker: _Worker) -> None:
        super().__init__()
        self._worker = worker

    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record).encode(errors="backslashreplace").decode()
        self._worker.send(frames.Log(record.name, record.levelno, text))


async def _serve(link: socket.socket, incoming: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    worker = _Worker(incoming)
    logging.getLogger().handlers[:] = [_LogHandler(worker)]
    await loop.connect_accepted_socket(lambda: worker, link)
    async with asyncio.TaskGroup() as tasks:
        duties = [*map(tasks.create_task, (worker.count_silence(), memory.release_periodically()))]
        await worker.lost
        for each in duties:
            each.cancel()
    if worker.draining is not None:
        await worker.clients.stop(0)  # lets the clients read the last responses


def main() -> None:
    """Serve until the main process closes the link, or ends."""
    parent, link, incoming = map(parse_integer, sys.argv[1:])
    process.end_with_parent(parent)
    # A terminal and systemd send these to all processes. The main process decides when to stop.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    memory.configure(_GC_THRESHOLDS)
    uvloop.run(_serve(socket.socket(fileno=link), socket.socket(fileno=incoming)))
    process.end(0)


if __name__ == "__main__":
    main()
