"""Refuses JSON whose parsing would block the gateway's event loop.

Python parses a JSON document without yielding to other tasks. A megabyte of text takes a
millisecond, but a megabyte of small lists takes 0.3 s, and forty times as much memory.
"""

from typing import Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import KIB

#: Parsing this many values takes up to 0.05 s. The largest request, 1,000 new sandboxes, has
#: 50,000.
VALUES_MAX: Final = 100_000
#: A shorter document cannot have too many values.
_SMALL_BYTES: Final = 64 * KIB


def check_json(text: bytes | str) -> None:
    """Check that a text of JSON has few enough values.

    Raises:
        InvalidArgumentError: The document has too many values.
    """
    data = text.encode(errors="replace") if isinstance(text, str) else text
    # Fast path: the document is small, or has few separators even with those inside strings.
    if len(data) <= _SMALL_BYTES or not _has_too_many([data]):
        return
    # Ignore the contents of strings.
    parts = data.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"', 2 * VALUES_MAX)
    if len(parts) > 2 * VALUES_MAX or _has_too_many(parts[::2]):
        raise InvalidArgumentError(f"the JSON has more than {VALUES_MAX} values")


def _has_too_many(parts: list[bytes]) -> bool:
    """Return whether parts of JSON have too many values, if they contain no strings."""
    count = 0
    for part in parts:
        for begin in range(0, len(part), _SMALL_BYTES):
            piece = part[begin : begin + _SMALL_BYTES]
            count += piece.count(b",") + piece.count(b"[") + piece.count(b"{")
            if count > VALUES_MAX:
                return True
    return False
