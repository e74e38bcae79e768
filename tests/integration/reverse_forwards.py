"""A server on this machine, and a command that reaches it through a reverse forward."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

ASK = "bash -c 'exec 3<>/dev/tcp/127.0.0.1/8000 && echo hello >&3 && head -n1 <&3'"


@contextlib.asynccontextmanager
async def upper_case_server() -> AsyncIterator[int]:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            async for line in reader:
                writer.write(line.upper())

    async with await asyncio.start_server(serve, "127.0.0.1", 0, backlog=256) as server:
        yield server.sockets[0].getsockname()[1]
