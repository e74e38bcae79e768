"""Parses amounts of CPU, memory and time, such as `500m`, `256Mi` and `1h30m`."""

import re
from numbers import Integral
from typing import TYPE_CHECKING, Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import (
    CPU_MILLICORES_MAX,
    MIB,
    OUTPUT_BYTES_PER_SECOND_MIN,
    PRIORITY_MAX,
)
from prism_contract.names import shorten
from prism_contract.numerals import is_integer, parse_decimal, parse_integer

if TYPE_CHECKING:
    from decimal import Decimal

_BYTE_UNITS: Final = {
    "": 1,
    **{unit: 1000**power for power, unit in enumerate(("K", "M", "G", "T"), 1)},
    "k": 1000,
    **{unit: 1024**power for power, unit in enumerate(("Ki", "Mi", "Gi", "Ti"), 1)},
}
_NUMBER: Final = r"[0-9]{1,40}(?:\.[0-9]{1,20})?"
_BYTES: Final = re.compile(rf"({_NUMBER})([KMGT]i?|k)?B?")
#: The largest int64 of protobuf. The server checks the real limits.
_INT64_MAX: Final = 2**63 - 1
_DURATION_UNITS: Final = {"d": 86400.0, "h": 3600.0, "m": 60.0, "s": 1.0, "ms": 0.001}
_DURATION: Final = re.compile(
    "".join(rf"(?:(?P<{unit}>{_NUMBER}){unit})?" for unit in _DURATION_UNITS)
)
#: A hundred years. A longer time is a typing error, and dates would overflow.
DURATION_S_MAX: Final = 100 * 366 * 86400.0

#: Names for priorities, so that nobody has to remember which numbers others use.
PRIORITIES: Final = {"interactive": 100, "normal": 0, "batch": -100}


def _multiply(number: str, factor: int) -> "Decimal":
    """Return a product that is exact, unlike one of floats."""
    from decimal import Decimal  # few commands of prismctl need it

    return Decimal(number) * factor


def parse_cpu(text: str, most: int = CPU_MILLICORES_MAX) -> int:
    """Return millicores: `500m` is half a core, `2` and `0.5` count cores.

    Args:
        text: The amount.
        most: The largest number of millicores. Default: the most that one sandbox can have.

    Raises:
        InvalidArgumentError: The text is not an amount of CPU, or it is out of range.
    """
    number, scale = (text[:-1], 1) if text.endswith("m") else (text, 1000)
    try:
        parse_decimal(number, signed=True)
    except ValueError:
        raise InvalidArgumentError(
            f"{shorten(text)} is not an amount of CPU; write cores, such as 2 or 0.5, "
            "or thousandths, such as 500m"
        ) from None
    millicores = _multiply(number, scale)
    if not 1 <= millicores <= most:
        raise InvalidArgumentError(f"{shorten(text)} is out of range: 1m to {most // 1000}")
    if millicores % 1:
        raise InvalidArgumentError(
            f"{shorten(text)} is too precise; the smallest step is a thousandth of a core (1m)"
        )
    return int(millicores)


def parse_bytes(text: str, least: int = MIB) -> int:
    """Return bytes: `256Mi` and `1Gi` are powers of 1024, `256M` and `1G` of 1000.

    Args:
        text: The size.
        least: The smallest size that makes sense without a unit. A smaller number is refused,
            because the user has probably forgotten the unit.

    Raises:
        InvalidArgumentError: The text is not a size, or it is out of range.
    """
    match = _BYTES.fullmatch(text)
    if match is None:
        raise InvalidArgumentError(
            f"{shorten(text)} is not a size; write a number with Ki, Mi, Gi or Ti, such as 256Mi"
        )
    size = int(_multiply(match[1], _BYTE_UNITS[match[2] or ""]))
    if not 1 <= size <= _INT64_MAX:
        raise InvalidArgumentError(f"{shorten(text)} is out of range: above 0, below 8Ei")
    if size < least and not match[2]:
        raise InvalidArgumentError(f"{size} bytes is too small; add a unit, such as 256Mi or 2Gi")
    return size


def parse_small_bytes(text: str) -> int:
    """Return bytes like `parse_bytes`, for a size that needs no unit and may be 0."""
    return 0 if text == "0" else parse_bytes(text, least=1)


def parse_byte_rate(text: str) -> int:
    """Return bytes per second, as `parse_bytes` does."""
    return parse_bytes(text, OUTPUT_BYTES_PER_SECOND_MIN)


def parse_duration(text: str) -> float:
    """Return seconds: `1h30m`, `1.5h`, `500ms`; a bare number counts seconds.

    Raises:
        InvalidArgumentError: The text is not a duration, or it is out of range.
    """
    match = _DURATION.fullmatch(text)
    if match is not None and text:
        parts = match.groupdict().items()
        seconds = sum(
            parse_decimal(value) * _DURATION_UNITS[unit] for unit, value in parts if value
        )
    elif re.fullmatch(_NUMBER, text):
        seconds = parse_decimal(text)
    else:
        raise InvalidArgumentError(
            f"{shorten(text)} is not a duration; write it with d, h, m, s or ms: 1h30m, 90s"
        )
    if seconds > DURATION_S_MAX:
        raise InvalidArgumentError(f"{shorten(text)} is out of range: at most a hundred years")
    return seconds


def parse_priority(priority: int | str) -> int:
    """Return a priority, which can also be one of the names in `PRIORITIES`.

    Raises:
        InvalidArgumentError: There is no such priority.
        TypeError: The priority is neither a whole number nor text.
    """
    if isinstance(priority, str) and priority in PRIORITIES:
        return PRIORITIES[priority]
    if not isinstance(priority, Integral | str):
        raise TypeError(f"priority: {priority!r} must be a whole number, or a name")
    if isinstance(priority, str) and is_integer(priority, signed=True):
        priority = parse_integer(priority, signed=True)
    if isinstance(priority, str) or abs(int(priority)) > PRIORITY_MAX:
        raise InvalidArgumentError(
            f"priority must be {', '.join(PRIORITIES)}, or -{PRIORITY_MAX} to {PRIORITY_MAX}, not "
            f"{shorten(str(priority))}",
            field="priority",
        )
    return int(priority)
