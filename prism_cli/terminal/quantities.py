"""Parses and formats quantities such as `500m`, `256Mi` and `1h30m`.

The parsers raise click.BadParameter, which is a usage error, if a text is invalid.
"""

import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, Final, TypeVar

import click

from prism_contract import quantities
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten

Value = TypeVar("Value")


def _for_options(parse: Callable[[Any], Value]) -> Callable[[Any], Value]:
    """Wrap a parser so that it raises click's errors, which name the option."""

    def parse_option(text: Any) -> Value:
        try:
            return parse(text)
        except InvalidArgumentError as error:
            raise click.BadParameter(error.message) from None

    return parse_option


#: For the sum of many sandboxes, which can have up to a billion cores.
parse_total_cpu: Final = _for_options(lambda text: quantities.parse_cpu(text, most=10**12))
parse_bytes: Final = _for_options(quantities.parse_bytes)
parse_duration: Final = _for_options(quantities.parse_duration)


def parse_positive_duration(text: str) -> float:
    """Return seconds, as `parse_duration` does; 0 is not allowed."""
    seconds = parse_duration(text)
    if seconds <= 0:
        raise click.BadParameter(f"{shorten(text)} must be above 0")
    return seconds


def parse_new_ttl(text: str) -> float:
    """Return seconds, or 0 for `never`. The text 0 is refused, because a user could mean "now"."""
    if text == "never":
        return 0.0
    seconds = parse_duration(text)
    if seconds < 0.001:
        raise click.BadParameter(f"{shorten(text)} must be at least 1ms, or never")
    return seconds


def parse_since(text: str) -> datetime:
    """Return a point in time from an age (`10m`) or a time (`2025-01-31T12:00:00Z`)."""
    if re.match(r"\d{4}-\d", text, re.ASCII):
        try:
            return datetime.fromisoformat(text).astimezone(UTC)
        except (ValueError, OverflowError):
            raise click.BadParameter(
                f"{shorten(text)} is not a valid time; write it as 2025-01-31T12:00:00Z"
            ) from None
    return datetime.now(UTC) - timedelta(seconds=parse_duration(text))


def parse_pairs(texts: list[str] | None, flag: str, example: str) -> dict[str, str]:
    """Return the pairs from repeated options of the form KEY=VALUE.

    Errors name the option `flag`, and show `example` as a correct value.
    """
    pairs: dict[str, str] = {}
    for text in texts or ():
        key, equals, value = text.partition("=")
        if not equals or not key:
            raise click.BadParameter(
                f"{shorten(text)} is not KEY=VALUE; write it as {example}", param_hint=f"'{flag}'"
            )
        if key in pairs and pairs[key] != value:
            raise click.BadParameter(
                f"{shorten(key)} is given twice with different values", param_hint=f"'{flag}'"
            )
        pairs[key] = value
    return pairs


def parse_selector(texts: list[str] | None) -> dict[str, str]:
    """Return the labels from repeated options of the form KEY=VALUE[,KEY=VALUE…]."""
    parts = [part for text in texts or () for part in text.split(",")]
    return parse_pairs(parts, "--label", "team=search,env=test")


def format_cpu(millicores: int) -> str:
    """Return an amount of CPU as the options take it, such as `500m`, `2` or `1.5`."""
    if millicores % 1000 == 0:
        return str(millicores // 1000)
    return f"{millicores}m" if millicores < 1000 else str(millicores / 1000)


def format_bytes(size: int) -> str:
    """Return a rounded size, such as `256Mi` or `1.5Gi`."""
    amount = float(size)
    for unit in ("", "Ki", "Mi", "Gi", "Ti"):
        if amount < 1024 or unit == "Ti":
            return (
                f"{amount:.0f}{unit}" if amount >= 100 or amount % 1 == 0 else f"{amount:.1f}{unit}"
            )
        amount /= 1024
    return str(size)


def format_duration(seconds: float) -> str:
    """Return a duration in its two largest units, such as `1h30m` or `12s`."""
    if seconds < 1:
        return f"{seconds * 1000:.0f}ms" if seconds > 0 else "0s"
    remaining = int(seconds)
    parts = []
    for unit, length in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        count, remaining = divmod(remaining, length)
        if count:
            parts.append(f"{count}{unit}")
    return "".join(parts[:2])
