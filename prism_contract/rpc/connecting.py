"""Opens TCP connections to names that have several addresses, of which some may drop packets."""

import asyncio
import ipaddress
import socket
from collections.abc import Callable, Coroutine, Sequence
from contextlib import ExitStack
from ssl import SSLContext
from typing import Any, Final, TypeVar

_Address = TypeVar("_Address")
_Result = TypeVar("_Result")

#: If an address has not answered after this time, the next one is tried in parallel.
_HEAD_START_S: Final = 0.25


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


async def first_success(
    addresses: Sequence[_Address], attempt: Callable[[_Address], Coroutine[Any, Any, _Result]]
) -> _Result:
    """Return the result of the first attempt that raises no OSError. The others have ended by then.

    Each address gets a head start before the next one is tried in parallel, as in RFC 8305.

    Raises:
        OSError: There is no address, or this is the last error after all attempts have failed.
    """
    loop = asyncio.get_running_loop()
    waiting = list(addresses)
    attempts: set[asyncio.Task[_Result]] = set()
    failure = OSError("there is no address")
    try:
        while waiting or attempts:
            if waiting:
                attempts.add(loop.create_task(attempt(waiting.pop(0))))
            timeout_s = _HEAD_START_S if waiting else None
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
        await asyncio.gather(*attempts, return_exceptions=True)


async def _connect_to_first(host: str, port: int) -> socket.socket:
    loop = asyncio.get_running_loop()
    found = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    with ExitStack() as sockets:

        async def connect(entry: tuple[Any, ...]) -> socket.socket:
            family, kind, *_, target = entry
            connection = sockets.enter_context(socket.socket(family, kind, socket.IPPROTO_TCP))
            connection.setblocking(False)
            await loop.sock_connect(connection, target)
            return connection

        # The block closes all its sockets, so return a duplicate.
        return (await first_success(found, connect)).dup()
