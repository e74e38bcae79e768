"""Keeps the cost of messages with bulk data low. Most of it is copies and page faults."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from operator import length_hint
from typing import Any, Final

from google.protobuf.message import Message

from prism_contract.limits import CHUNK_BYTES_MAX, KIB

#: Protobuf's wire type for a field whose length precedes its content.
_LENGTH_DELIMITED: Final = 2
#: Protobuf's wire type for integers.
_VARINT: Final = 0
#: Protobuf decodes a smaller message faster than `decode_chunk`, despite its copies.
_VIEW_BYTES_MIN: Final = 64 * KIB
#: `decode_chunk` looks for the data in this many bytes. A message can have a million fields.
_HEAD_BYTES_MAX: Final = 32
#: See `reuse_buffers`. Twice this size holds the buffers of all chunks that a call has in flight.
_REUSED_BYTES: Final = 8 * CHUNK_BYTES_MAX


class Chunk:
    """Stands for a message with `data` in one of its fields of the type bytes.

    Encoding it copies the data once. Setting the field and encoding the message would copy it three
    times. Clients can send it in a stream of requests, and handlers as a response.
    """

    __slots__ = ("_head", "data")

    def __init__(self, message: Message, field: str, data: bytes | memoryview) -> None:
        tag = _tag(message, field)
        self._head = message.SerializeToString() + _varint(tag) + _varint(len(data))
        self.data = data

    def ByteSize(self) -> int:  # noqa: N802  (as in a message)
        """Return the size of the encoding."""
        return len(self._head) + len(self.data)

    def __bytes__(self) -> bytes:
        return self._head + self.data


class _ReceivedChunk:
    """Stands for a message, but has a view of the encoding in one field. It is only for reading."""

    def __init__(self, message: Message, field: str, data: memoryview) -> None:
        self._message = message
        setattr(self, field, data)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._message, name)


def decode_chunk(message_type: type[Message], field: str, encoded: bytes) -> Any:
    """Decode a message. If it is the encoding of a large `Chunk`, `field` is a memoryview.

    Protobuf would copy the data when it decodes the message, and at each access to the field. Only
    integers may precede the data, and nothing may follow it; otherwise protobuf does all the work.
    """
    if len(encoded) >= _VIEW_BYTES_MIN:
        head = iter(encoded[:_HEAD_BYTES_MAX])
        wanted = _tag(message_type, field)
        with suppress(StopIteration):
            while (tag := _read_varint(head)) & 7 == _VARINT:
                _read_varint(head)
            size_at = _HEAD_BYTES_MAX - length_hint(head)
            size = _read_varint(head)
            data = memoryview(encoded)[_HEAD_BYTES_MAX - length_hint(head) :]
            if tag == wanted and size == len(data):
                # The field stays, without its content, because it may select a `oneof`.
                message = message_type.FromString(encoded[:size_at] + b"\0")
                return _ReceivedChunk(message, field, data)
    return message_type.FromString(encoded)


def _tag(message: Message | type[Message], field: str) -> int:
    number: int = message.DESCRIPTOR.fields_by_name[field].number
    return number << 3 | _LENGTH_DELIMITED


def _read_varint(encoded: Iterator[int]) -> int:
    number = shift = 0
    while (byte := next(encoded)) > 0x7F:
        number |= (byte & 0x7F) << shift
        shift += 7
    return number | byte << shift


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
