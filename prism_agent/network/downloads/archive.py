"""The layers of a recording's image. They are untrusted, because users can import them.

A layer is a tar archive. Its first file, `answers.json`, lists the keys and the heads of some
responses. A file with the body of each follows, in this order. So the position of each body follows
from the list, and a node reads only the chunks that it needs.
"""

import tarfile
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from prism_agent.data.chunks.blob import Blob
from prism_agent.data.chunks.fetcher import Fetcher
from prism_agent.network.proxy.store_link import Head
from prism_contract.errors import WrongStateError
from prism_formats.checkpoints import checkpoint

#: Maximum total size of the `answers.json` lists of a recording, which stay in memory: about 50,000
#: responses.
LISTS_BYTES_MAX: Final = 32 * 1024 * 1024
#: An upper bound for the JSON size of a stored head. A decoded head takes up to 14 times as much
#: memory.
_HEAD_BYTES_MAX: Final = 128 * 1024
_Key = Annotated[str, msgspec.Meta(min_length=64, max_length=64)]
_LIST: Final = "answers.json"
_BLOCK: Final = tarfile.BLOCKSIZE
#: The maximum number of missing chunks that one request fetches.
_AHEAD_CHUNKS: Final = 32


class NoRecordingError(WrongStateError):
    """The image is not a recording."""


class Item(NamedTuple):
    """A response for a new layer. `size` is the size of its body."""

    key: str
    head_json: bytes
    size: int
    read: Callable[[], Iterable[bytes]]


class Recorded(NamedTuple):
    """A response in a layer, and the size and the position of its body."""

    head_json: bytes
    size: int
    blob_id: str
    position: int

    @property
    def head(self) -> Head:
        """The status and the headers of the response."""
        return msgspec.json.decode(self.head_json, type=Head)


class Listing(NamedTuple):
    """The responses of a layer by their keys, and the size of their list."""

    answers: dict[str, Recorded]
    size_bytes: int


def encode_list(items: Sequence[Item]) -> bytes:
    """Return the content of `answers.json`."""
    return msgspec.json.encode([(each.key, msgspec.Raw(each.head_json)) for each in items])


def write_layer(items: Sequence[Item]) -> Generator[bytes, None, None]:
    """Yield the bytes of a tar archive that contains the given responses."""
    listed = encode_list(items)
    yield from _file(_LIST, len(listed), [listed])
    for number, each in enumerate(items):
        yield from _file(f"body-{number}", each.size, each.read())
    yield bytes(2 * _BLOCK)


def _file(name: str, size: int, parts: Iterable[bytes]) -> Iterator[bytes]:
    info = tarfile.TarInfo(name)
    info.size = size
    yield info.tobuf(tarfile.GNU_FORMAT)
    yield from parts
    if size % _BLOCK:
        yield bytes(-size % _BLOCK)


def read_list(
    blob_id: str, read: Callable[[int, int], bytes], size_bytes: int, list_bytes_max: int
) -> Listing:
    """Return the responses in a layer.

    Args:
        blob_id: The id of the layer's blob.
        read: Returns a part of the layer's archive, given the position and the size.
        size_bytes: Size of the archive.
        list_bytes_max: Maximum size of the layer's `answers.json`.

    Raises:
        NoRecordingError: The layer does not belong to a recording.
    """
    try:
        info = tarfile.TarInfo.frombuf(read(0, min(_BLOCK, size_bytes)), "utf-8", "replace")
        if info.name != _LIST or not 0 < info.size <= min(list_bytes_max, size_bytes - _BLOCK):
            raise _damaged()
        listed = msgspec.json.decode(read(_BLOCK, info.size), type=list[tuple[_Key, msgspec.Raw]])
        answers = {}
        end = _BLOCK + info.size
        for key, text in listed:
            checkpoint()
            if len(text) > _HEAD_BYTES_MAX:
                raise _damaged()
            head = msgspec.json.decode(text, type=Head)
            position = end + -end % _BLOCK + _BLOCK
            end = position + head.size
            if head.size < 0 or end > size_bytes or not 200 <= head.status < 600:
                raise _damaged()
            answers[key] = Recorded(bytes(text), head.size, blob_id, position)
    except (tarfile.TarError, ValueError, RecursionError):
        raise _damaged() from None
    return Listing(answers, info.size)


def _damaged() -> NoRecordingError:
    return NoRecordingError(
        "its data is no recording: import a file of `prismctl recording export`"
    )


def read_part(fetcher: Fetcher, blob: Blob, start: int, size: int) -> Iterator[bytes]:
    """Yield a part of a layer, and get missing chunks from other nodes. Blocking.

    Raises:
        DataUnavailableError: No node has one of the missing chunks.
    """
    ranges = list(blob.index.in_stream(start, size))
    for i, (number, offset, length) in enumerate(ranges):
        while (data := blob.read(number)) is None:
            checkpoint()
            fetcher.fetch(blob, [each[0] for each in ranges[i : i + _AHEAD_CHUNKS]])
        yield data[offset : offset + length]
