"""Values of Docker's API: JSON objects, filters, signals, ids and times."""

import re
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any, Final, TypeVar

from prism_cli.docker.http import Call, DockerError
from prism_cli.signals import find_signal
from prism_contract.numerals import parse_decimal, parse_integer

_Value = TypeVar("_Value")

#: The number of this signal on Linux, where the containers run.
SIGKILL: Final = 9
NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")
_UNITS_S: Final = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
_NUMBER: Final = r"[0-9]{1,20}(?:\.[0-9]{1,20})?"
_AGE: Final = f"({_NUMBER})({'|'.join(_UNITS_S)})"


class Fields:
    """A JSON object of a request. It tracks which fields were read, so none is ignored silently.

    As in Docker, the case of names does not matter, and null is the same as a missing field.
    """

    def __init__(self, raw: Any) -> None:
        if not isinstance(raw, dict):
            raise DockerError(400, f"invalid JSON: {raw!r} must be an object")
        self.raw: dict[str, Any] = raw
        self._values = {name.lower(): value for name, value in raw.items()}
        self._read: set[str] = set()

    def get(self, name: str, default: _Value) -> _Value:
        """Return a field, which must have the type of its default."""
        self._read.add(name.lower())
        value = self._values.get(name.lower())
        if value is None:
            return default
        if type(value) is not type(default):  # `isinstance` takes true for a number
            raise DockerError(400, f"invalid JSON: {name} must be {type(default).__name__}")
        return value

    def has(self, name: str) -> bool:
        """Return whether a field is present, even if it is empty."""
        return self._values.get(name.lower()) is not None

    def part(self, name: str) -> "Fields":
        """Return a field that is an object."""
        return Fields(self.get(name, {}))

    def parts(self, name: str) -> list["Fields"]:
        """Return a field that is a list of objects."""
        return [Fields(each) for each in self.get(name, list[Any]())]

    def texts(self, name: str) -> list[str]:
        """Return a field that is a list of strings. A single string becomes a list of one."""
        value = self._values.get(name.lower())
        strings = [self.get(name, "")] if isinstance(value, str) else self.get(name, list[str]())
        if not all(isinstance(each, str) for each in strings):
            raise DockerError(400, f"invalid JSON: {name} must be a list of strings")
        return strings

    def labels(self) -> dict[str, str]:
        """Return the field Labels."""
        return {key: str(value or "") for key, value in self.part("Labels").raw.items()}

    def unread(self) -> Iterator[str]:
        """Yield the names of the fields that are set but were not read."""
        for name, value in self.raw.items():
            if name.lower() not in self._read and not _is_empty(value):
                yield name


def _is_empty(value: Any) -> bool:
    if isinstance(value, dict):
        return all(map(_is_empty, value.values()))
    return all(map(_is_empty, value)) if isinstance(value, list) else not value


class Filters:
    """The parameter `filters` of a list. `known` has the filters that the list supports."""

    def __init__(self, call: Call, known: Iterable[str]) -> None:
        self._values: dict[str, list[str]] = {}
        for name, values in call.mapping("filters").items():
            if name not in known or not isinstance(values, dict | list):
                raise DockerError(400, f"invalid filter '{name}'")
            self._values[name] = [str(each) for each in values]

    def values(self, name: str) -> list[str]:
        """Return the values of a filter."""
        return self._values.get(name, [])

    def allow(self, name: str, matches: Callable[[str], object]) -> bool:
        """Return whether a filter is missing, or one of its values matches."""
        try:
            return not self.values(name) or any(map(matches, self.values(name)))
        except (re.error, ValueError, OverflowError, RecursionError) as error:
            raise DockerError(400, f"invalid filter '{name}': {error}") from None

    def allow_one_of(self, name: str, *own: str) -> bool:
        """Return whether a filter is missing, or has one of these values."""
        return self.allow(name, lambda value: value in own)

    def allow_truth(self, name: str, is_true: bool) -> bool:
        """Return whether a boolean filter is missing, or matches."""
        for value in self.values(name):
            if value.lower() not in ("0", "1", "false", "true"):
                raise DockerError(400, f"invalid filter '{name}={value}'")
        return self.allow(name, lambda value: (value.lower() in ("1", "true")) == is_true)

    def allow_until(self, create_ns: int) -> bool:
        """Return whether the filter `until` is missing, or is later than a time."""
        return self.allow("until", lambda value: create_ns < _parse_until(value) * 1e9)

    def allow_labels(self, labels: Mapping[str, str]) -> bool:
        """Return whether labels match all of the filter `label`, and none of `label!`."""

        def has(wanted: str) -> bool:
            key, equals, value = wanted.partition("=")
            return labels.get(key) == value if equals else key in labels

        return all(map(has, self.values("label"))) and not any(map(has, self.values("label!")))


def _parse_until(text: str) -> float:
    """Parse a Unix timestamp, a date, or an age such as 1h30m, and return a Unix timestamp."""
    if re.fullmatch(_NUMBER, text):
        return parse_decimal(text)
    if re.fullmatch(f"(?:{_AGE})+", text):
        return time.time() - sum(
            parse_decimal(it) * _UNITS_S[unit] for it, unit in re.findall(_AGE, text)
        )
    try:
        return datetime.fromisoformat(text).timestamp()
    except ValueError:
        raise DockerError(400, f"invalid filter 'until={text}'") from None


def parse_signal(text: str) -> int:
    """Return the number of a signal such as 15, TERM, SIGTERM or SIGRTMIN+3."""
    if (number := find_signal(text)) is None:
        raise DockerError(400, f"invalid signal: {text}")
    return number


def find_by_prefix(objects: Mapping[str, _Value], prefix: str) -> _Value | None:
    """Return the object whose id begins with a prefix, or None. The prefix must be unique."""
    if prefix in objects:
        return objects[prefix]
    matches = [each for key, each in objects.items() if prefix and key.startswith(prefix)]
    if len(matches) > 1:
        raise DockerError(400, f"multiple IDs found with provided prefix: {prefix}")
    return matches[0] if matches else None


def new_id() -> str:
    """Return the id of a new container, exec or network."""
    return secrets.token_hex(32)


def format_time(time_ns: int) -> str:
    """Return a time as Docker writes it (RFC 3339); 0 is Go's zero time."""
    if not time_ns:
        return "0001-01-01T00:00:00Z"
    seconds, nanos = divmod(time_ns, 10**9)
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(seconds))}.{nanos:09d}Z"


def time_parameter(call: Call, name: str) -> int:
    """Return a parameter of the query with seconds since 1970, in nanoseconds; 0 if missing."""
    match = re.fullmatch(r"([0-9]{0,19})(?:\.([0-9]*))?", call.text(name))
    if match is None:
        raise DockerError(400, f"{name}: {call.text(name)!r} is not a Unix timestamp")
    return parse_integer(match[1] or "0") * 10**9 + parse_integer(
        (match[2] or "").ljust(9, "0")[:9]
    )


def is_set(call: Call, name: str) -> bool:
    """Return whether a parameter of the query is neither false, nor 0, nor empty JSON."""
    return call.flag(name) and call.text(name) not in ("null", "[]", "{}")


def allows_platform(call: Call, architecture: str) -> bool:
    """Return whether the parameter `platform` is missing, or means Linux on an architecture."""
    requested = call.text("platform").replace("x86_64", "amd64").replace("aarch64", "arm64")
    return set(requested.split("/")[:2]) <= {"", "linux", architecture}
