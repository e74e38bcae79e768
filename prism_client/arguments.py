"""Checks the arguments of the SDK's calls, and converts them to the types of the API."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from numbers import Integral, Real
from typing import TypeVar

from google.protobuf.duration_pb2 import Duration

from prism_contract.errors import InvalidArgumentError
from prism_contract.quantities import DURATION_S_MAX, parse_bytes, parse_cpu, parse_duration

_Value = TypeVar("_Value")


def check_texts(name: str, values: Mapping[str, str] | None) -> Mapping[str, str] | None:
    """Check that an option has only strings, and return them. Protobuf's error names no option.

    Raises:
        TypeError: The option does not have key-value pairs, or a key or a value is not a string.
        InvalidArgumentError: A text cannot be sent; see `encode_text`.
    """
    if values is not None and not isinstance(values, Mapping):
        raise TypeError(f'{name}: {values!r} must be a dictionary, such as {{"name": "value"}}')
    for key, value in (values or {}).items():
        if not isinstance(key, str) or not isinstance(value, str):
            raise TypeError(f"{name}: {key!r} and {value!r} must both be text")
        encode_text(name, key)
        encode_text(name, value)
    return values


def check_list(name: str, value: object) -> None:
    """Raise a TypeError for a single value in place of a list: a text would give its letters."""
    if isinstance(value, str) or not isinstance(value, Iterable | bool | None):
        raise TypeError(f"{name}: {value!r} must be in a list: [{value!r}]")


def check_text(name: str, value: object) -> str:
    """Check that an argument is a string, and return it. Protobuf's error names no argument.

    Raises:
        TypeError: The value is not text.
        InvalidArgumentError: It cannot be sent; see `encode_text`.
    """
    if not isinstance(value, str):
        hint = "its `snapshot`" if name == "snapshot" and hasattr(value, "gap") else "str()"
        if name == "sandbox":
            hint = "its `sandbox_id`" if hasattr(value, "sandbox_id") else "its `id`"
        raise TypeError(f"{name}: {value!r} must be text; use {hint}")
    encode_text(name, value)
    return value


def encode_text(name: str, text: str) -> bytes:
    """Return a text in UTF-8.

    Raises:
        InvalidArgumentError: The text has a lone surrogate, such as half an emoji from a language
            model, or a byte of a file name that is not UTF-8.
    """
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        part = text[error.start : error.end]
        raise InvalidArgumentError(
            f"{name}: {part!r} at position {error.start} cannot be encoded in UTF-8", field=name
        ) from None


def to_argv(command: str | Sequence[str]) -> Sequence[str]:
    """Return the program and the arguments of a command; a text is run by `sh -c`.

    Raises:
        TypeError: The command is neither a text nor a sequence of texts.
        InvalidArgumentError: It cannot be sent; see `encode_text`.
    """
    if isinstance(command, str):
        return ["/bin/sh", "-c", check_text("command", command)]
    if not isinstance(command, Sequence):
        raise TypeError(f"command: {command!r} must be text, or a sequence of texts")
    return [check_text("command", part) for part in command]


def to_seconds(name: str, duration: float | str) -> float:
    """Return the seconds of the argument `name`, which can also be text such as "10m".

    Raises:
        InvalidArgumentError: The text is not a duration, or it is out of range.
        TypeError: The duration is neither a number nor text.
    """
    if isinstance(duration, str):
        return parse_named(name, parse_duration, duration)
    if not isinstance(duration, Real) or isinstance(duration, bool):
        raise TypeError(f'{name}: {duration!r} must be seconds, or text such as "10m"')
    # The negated comparison also rejects NaN.
    if duration < -DURATION_S_MAX or not duration <= DURATION_S_MAX:
        raise InvalidArgumentError(
            f"{name}: {duration} is out of range: at most a hundred years", field=name
        )
    return float(duration)


def positive_duration(name: str, duration: float | str | None) -> Duration | None:
    """Return a protobuf duration; None for None.

    Raises:
        InvalidArgumentError: The duration is not above 0, which protobuf cannot tell from None.
        TypeError: The duration is neither a number nor text.
    """
    if duration is None:
        return None
    seconds = to_seconds(name, duration)
    if seconds <= 0:
        raise InvalidArgumentError(f"{name} must be above 0, not {duration}", field=name)
    return to_duration(seconds)


def new_lifetime(name: str, time: float | str | None) -> Duration | None:
    """Return the `ttl` or `idle_timeout` of an update, which "never" removes; None for None.

    Raises:
        InvalidArgumentError: It is not above 0. A caller could mean "now" by 0.
        TypeError: It is neither a number nor text.
    """
    if time is None:
        return None
    if time == "never":
        return Duration()
    duration = to_duration(max(to_seconds(name, time), 0))
    if duration == Duration():
        raise InvalidArgumentError(
            f'{name} must be above 0, not {time}; to remove it, use "never"', field=name
        )
    return duration


def to_duration(seconds: float | None) -> Duration | None:
    """Return a protobuf duration; None for None."""
    if seconds is None:
        return None
    duration = Duration()
    duration.FromNanoseconds(round(seconds * 1e9))
    return duration


def to_bytes(name: str, size: int | str | None) -> int:
    """Return a size such as "2Gi" in bytes; 0 for None.

    Raises:
        InvalidArgumentError: The text is not a size, or the number has more than 63 bits.
        TypeError: The size is neither a whole number nor text. The message names the argument
            `name`.
    """
    if isinstance(size, str):
        return parse_named(name, parse_bytes, size)
    if not isinstance(size, Integral | None):
        raise TypeError(f'{name}: {size!r} must be a number of bytes, or text such as "512Mi"')
    if size and abs(size) >= 2**63:  # protobuf's error would name no argument
        raise InvalidArgumentError(f"{name}: out of range: use less than 8Ei", field=name)
    return size or 0


def to_millicores(name: str, cores: float | str | None) -> int:
    """Return a number of cores such as 0.5 or "500m" in millicores; 0 for None.

    Raises:
        InvalidArgumentError: The value is not a valid number of cores. The message names the
            argument `name`.
    """
    return 0 if cores is None else parse_named(name, parse_cpu, str(cores))


def parse_named(name: str, parse: Callable[[str], _Value], text: str) -> _Value:
    """Return the value of a text. An error names the argument."""
    try:
        return parse(text)
    except InvalidArgumentError as error:
        raise InvalidArgumentError(f"{name}: {error.message}", field=name) from None
