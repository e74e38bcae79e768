"""The protocol with which the proxy reads one response from the agent's store, or adds one.

    proxy                agent
    Lookup        ─►
                  ◄─     Found, Bypass, Refuse or Download
    after Found:    Read ─►, then ◄─ bytes …, End
    after Download: Head ─►, bytes ─►, then ◄─ Accepted, Bypass or Refuse;
    after Accepted: bytes …, End ─►

A link that closes before `End` has failed.
"""

import asyncio
import socket
import struct
from typing import Final, Self, TypeAlias

import msgspec
from msgspec import Struct

from prism_agent.network.proxy.headers import Headers

#: Maximum size of the body of a recorded request. The body is held in memory.
REQUEST_BYTES_MAX: Final = 1024 * 1024
#: Room for such a body and the other fields. A larger message is treated as the end of the link.
_MESSAGE_BYTES_MAX: Final = 2 * REQUEST_BYTES_MAX
#: The `limit` of the link's stream reader, which bounds how far it reads ahead.
_BUFFER_BYTES: Final = 256 * 1024
_SIZE: Final = struct.Struct("<I")


class Head(Struct, frozen=True, tag=1):
    """A response without its body. The field names are part of the format of recordings.

    Attributes:
        headers: The headers, with names in lower case, and without hop-by-hop headers.
        size: The size of the body; -1 if not known yet.
        address: The IP address of the host. The store keeps the address only if a sandbox needs an
            address rule to reach it.
    """

    status: int
    headers: list[tuple[str, str]]
    size: int = -1
    address: str = ""

    def get(self, name: str) -> str:
        """Return the first value of a header; empty if there is none."""
        return next((value for each, value in self.headers if each == name), "")


class Lookup(Struct, frozen=True, tag=2):
    """Asks for the response to a request. The host would get exactly these headers.

    Attributes:
        age_s_max: The maximum age that the program accepts; None: as the host's headers allow.
        is_partial: Whether the program wants only a range.
        is_patient: Whether to wait for another sandbox's download, however slow it is.
        ticket: Read the response with this ticket, which the proxy is uploading on another link.
    """

    method: bytes
    target: bytes
    headers: Headers
    body: bytes = b""
    age_s_max: int | None = None
    is_partial: bool = False
    is_patient: bool = False
    ticket: str = ""


class Found(Struct, frozen=True, tag=3):
    """The store has the response, or is getting it."""

    head: Head


class Bypass(Struct, frozen=True, tag=4):
    """The request bypasses the store: the program gets the host's response directly."""


class Refuse(Struct, frozen=True, tag=5):
    """The program gets this error."""

    status: int
    text: str


class Download(Struct, frozen=True, tag=6):
    """Cache miss: the proxy must download the response, with these conditional headers."""

    conditions: Headers


class Accepted(Struct, frozen=True, tag=7):
    """The store accepts the response."""

    ticket: str


class Read(Struct, frozen=True, tag=8):
    """Asks for a part of the body. An `end` of -1 means the end of the body."""

    start: int
    end: int


class End(Struct, frozen=True, tag=9):
    """The body is complete."""


Message: TypeAlias = (
    bytes | Head | Lookup | Found | Bypass | Refuse | Download | Accepted | Read | End
)

_decoder: Final = msgspec.msgpack.Decoder(Message)


class Link:
    """One end of a link. Use it in a `with` block."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, end: socket.socket) -> Self:
        """Return a link that takes ownership of a Unix socket."""
        return cls(*await asyncio.open_unix_connection(sock=end, limit=_BUFFER_BYTES))

    def __enter__(self) -> Self:
        # `send` returns when the kernel has all data, so closing loses none.
        self._writer.transport.set_write_buffer_limits(0)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the link, if it is open."""
        self._writer.transport.abort()

    async def send(self, message: Message) -> None:
        """Send a message. Raises an OSError if the other end has closed the link."""
        data = msgspec.msgpack.encode(message)
        self._writer.write(_SIZE.pack(len(data)) + data)
        await self._writer.drain()

    async def receive(self) -> Message:
        """Return the next message. Raises an EOFError or an OSError if none will come."""
        (size,) = _SIZE.unpack(await self._reader.readexactly(_SIZE.size))
        if size > _MESSAGE_BYTES_MAX:
            raise EOFError
        message: Message = _decoder.decode(await self._reader.readexactly(size))
        return message
