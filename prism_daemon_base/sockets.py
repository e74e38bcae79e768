"""Waits for non-blocking sockets in ways that are safe to cancel."""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from typing import Any


async def wait_until_ready(
    end: socket.socket, add: Callable[..., Any], remove: Callable[[socket.socket], Any]
) -> None:
    """Wait until a socket is ready.

    `add` and `remove` are the event loop's methods for readers or for writers.
    """
    ready = asyncio.get_running_loop().create_future()

    def set_ready() -> None:
        if not ready.done():
            ready.set_result(None)

    add(end, set_ready)
    try:
        await ready
    finally:
        remove(end)


async def accept_connection(listener: socket.socket) -> tuple[socket.socket, Any]:
    """Return the next connection, which is non-blocking, and the address of its client.

    `sock_accept` of asyncio can leave a connection open when it is cancelled.
    """
    loop = asyncio.get_running_loop()
    await asyncio.sleep(0)  # otherwise a flood of connections would block the event loop
    while True:
        with contextlib.suppress(BlockingIOError):
            connection, address = listener.accept()
            connection.setblocking(False)
            return connection, address
        await wait_until_ready(listener, loop.add_reader, loop.remove_reader)
