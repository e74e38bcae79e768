"""Checks API requests and converts them to their stored form.

Every field is checked here, and defaults are filled in, before anything is proposed.
"""

import base64
import binascii
import hashlib
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

from google.protobuf import duration_pb2
from google.protobuf.message import Message

from prism_contract import limits, names
from prism_contract.errors import InvalidArgumentError

Item = TypeVar("Item", bound=Message)

#: Maximum length of a sandbox or node reference: an id, a name, or a prefix of one.
_REFERENCE_LENGTH_MAX: Final = 128
#: A page ends with the message that exceeds this size. The limit for messages is twice as high.
_PAGE_BYTES: Final = 2 * limits.MIB
_SIZE_UNITS: Final = tuple(
    (base**power, f"{letter}{suffix}")
    for power, letter in ((4, "T"), (3, "G"), (2, "M"), (1, "K"))
    for base, suffix in ((1024, "iB"), (1000, "B"))
)
_TIME_UNITS: Final = ((86400, "day"), (3600, "hour"), (60, "minute"), (1, "second"))


def fingerprint(request: Message, *ignored: str) -> bytes:
    """Return a digest of a request, without its request id and the `ignored` fields.

    Two requests with the same id and the same fingerprint are the same request, sent twice.
    """
    # The fields are removed and restored, because copying the request would take longer than the
    # rest of this function.
    removed = [(field, getattr(request, field)) for field in ("request_id", *ignored)]
    for field, _ in removed:
        request.ClearField(field)
    encoded = request.SerializeToString(deterministic=True)
    for field, value in removed:
        setattr(request, field, value)
    return hashlib.sha256(encoded).digest()[:16]


def check_reference(value: str, field: str) -> str:
    """Return an id, name or prefix unchanged if its length is valid.

    Raises:
        InvalidArgumentError: It is empty or too long.
    """
    if not value:
        raise InvalidArgumentError(f"{field}: must be an id or a name", field=field)
    if len(value) > _REFERENCE_LENGTH_MAX:
        raise InvalidArgumentError(
            f"{field}: {names.shorten(value)} is longer than any id or name", field=field
        )
    return value


def check_count(count: int, maximum: int, field: str) -> None:
    """Raise an InvalidArgumentError if a list is too long. Call this before any loop over it."""
    if count > maximum:
        raise InvalidArgumentError(
            f"{field}: must have at most {maximum} items, not {count}", field=field
        )


def ensure_request_id(value: str) -> str:
    """Return a valid request id unchanged, or a new one if the client gave none."""
    return names.validate_request_id(value) if value else names.generate_id("req")


def parse_page_size(value: int) -> int:
    """Return the number of results per page; 0 in the request selects the default."""
    if value < 0 or value > limits.PAGE_SIZE_MAX:
        raise InvalidArgumentError(
            f"page_size: must be 0 to {limits.PAGE_SIZE_MAX}, not {value}", field="page_size"
        )
    return value or limits.PAGE_SIZE_DEFAULT


def page_token_after(name: str) -> str:
    """Return the token for the page that follows the object with this name."""
    return base64.urlsafe_b64encode(name.encode()).decode().rstrip("=")


def parse_page_token(token: str) -> str:
    """Return the name in a token of `page_token_after`; empty for the first page.

    Raises:
        InvalidArgumentError: It is not such a token.
    """
    try:
        padded = token + "=" * (-len(token) % 4)
        return base64.b64decode(padded, altchars=b"-_", validate=True).decode()
    except (binascii.Error, ValueError):
        raise invalid_page_token(token) from None


def invalid_page_token(token: str) -> InvalidArgumentError:
    """Return the error for a page token that no response has given."""
    text = f"page_token: {names.shorten(token)} is not a token from a previous response"
    return InvalidArgumentError(text, field="page_token")


def cut_page(
    found: Iterable[Item], size: int, position: Callable[[Item], str]
) -> tuple[list[Item], str]:
    """Return the messages of a page, and the token for the next page; empty if this is the last.

    Args:
        found: The messages of this page and of all further ones.
        size: The largest number of messages.
        position: Returns the text by which the messages are sorted.
    """
    page: list[Item] = []
    left_bytes = _PAGE_BYTES
    for item in found:
        if len(page) == size or left_bytes <= 0:
            return page, page_token_after(position(page[-1]))
        page.append(item)
        left_bytes -= item.ByteSize()
    return page, ""


def parse_duration_ms(
    duration: duration_pb2.Duration | None, field: str, default_s: float, max_s: float
) -> int:
    """Return a duration in milliseconds, or the default if it is None.

    Raises:
        InvalidArgumentError: It is negative or longer than `max_s`.
    """
    if duration is None:
        return int(default_s * 1000)
    nanoseconds = duration.seconds * 10**9 + duration.nanos
    if nanoseconds < 0:
        raise InvalidArgumentError(f"{field}: must not be negative", field=field)
    if nanoseconds > max_s * 10**9:
        text = f"{field}: must be at most {format_time(max_s)}"
        # A value just above the limit is rounded to the same text.
        if (given := format_time(nanoseconds / 1e9)) != format_time(max_s):
            text += f", not {given}"
        raise InvalidArgumentError(text, field=field)
    return nanoseconds // 10**6


def format_size(size: int) -> str:
    """Return a size, exactly if it is a multiple of a unit: `16 MiB`, `1 MB`, `1.5 GiB`."""
    for unit, name in _SIZE_UNITS:
        if size and size % unit == 0:
            return f"{size // unit} {name}"
    for unit, name in _SIZE_UNITS[::2]:
        if size >= unit:
            return f"{size / unit:.1f} {name}"
    return f"{size} bytes"


def format_time(seconds: float) -> str:
    """Return a duration in its largest unit: `366 days`, `1.5 hours`, `0.2 seconds`."""
    length, name = next((each for each in _TIME_UNITS if seconds >= each[0]), _TIME_UNITS[-1])
    count = f"{seconds / length:.1f}".removesuffix(".0")
    return f"{count} {name}" if count == "1" else f"{count} {name}s"
