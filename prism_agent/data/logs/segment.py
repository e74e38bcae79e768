"""The format of the immutable, numbered files of a log: segments and packs.

    segment: | frame | frame | … | footer | signature | size of the footer |
    pack:    | chunk | chunk | … | footer | signature | size of the footer |

A frame has a compressed chunk, the record of a step, or that step's `Entry`. The footer repeats the
entries of its segment and of some earlier ones, so a reader gets the whole index from a few
footers. The writer signs the footer, entries have the digests of records, and records those of
chunks. So whoever stores a segment cannot change it unnoticed.
"""

import errno
import struct
import zlib
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec
import zstandard
from blake3 import blake3
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from prism_agent.data.chunks import neighbours
from prism_agent.data.chunks.fetcher import SourceError
from prism_contract.limits import MIB

#: A segment ends after the frame that passes this size.
SEGMENT_BYTES: Final = 5 * MIB // 2
#: With its last frame and its footer, a segment still fits into one gRPC message.
SEGMENT_BYTES_MAX: Final = 4 * MIB
#: Segments have the numbers from 0, without a hole. Packs have some of the numbers from this one.
FIRST_PACK: Final = 1 << 31
#: Maximum size of a decompressed footer or record.
TEXT_BYTES_MAX: Final = MIB
#: The first of the flags of an entry: the step is a command.
COMMAND: Final = 1 << 0
#: The step has an exit status.
HAS_EXIT_CODE: Final = 1 << 1
#: The step records the end of the sandbox's processes.
END: Final = 1 << 2
#: The files after the step were recorded, so the step is no gap.
HAS_FILES: Final = 1 << 3
#: The step has changed files.
HAS_CHANGES: Final = 1 << 4
#: The step is a *checkpoint*: it describes its files without the earlier steps.
CHECKPOINT: Final = 1 << 5
#: The step lists changed paths.
HAS_PATHS: Final = 1 << 6
#: The step has changed paths that it does not list.
LACKS_PATHS: Final = 1 << 7
#: The command or the output of the step is truncated.
LACKS_TEXT: Final = 1 << 8
#: The command has ended with the reason DATA_UNAVAILABLE.
LACKED_DATA: Final = 1 << 9
#: The step records that a caller was told of a loss.
NOTICE: Final = 1 << 10
#: The command has ended with the reason LEASE_EXPIRED.
LACKED_LEASE: Final = 1 << 11
#: The step is a command that has continued an agent's session, or one of its turns.
RESUMES: Final = 1 << 12
#: The step records a request to the model.
TURN: Final = 1 << 13
#: A start with files that are not those of a step of the same sandbox. Diffs compare with it.
IS_ORIGIN: Final = 1 << 14
#: With `HAS_FILES`: some directories are left out. Diffs work, but nothing can start from the step.
IS_CUT: Final = 1 << 15
ENTRY: Final = struct.Struct("<QHiQQIII16sQQQ")
#: Only the flags of an `ENTRY`, and only its call.
ENTRY_FLAGS: Final = struct.Struct(f"<8xH{ENTRY.size - 10}x")
ENTRY_CALL: Final = struct.Struct(f"<{ENTRY.size - 8}xQ")
#: Whether the frame has an entry, and the size and the CRC-32 of its data.
FRAME: Final = struct.Struct("<?II")
_TRAILER: Final = struct.Struct("<64sI")


class Place(NamedTuple):
    """Where a chunk or a record is in a log. `segment` can also be the number of a pack."""

    segment: int
    offset: int
    size: int


class Entry(NamedTuple):
    """A step in the index of a log. `added_bytes` counts its record and its new chunks."""

    number: int
    flags: int
    exit_code: int
    time_ms: int
    added_bytes: int
    segment: int = 0
    offset: int = 0
    size: int = 0
    digest: bytes = b""
    cpu_us: int = 0
    peak_memory_bytes: int = 0
    #: In a restorable sandbox: the key of the call that has ended with this step.
    call: int = 0

    @property
    def place(self) -> Place:
        """Where its record is."""
        return Place(self.segment, self.offset, self.size)


class PackEvent(NamedTuple):
    """A segment says that the log has a new pack, or confirms that all replicas have the pack."""

    number: int
    size: int
    segment: int
    is_confirmed: bool


class Loss(msgspec.Struct, frozen=True, array_like=True):
    """The writer has given up data of which no replica had a good copy.

    Attributes:
        before: Checkpoints in earlier segments may need that data.
        sent_segments: No other replica has had more segments until then.
        held: As in `Footer`, for a replica with that many segments.
    """

    before: int
    sent_segments: int
    held: dict[str, int]

    def was_unsent(self, stream: str, entry: Entry) -> bool:
        """Return whether no other replica had a step until then."""
        is_held = stream in self.held and entry.number >= self.held[stream]
        return is_held or entry.segment >= self.sent_segments


class Footer(msgspec.Struct, array_like=True):
    """The end of a segment. That of a pack has only its names and its digest.

    Attributes:
        first: The first segment that `index` covers. The last one is this segment.
        index: By the id of a stream: its entries, each an `ENTRY`.
        digest: The digest of the frames.
        packs: What the covered segments say about packs.
        held: By the id of a stream: its first step that replicas still hide (see `packs.py`).
        losses: All losses until the footer was signed, the oldest first.
    """

    log_id: str
    number: int
    first: int
    index: dict[str, bytes]
    digest: bytes
    packs: tuple[PackEvent, ...] = ()
    held: dict[str, int] = {}
    losses: tuple[Loss, ...] = ()


def is_pack(number: int) -> bool:
    """Return whether a file is a pack."""
    return number >= FIRST_PACK


def name_of(number: int) -> str:
    """Return the name of a file for a message."""
    return f"pack {number}" if is_pack(number) else f"segment {number}"


def frame(data: bytes, *, is_entry: bool = False) -> bytes:
    """Return a frame."""
    return FRAME.pack(is_entry, len(data), zlib.crc32(data)) + data


def scan_entries(data: bytes) -> Iterator[tuple[int, str, bytes]]:
    """Yield the end, the stream and the `ENTRY` of each entry frame, up to a torn write."""
    end = 0
    while end + FRAME.size < len(data):
        is_entry, size, checksum = FRAME.unpack_from(data, end)
        body = data[end + FRAME.size : end + FRAME.size + size]
        end += FRAME.size + size
        if not size or len(body) != size or zlib.crc32(body) != checksum:
            return
        if is_entry:
            yield end, body[ENTRY.size :].decode(), body[: ENTRY.size]


def encode_footer(footer: Footer, key: Ed25519PrivateKey) -> bytes:
    """Return all that follows the frames."""
    data = compress(msgspec.msgpack.encode(footer))
    return data + _TRAILER.pack(key.sign(data), len(data))


def footer_bytes(tail: bytes) -> int:
    """Return how many bytes at the end of a segment `decode_footer` needs."""
    return int.from_bytes(tail[-4:], "little") + _TRAILER.size


def decode_footer(tail: bytes, log_id: str, number: int, key: bytes) -> Footer:
    """Return the footer at the end of some bytes. Raises an OSError if it is not authentic."""
    try:
        data = tail[-footer_bytes(tail) : -_TRAILER.size]
        Ed25519PublicKey.from_public_bytes(key).verify(tail[-_TRAILER.size : -4], data)
        footer = msgspec.msgpack.decode(decompress(data, TEXT_BYTES_MAX), type=Footer)
    except (InvalidSignature, ValueError, msgspec.MsgspecError, RecursionError):
        raise damaged(f"{name_of(number)} does not have the signature of its writer") from None
    is_valid = (footer.log_id, footer.number) == (log_id, number) and 0 <= footer.first <= number
    if not is_valid or any(len(it) % ENTRY.size for it in footer.index.values()):
        raise damaged(f"{name_of(number)} has an invalid footer")
    return footer


def check_segment(data: bytes, log_id: str, number: int, key: bytes) -> None:
    """Raise an OSError unless a file is exactly what the writer of a log has sealed."""
    footer = decode_footer(data, log_id, number, key)
    if blake3(memoryview(data)[: -footer_bytes(data)]).digest() != footer.digest:
        raise damaged(f"{name_of(number)} has another digest")


def is_authentic(data: bytes, log_id: str, number: int, key: bytes) -> bool:
    """Return whether a file passes `check_segment`."""
    try:
        check_segment(data, log_id, number, key)
    except OSError:
        return False
    return True


def compress(data: bytes) -> bytes:
    """Return a zstd frame, with the fastest level."""
    return zstandard.compress(data, 1)


def decompress(data: bytes, size_max: int) -> bytes:
    """Undo `compress`. Raises an OSError if the data is invalid or too large."""
    try:
        return neighbours.decompress(data, size_max)
    except SourceError:
        raise damaged("it cannot be decompressed") from None


def decode_frame(compressed: bytes, digest: bytes, size_max: int) -> bytes:
    """Return a chunk or a record. Raises an OSError unless it has this digest."""
    data = decompress(compressed, size_max)
    if blake3(data).digest(len(digest)) != digest:
        raise damaged("a frame has another digest")
    return data


def damaged(why: str) -> OSError:
    """Return the error for a log that cannot be used."""
    return OSError(errno.EIO, f"a history is damaged: {why}")
