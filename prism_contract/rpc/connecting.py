"""Opens TCP connections to names that have several addresses, of which some may drop packets."""

import asyncio
import ipaddress
import socket
from ssl import SSLContext
from typing import Any, Final

#: If an address has not answered after this time, the next one is tried in parallel (RFC 8305).
HEAD_START_S: Final = 0.25


async def open_connection(
    host: str, port: int, ssl: SSLContext | None = None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the address of a host that answers first. The caller must set a timeout.

    gRPC's channels do the same. asyncio has `happy_eyeballs_delay` for this, but uvloop does not.

    Raises:
        OSError: The name has no address, or all addresses have failed.
    """
    try:
        ipaddress.ip_address(host)
    except ValueError:
        pass
    else:
        return await asyncio.open_connection(host, port, ssl=ssl)
    connection = await _connect_to_first(host, port)
    name = None if ssl is None else host
    return await asyncio.open_connection(sock=connection, ssl=ssl, server_hostname=name)


async def _connect_to_first(host: str, port: int) -> socket.socket:
    loop = asyncio.get_running_loop()
    waiting = list(await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM))
    attempts: set[asyncio.Task[socket.socket]] = set()
    failure = OSError("the name has no address")
    try:
        while waiting or attempts:
            if waiting:
                family, *_, target = waiting.pop(0)
                attempts.add(loop.create_task(_connect(family, target)))
            timeout_s = HEAD_START_S if waiting else None
            done, _ = await asyncio.wait(
                attempts, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                attempts.remove(task)
                try:
                    return task.result()
                except OSError as error:
                    failure = error
        raise failure
    finally:
        for task in attempts:
            task.cancel()
            task.add_done_callback(_close_result)


async def _connect(family: int, target: Any) -> socket.socket:
    connection = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        connection.setblocking(False)
        await asyncio.get_running_loop().sock_connect(connection, target)
    except BaseException:
        connection.close()
        raise
    return connection


def _close_result(task: asyncio.Task[socket.socket]) -> None:
    if not task.cancelled() and task.exception() is None:
        task.result().close()
