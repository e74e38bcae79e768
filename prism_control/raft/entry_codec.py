"""The encoding of log entries, used on disk and on the wire.

The layout is little-endian: a header of 24 bytes, then the data::

    version u8 | kind u8 | reserved u16 | crc u32 | term u64 | index u64 | data

The CRC-32C covers everything except itself, and so also detects a wrong length. A flipped bit is
detected no matter where it happened (leader's disk, wire, follower's disk), and a corrupt entry is
never applied.
"""

from __future__ import annotations

import struct
from typing import Final

import google_crc32c
import msgspec

from prism_control.raft.errors import CorruptEntryError
from prism_control.raft.types import Configuration, Entry, EntryKind

#: The first field of each encoded entry. Another version raises a `CorruptEntryError`.
VERSION: Final = 1

_PREFIX: Final = struct.Struct("<BBH")
_CRC: Final = struct.Struct("<I")
_SUFFIX: Final = struct.Struct("<QQ")

HEADER_BYTES: Final = _PREFIX.size + _CRC.size + _SUFFIX.size
_SUFFIX_AT: Final = _PREFIX.size + _CRC.size

_configuration_decoder: Final = msgspec.msgpack.Decoder(Configuration)


def encode(entry: Entry) -> bytes:
    """Return the encoding of `entry`. The result is cached in the entry."""
    if entry.encoded:
        return entry.encoded
    prefix = _PREFIX.pack(VERSION, entry.kind, 0)
    rest = _SUFFIX.pack(entry.term, entry.index) + entry.data
    encoded = prefix + _CRC.pack(google_crc32c.value(prefix + rest)) + rest
    # A cache of a value that depends only on the other fields, so the entry stays logically
    # immutable.
    object.__setattr__(entry, "encoded", encoded)
    return encoded


def decode(encoded: bytes) -> Entry:
    """Return the entry that was encoded by `encode`.

    Raises:
        CorruptEntryError: The checksum does not match, or the version or kind is unknown.
    """
    if len(encoded) < HEADER_BYTES:
        raise CorruptEntryError(0, f"{len(encoded)} bytes are shorter than the header")
    version, kind, _ = _PREFIX.unpack_from(encoded)
    (crc,) = _CRC.unpack_from(encoded, _PREFIX.size)
    term, index = _SUFFIX.unpack_from(encoded, _SUFFIX_AT)
    if crc != google_crc32c.value(encoded[: _PREFIX.size] + encoded[_SUFFIX_AT:]):
        raise CorruptEntryError(index, "CRC-32C does not match")
    if version != VERSION:
        raise CorruptEntryError(
            index, f"version {version} is unknown; this release reads version {VERSION}"
        )
    try:
        known_kind = EntryKind(kind)
    except ValueError:
        raise CorruptEntryError(index, f"kind {kind} is unknown") from None
    return Entry(index, term, known_kind, encoded[HEADER_BYTES:], encoded)


def encode_configuration(configuration: Configuration) -> bytes:
    """Return the data of a CONFIGURATION entry."""
    return msgspec.msgpack.encode(configuration)


def decode_configuration(entry: Entry) -> Configuration:
    """Return the configuration in a CONFIGURATION entry.

    Raises:
        CorruptEntryError: The data is not a valid configuration.
    """
    try:
        return _configuration_decoder.decode(entry.data)
    except msgspec.MsgspecError as error:
        raise CorruptEntryError(entry.index, f"not a configuration: {error}") from error
