"""A TCP proxy in front of a registry, which counts, refuses, holds or breaks its transfers."""

import asyncio
import contextlib
import math
import re
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass


@dataclass(frozen=True)
class Fault:
    """What happens to one request. Prism opens a connection for each.

    Attributes:
        request: A pattern for the start of the request, such as `PUT .*/manifests/`.
        answer: The status and header lines that the proxy sends at once, instead of forwarding it.
            `{path}` stands for the request's own path.
        after_bytes: Without an answer, the transfer breaks if either side has sent more than this.
        stalls: Whether the transfer stands still instead, and its connection stays open.
        loses_answer: Whether the transfer breaks when the registry answers.
        delay_s: How long the request waits before the proxy forwards it.
    """

    request: str
    answer: str = ""
    after_bytes: float = math.inf
    stalls: bool = False
    loses_answer: bool = False
    delay_s: float = 0.0


class Proxy:
    """Forwards connections to a registry, and stops the data where a test wants."""

    def __init__(self, target: str) -> None:
        self._target = target
        self.address = ""
        #: Bytes that the registry has sent.
        self.sent_bytes = 0
        #: Never answer requests with this text, such as the digest of a layer.
        self.hold: str | None = None
        #: Close new connections at once.
        self.is_down = False
        #: Each of these hits the next request that it matches, and is then removed.
        self.faults: list[Fault] = []
        #: The time and the first line of each request.
        self.requests: list[tuple[float, str]] = []
        self.connections: list[asyncio.Task[None]] = []

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.append(asyncio.get_running_loop().create_task(self._serve(reader, writer)))

    def break_connections(self) -> None:
        for each in self.connections:
            each.cancel()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            if self.is_down:
                return
            first = await reader.read(65536)
            line = first.partition(b"\r\n")[0].decode("latin1")
            self.requests.append((time.monotonic(), line))
            fault = next((it for it in self.faults if re.match(it.request, line)), None)
            if fault is not None:
                self.faults.remove(fault)
            fault = fault or Fault("")
            if fault.answer:
                head = fault.answer.format(path=line.split()[1]).replace("\n", "\r\n")
                writer.write(f"HTTP/1.1 {head}\r\nContent-Length: 0\r\n\r\n".encode())
                return
            await asyncio.sleep(fault.delay_s)  # a slow registry
            up_reader, up_writer = await asyncio.open_connection(*self._target.split(":"))
            with contextlib.closing(up_writer):
                await asyncio.gather(
                    self._ask(first, reader, up_writer, fault),
                    self._answer(up_reader, writer, fault),
                )

    async def _ask(
        self, data: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, fault: Fault
    ) -> None:
        passed_bytes = 0
        while data:
            if self.hold is None or self.hold not in data.decode("latin1"):
                writer.write(data)
            await _check(fault, passed_bytes := passed_bytes + len(data))
            data = await reader.read(65536)

    async def _answer(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, fault: Fault
    ) -> None:
        passed_bytes = 0
        while (data := await reader.read(65536)) and not fault.loses_answer:
            self.sent_bytes += len(data)
            writer.write(data)
            await writer.drain()
            await _check(fault, passed_bytes := passed_bytes + len(data))
        writer.close()


async def _check(fault: Fault, passed_bytes: int) -> None:
    """Stall or break a transfer if it has gone far enough."""
    if passed_bytes > fault.after_bytes:
        if fault.stalls:
            await asyncio.Event().wait()
        raise ConnectionAbortedError


@contextlib.asynccontextmanager
async def run_proxy(target: str) -> AsyncIterator[Proxy]:
    """Run a proxy on a free loopback port for a `with` block."""
    proxy = Proxy(target)
    with contextlib.closing(await asyncio.start_server(proxy.accept, "127.0.0.1", 0)) as server:
        proxy.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield proxy
    proxy.break_connections()
    await asyncio.gather(*proxy.connections, return_exceptions=True)
