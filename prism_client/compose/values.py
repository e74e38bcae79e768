"""Converts the values of a compose file, whose keys allow several forms."""

import re
from collections.abc import Collection, Mapping
from datetime import datetime
from decimal import Decimal
from typing import Any, Final

from prism_client.compose.model import ComposeError
from prism_contract.numerals import is_integer, parse_decimal, parse_integer

_SIZE: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?) ?([kmgt]?)(?:i?b)?", re.IGNORECASE | re.ASCII)
_DURATION: Final = re.compile(r"([0-9]+\.?[0-9]*|\.[0-9]+)(ms|us|µs|ns|[wdhms])")
_UNITS_S: Final = {
    "w": 604_800, "d": 86_400, "h": 3600, "m": 60, "s": 1,
    "ms": 1e-3, "us": 1e-6, "µs": 1e-6, "ns": 1e-9,
}  # fmt: skip
#: Maximum length of a size or a duration. The regular expressions are slow on long texts.
_LENGTH_MAX: Final = 64
_ESCAPES: Final = {"n": "\n", "t": "\t"}
#: The next piece of a command: a space, an operator of the shell, or a part of a word.
_PIECE: Final = re.compile(
    r"""([ \t\r\n]+) | ([;&|<>]) | '([^']*)' | "((?:[^"\\]|\\.)*)" | (\\. | [^'"\\])""",
    re.VERBOSE | re.DOTALL,
)
_TIMESTAMP: Final = re.compile(
    r"""(\d{4})-(\d\d?)-(\d\d?)
    (?:([Tt]|[ ]+)(\d\d?):(\d\d?):(\d\d?)(?:[.,](\d+))?(Z|[-+](?:[01]\d|2[0-4]):[0-5]\d)?)?""",
    re.VERBOSE | re.ASCII,
)


class Timestamp(str):
    """A scalar without quotes that Docker Compose takes for a time, such as 2024-01-01."""

    def formatted(self) -> str | None:
        """Return the text that Docker Compose gives to a variable; None if it is not a time."""
        if (match := _TIMESTAMP.fullmatch(self)) is None:
            return None
        year, month, day, separator, hour, minute, second, fraction, zone = match.groups("")
        if bool(zone) != separator.isalpha():
            return None
        try:
            parts = (year, month, day, hour, minute, second)
            time = datetime.fromisoformat(
                "{}-{}-{} {}:{}:{}".format(*(it.zfill(2) for it in parts))
            )
        except ValueError:
            return None
        offset = zone.replace(":", "")
        suffix = f"{offset} {offset}" if offset.strip("Z+-0") else "+0000 UTC"
        return f"{time}{f'.{fraction[:9]}'.rstrip('0').rstrip('.')} {suffix}"


def expect_mapping(value: Any, where: str) -> dict[str, Any]:
    """Check that a value is a mapping, and return it.

    Raises:
        ComposeError: The value is not a mapping.
    """
    if not isinstance(value, dict):
        raise ComposeError(f"{where}: must have keys and values")
    return value


def expect_list(value: Any, where: str) -> list[Any]:
    """Return a value that must be a list, or missing.

    Raises:
        ComposeError: The value is not a list.
    """
    if not isinstance(value, list | None):
        raise ComposeError(f"{where}: must be a list")
    return value or []


def expect_text(value: Any, where: str) -> str:
    """Return a value that must be a text. Raises a ComposeError."""
    if not isinstance(value, str):
        raise ComposeError(f"{where}: must be a text")
    return value


def check_keys(
    values: Mapping[str, Any], known: Collection[str], prefix: str, hints: Mapping[str, str] = {}
) -> None:
    """Refuse unknown keys, except extensions.

    Args:
        values: The values by key.
        known: The supported keys.
        prefix: The text before the key in error messages, such as "services.db.".
        hints: What to do instead, by key.

    Raises:
        ComposeError: An unsupported key has a value.
    """
    for key, value in values.items():
        if key in known or key.startswith("x-") or value in (None, False, [], {}, ""):
            continue
        hint = f": {hints[key]}" if key in hints else ""
        raise ComposeError(f"{prefix}{key}: not supported{hint}")


def to_list(value: Any, where: str) -> list[str]:
    """Return a list of texts; a single text is a list of one.

    Raises:
        ComposeError: The value is neither a string nor a list of strings.
    """
    items = [value] if isinstance(value, str) else value
    if not isinstance(items, list) or not all(
        isinstance(each, str | int | float) for each in items
    ):
        raise ComposeError(f"{where}: must be a text or a list of texts")
    return [to_text(each) for each in items]


def to_text(value: Any) -> str:
    """Format a number or a boolean as Docker Compose does: 1.10 becomes 1.1."""
    if isinstance(value, float):
        number = Decimal(repr(value)).normalize()
        if -4 <= number.adjusted() < 6:
            return f"{number:f}"
        return f"{number.scaleb(-number.adjusted()):f}e{number.adjusted():+03}"
    return "" if value is None else str(value).lower() if isinstance(value, bool) else str(value)


def to_flag(value: Any) -> bool:
    """Return a boolean. The value is a string if it comes from a variable."""
    if isinstance(value, str):
        return value.lower() in ("true", "y", "yes", "on", "1")
    return bool(value)


def to_command(value: Any, where: str, warnings: list[str]) -> list[str] | None:
    """Return a program with its arguments; None for no value. A string is split without a shell."""
    if value is None:
        return None
    if not isinstance(value, str):
        return to_list(value, where)
    words: list[str] = []
    end = 0
    is_in_word = False
    while end < len(value):
        if (match := _PIECE.match(value, end)) is None:
            raise ComposeError(f"{where}: a quote is not closed, or \\ is the last character")
        space, operator, single, double, plain = match.groups()
        if operator:
            if operator == ">" and is_in_word and is_integer(words[-1][:1]):
                words.pop()
            warnings.append(f"{where}: ends before {operator}, as in Docker: use sh -c '…'")
            break
        if not space:
            if not is_in_word:
                words.append("")
            words[-1] += single or re.sub(
                r"(?s)\\(.)", lambda each: _ESCAPES.get(each[1], each[1]), double or plain or ""
            )
        end = match.end()
        is_in_word = not space
    return words


def to_pairs(value: Any, where: str) -> dict[str, str | None]:
    """Return the pairs of a mapping, or of a list of texts such as NAME=VALUE."""
    if isinstance(value, dict):
        for key, each in value.items():
            if isinstance(each, dict | list):
                raise ComposeError(f"{where}.{key}: must be a text")
        return {key: None if each is None else to_text(each) for key, each in value.items()}
    pairs = [entry.partition("=") for entry in to_list(value or [], where)]
    return {name: text if equals else None for name, equals, text in pairs}


def to_bytes(value: Any, where: str) -> int:
    """Return a size such as 512m or 2gb in bytes."""
    match = _SIZE.fullmatch(str(value)) if len(str(value)) <= _LENGTH_MAX else None
    if match is None:
        raise ComposeError(f"{where}: {value!r} is not a size such as 512m or 2g")
    size = int(parse_decimal(match[1]) * 1024 ** " kmgt".index(match[2].lower() or " "))
    if size >= 2**63:
        raise ComposeError(f"{where}: {value!r} is too large")
    return size


def to_seconds(value: Any, where: str) -> float:
    """Return a duration such as 1m30s in seconds."""
    text = to_text(value)
    if text != "0" and (not 0 < len(text) <= _LENGTH_MAX or _DURATION.sub("", text)):
        raise ComposeError(f"{where}: {value!r} is not a duration such as 1m30s")
    return round(
        sum(parse_decimal(number) * _UNITS_S[unit] for number, unit in _DURATION.findall(text)), 9
    )


def to_count(value: Any, where: str) -> int:
    """Return a whole number, which may be written as a text."""
    try:
        text = str(value)
        return parse_integer(text.removeprefix("+"), signed=not text.startswith("+"))  # as Go does
    except ValueError:
        raise ComposeError(f"{where}: {value!r} is not a whole number") from None


def to_mode(value: Any, where: str) -> int:
    """Return permission bits. A text is octal, and a number is as YAML has read it."""
    mode = value
    if isinstance(value, str) and is_integer(digits := value.removeprefix("0o"), base=8):
        mode = parse_integer(digits, base=8)
    if type(mode) is not int or not 0 <= mode <= 0o7777:
        raise ComposeError(f"{where}: {value!r} is not a mode such as 0440")
    return mode
