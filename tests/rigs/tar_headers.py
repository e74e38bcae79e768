"""Headers of tar archives that no program would write."""

from prism_formats.archive.entry import Entry, Kind, encode, padding


def header(size: bytes, kind: bytes = b"0", name: bytes = b"x") -> bytes:
    """Return a header with any size field, and a correct checksum."""
    block = bytearray(encode(Entry(name, Kind.FILE, 0o755)))
    block[124:136] = size.ljust(12, b"\0")
    block[148:157] = b" " * 8 + kind
    block[148:156] = b"%06o\0 " % sum(block)
    return bytes(block)


def pax(*records: bytes, kind: bytes = b"x") -> bytes:
    """Return an extended header with records of the form `KEY=VALUE`."""
    data = b"".join(b"%07d %s\n" % (len(each) + 9, each) for each in records)
    return header(b"%o" % len(data), kind) + data + padding(len(data))
