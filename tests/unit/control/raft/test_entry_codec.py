"""Log entries that are damaged, or that a later release has written, are refused."""

from __future__ import annotations

import google_crc32c
import pytest

from prism_control.raft import entry_codec
from prism_control.raft.errors import CorruptEntryError
from prism_control.raft.types import Entry, EntryKind


def test_any_flipped_bit_and_any_truncation_is_detected() -> None:
    encoded = entry_codec.encode(Entry(7, 3, EntryKind.NORMAL, b"data"))
    number = int.from_bytes(encoded)
    size = len(encoded)
    flipped = [(number ^ 1 << bit).to_bytes(size) for bit in range(size * 8)]
    for damaged in (*flipped, *(encoded[:length] for length in range(size))):
        with pytest.raises(CorruptEntryError):
            entry_codec.decode(damaged)


def _with_prefix(version: int, kind: int) -> bytes:
    body = entry_codec.encode(Entry(7, 3, EntryKind.NORMAL, b"data"))[8:]
    prefix = bytes((version, kind, 0, 0))
    crc: int = google_crc32c.value(prefix + body)
    return prefix + crc.to_bytes(4, "little") + body


def test_an_unknown_version_or_kind_is_refused() -> None:
    assert entry_codec.decode(_with_prefix(1, 0)).data == b"data"
    with pytest.raises(CorruptEntryError, match="version 2 is unknown"):
        entry_codec.decode(_with_prefix(2, 0))
    with pytest.raises(CorruptEntryError, match="kind 9 is unknown"):
        entry_codec.decode(_with_prefix(1, 9))
