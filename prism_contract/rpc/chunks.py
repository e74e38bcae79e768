"""Keeps the cost of messages with bulk data low. Most of it is copies and page faults."""

from collections.abc import Callable
from functools import cache
from typing import Any, Final

from google.protobuf.message import Message

from prism_contract.limits import CHUNK_BYTES_MAX

#: Protobuf's wire type for a field whose length precedes its content.
_LENGTH_DELIMITED: Final = 2
#: See `reuse_buffers`. Twice this size holds the buffers of all chunks that a call has in flight.
_REUSED_BYTES: Final = 8 * CHUNK_BYTES_MAX


class Chunk:
    """Stands for a message with `data` in one of its fields of the type bytes.

    Encoding it copies the data once. Setting the field and encoding the message would copy it three
    times. Clients can send it in a stream of requests, and handlers as a response.
    """

    __slots__ = ("_head", "data")

    def __init__(self, message: Message, field: str, data: bytes | memoryview) -> None:
        tag = message.DESCRIPTOR.fields_by_name[field].number << 3 | _LENGTH_DELIMITED
        self._head = message.SerializeToString() + _varint(tag) + _varint(len(data))
        self.data = data

    def ByteSize(self) -> int:  # noqa: N802  (as in a message)
        """Return the size of the encoding."""
        return len(self._head) + len(self.data)

    def __bytes__(self) -> bytes:
        return self._head + self.data


def _varint(number: int) -> bytes:
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def with_chunks(serialize: Callable[[Any], bytes] | None) -> Callable[[Any], bytes] | None:
    """Return a serializer that also takes a `Chunk`, and a message that is already bytes."""
    if serialize is None:
        return None
    return lambda it: bytes(it) if type(it) in (bytes, Chunk) else serialize(it)


@cache  # a second block would come from the heap, and be filled with zeros
def reuse_buffers() -> None:
    """Make glibc reuse the memory of one chunk for the next, in this process.

    glibc returns free memory to the kernel when it has twice as much as the largest block that was
    ever freed (M_MMAP_THRESHOLD in mallopt(3)). If that block is a chunk, each page of each chunk
    causes a page fault. So this frees a larger block, whose pages are never touched. Unlike
    `mallopt`, that overrides no setting of the program, and works with any allocator.
    """
    bytes(_REUSED_BYTES)
