"""Serves the tools on standard input and output, for a program on the user's machine."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.forwarding import PortForwarder
from prism_client.compat import TaskGroup
from prism_client.config import DEFAULT_GATEWAY, ClientConfig
from prism_client.integrations.mcp.server import create_server
from prism_client.integrations.mcp.tools import Expose, expose_at_gateway


async def serve_stdio(config: ClientConfig) -> None:
    """Serve until standard input ends.

    Args:
        config: The addresses of the cluster and the user's credentials.
    """
    connection = Connection(config)
    try:
        async with _exposed_ports() as expose:
            await create_server(lambda: connection, expose).run_stdio_async()
    finally:
        await connection.close()


@asynccontextmanager
async def _exposed_ports() -> AsyncIterator[Expose]:
    """Yield a function that returns the URL of a port.

    With a gateway, other people can open the URL too. Without one, the URL points to a local port,
    which is forwarded until the block ends, or until a connection finds that the sandbox has ended.
    """
    async with TaskGroup() as tasks:
        running: dict[tuple[str, int], tuple[asyncio.Task[None], asyncio.Future[str]]] = {}

        async def forward(forwarder: PortForwarder, port: int, url: asyncio.Future[str]) -> None:
            try:
                with socket.create_server(("127.0.0.1", 0)) as listener:
                    url.set_result("http://{}:{}".format(*listener.getsockname()))
                    await forwarder.serve([(listener, port)])
            except Exception as error:  # noqa: BLE001  (the caller raises it)
                if not url.done():
                    url.set_exception(error)

        async def expose(connection: Connection, record: pb.Sandbox, port: int) -> str:
            if connection.config.has_gateway or connection.config.gateway != DEFAULT_GATEWAY:
                return await expose_at_gateway(connection, record, port)
            key = record.id, port
            if key not in running or running[key][0].done():
                forwarder = PortForwarder(connection, record)
                url = asyncio.get_running_loop().create_future()
                running[key] = tasks.create_task(forward(forwarder, port, url)), url
            return await asyncio.shield(running[key][1])

        yield expose
        for task, _ in running.values():
            task.cancel()
