"""Parses the JSON of clients and sandboxes, and refuses what would block the event loop.

Python parses a JSON document without yielding to other tasks. A megabyte of text takes a
millisecond, but a megabyte of small lists takes 0.3 s, and forty times as much memory.
"""

import json
from collections.abc import Callable, Iterator
from typing import Any, Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import KIB, MIB
from prism_daemon_base import loop_turns

#: Parsing this many values takes up to 0.05 s. The largest request, 1,000 new sandboxes, has
#: 50,000.
VALUES_MAX: Final = 100_000
#: Digits of all numbers together. The time for an integer grows with the square of its length.
_DIGITS_MAX: Final = MIB
#: Checking a piece of this size takes up to 2 ms.
_PIECE_BYTES: Final = 64 * KIB


def _to_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    values = dict(pairs)
    if len(values) < len(pairs):
        raise ValueError("an object has the same key twice")
    return values


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_to_object)


def _decode(data: bytes) -> Any:
    return _DECODER.decode(data.decode())


def parse_json(data: bytes, decode: Callable[[bytes], Any] = _decode) -> Any:
    """Return the value of a JSON document. `decode` can be a decoder of msgspec.

    Raises:
        InvalidArgumentError: It is not JSON in UTF-8, has too many values, or does not fit.
    """
    for _ in _check_pieces(data, VALUES_MAX):
        pass
    try:
        return decode(data)
    except RecursionError:
        raise InvalidArgumentError("the JSON has too many levels") from None
    except ValueError as error:
        raise InvalidArgumentError(f"the body is not valid JSON: {str(error)[:200]}") from None


async def check_json(data: bytes, values_max: int = VALUES_MAX) -> None:
    """Make the checks of `parse_json` in turns, for a protocol that has its own parse errors."""
    for _ in _check_pieces(data, values_max):
        await loop_turns.checkpoint()


def _check_pieces(data: bytes, values_max: int) -> Iterator[None]:
    """Check a document, and yield after each piece. Raises an InvalidArgumentError."""
    # Parsers guess the encoding. In UTF-16, a byte of a letter can look like a quote.
    if json.detect_encoding(data) != "utf-8":
        raise InvalidArgumentError("the body is not JSON in UTF-8 without a byte order mark")
    if len(data) <= values_max:
        return
    values = digits = quotes = 0
    # A backslash at the end of the previous piece.
    escape = b""
    for begin in range(0, len(data), _PIECE_BYTES):
        piece = escape + data[begin : begin + _PIECE_BYTES]
        if b"\\" in piece:
            piece = piece.replace(b"\\\\", b"__").replace(b'\\"', b"__")
        escape = b"\\" if piece.endswith(b"\\") else b""
        parts = piece.split(b'"') if b'"' in piece else [piece]
        outside_strings = b"".join(parts[quotes % 2 :: 2])
        quotes += len(parts) - 1
        values += _count(outside_strings, b",[{")
        digits += _count(outside_strings, b"0123456789")
        # A value and its key have up to four quotes.
        if max(values, quotes // 4) > values_max:
            raise InvalidArgumentError(f"the JSON has more than {values_max} values")
        if digits > _DIGITS_MAX:
            raise InvalidArgumentError(f"the JSON has numbers with more than {_DIGITS_MAX} digits")
        yield


def _count(data: bytes, wanted: bytes) -> int:
    return len(data) - len(data.translate(None, wanted))
