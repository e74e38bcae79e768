"""A TCP proxy in front of a registry, which counts, holds or breaks its transfers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator


class Proxy:
    """Forwards connections to a registry, and stops the data where a test wants."""

    def __init__(self, target: str) -> None:
        self._target = target
        self.address = ""
        #: Bytes that the registry has sent.
        self.sent_bytes = 0
        #: Never answer requests with this text, such as the digest of a layer.
        self.hold: str | None = None
        #: Break the connection that passes this number of bytes; 0: none.
        self.break_after_bytes = 0
        #: Close new connections at once.
        self.is_down = False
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
            up_reader, up_writer = await asyncio.open_connection(*self._target.split(":"))
            with contextlib.closing(up_writer):
                await asyncio.gather(self._ask(reader, up_writer), self._answer(up_reader, writer))

    async def _ask(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            if self.hold is None or self.hold not in data.decode("latin1"):
                writer.write(data)

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(65536):
            self.sent_bytes += len(data)
            writer.write(data)
            await writer.drain()
            if 0 < self.break_after_bytes < self.sent_bytes:
                self.break_after_bytes = 0
                break
        writer.close()


@contextlib.asynccontextmanager
async def run_proxy(target: str) -> AsyncIterator[Proxy]:
    """Run a proxy on a free loopback port for a `with` block."""
    proxy = Proxy(target)
    with contextlib.closing(await asyncio.start_server(proxy.accept, "127.0.0.1", 0)) as server:
        proxy.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        yield proxy
    proxy.break_connections()
    await asyncio.gather(*proxy.connections, return_exceptions=True)
