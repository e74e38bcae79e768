"""Reads the messages of a WebSocket ahead, to notice that a client leaves while its input waits."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from prism_contract.limits import KIB, MIB
from prism_gateway.responses import Message, Receive, run_until_first_ends

#: Limit for the messages that all WebSockets together have read ahead. Above it, each reads nothing
#: ahead, and `SmallSocketProtocol` ends the calls of clients that have left.
_AHEAD_BYTES_MAX: Final = 64 * MIB
#: The memory of a message without its content.
_MESSAGE_BYTES: Final = 1 * KIB
#: After the client has left, its remaining input is dropped if one message waits for this time.
_STALL_TIMEOUT_S: Final = 5.0


class SocketInput:
    """The messages of one client, which are forwarded in order."""

    #: The total for all WebSockets.
    _ahead_bytes = 0

    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self._messages: deque[Message] = deque()
        self._has_more = asyncio.Event()
        self._has_progress = asyncio.Event()

    async def forward(self, write: Callable[[Message], Awaitable[None]]) -> None:
        """Call `write` with each message, until the client has left."""
        try:
            await run_until_first_ends(self._write_all(write), self._read_all())
        finally:
            SocketInput._ahead_bytes -= sum(map(_size_of, self._messages))

    async def _read_all(self) -> None:
        while (message := await self._receive())["type"] != "websocket.disconnect":
            self._messages.append(message)
            SocketInput._ahead_bytes += _size_of(message)
            self._has_more.set()
            while self._messages and SocketInput._ahead_bytes > _AHEAD_BYTES_MAX:
                await self._wait_for_progress()
        with suppress(TimeoutError):
            while self._messages:
                async with asyncio.timeout(_STALL_TIMEOUT_S):
                    await self._wait_for_progress()

    async def _wait_for_progress(self) -> None:
        self._has_progress.clear()
        await self._has_progress.wait()

    async def _write_all(self, write: Callable[[Message], Awaitable[None]]) -> None:
        while await self._has_more.wait():
            while self._messages:
                await write(self._messages[0])
                SocketInput._ahead_bytes -= _size_of(self._messages.popleft())
                self._has_progress.set()
            self._has_more.clear()


def _size_of(message: Message) -> int:
    return _MESSAGE_BYTES + len(message.get("text") or message.get("bytes") or "")
