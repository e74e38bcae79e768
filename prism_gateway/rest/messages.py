"""Converts between JSON or query parameters and protobuf messages."""

import base64
import contextlib
import functools
import json
import math
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from operator import methodcaller
from typing import Any, Final, TypeVar

import msgspec
from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import BATCH_ITEMS_MAX
from prism_contract.names import shorten
from prism_contract.numerals import parse_decimal, parse_integer
from prism_contract.threads import run_in_thread
from prism_daemon_base import loop_turns
from prism_gateway.json_limits import parse_json
from prism_gateway.responses import LARGE_BYTES
from prism_gateway.rest.routes import Route
from prism_gateway.rest.shapes import TEXT_MESSAGES, check_shape, is_map

Result = TypeVar("Result")
_Writer = Callable[[Any], Any]

#: Converts large messages. It has only one thread, so that large messages leave CPU time for all
#: other requests.
_converter: Final = ThreadPoolExecutor(1, "json")
_INTEGERS: Final = frozenset(
    {
        FieldDescriptor.CPPTYPE_INT32,
        FieldDescriptor.CPPTYPE_INT64,
        FieldDescriptor.CPPTYPE_UINT32,
        FieldDescriptor.CPPTYPE_UINT64,
    }
)
_BOOLEANS: Final = {"true": True, "false": False}
#: Maximum nesting depth of messages. The deepest request has 6.
_DEPTH_MAX: Final = 20


def to_json(message: Message) -> bytes:
    """Return a message as JSON.

    Unlike protobuf's own writer, this one keeps fields with default values, such as the exit code
    0, and writes integers of 64 bits as numbers. Every parser of protobuf's JSON accepts both.
    """
    # The same text as from `json.dumps`, which takes three times as long.
    return msgspec.json.format(msgspec.json.encode(_to_object(message)), indent=0)


def _to_object(message: Any) -> dict[str, Any]:
    defaults, writers = _layout(message.DESCRIPTOR)
    values = defaults.copy()
    for field, value in message.ListFields():
        name, write = writers[field]
        values[name] = value if write is None else write(value)
    return values


@functools.cache
def _layout(descriptor: Any) -> tuple[dict[str, Any], dict[Any, tuple[str, _Writer | None]]]:
    """Return the JSON of a message in which no field is set, and each field's name and writer.

    To ask the descriptors for each value would double the time for a long list.
    """
    defaults: dict[str, Any] = {}
    writers = {}
    for field in descriptor.fields:
        write = _field_writer(field)
        writers[field] = (field.json_name, write)
        if field.is_repeated:
            defaults[field.json_name] = {} if is_map(field) else []
        elif not field.has_presence:
            defaults[field.json_name] = write(field.default_value) if write else field.default_value
    return defaults, writers


def _field_writer(field: Any) -> _Writer | None:
    """Return the function that converts a field for JSON; None if it needs no conversion."""
    if not field.is_repeated:
        return _value_writer(field)
    if is_map(field):
        entry = _value_writer(field.message_type.fields_by_name["value"])
        return (lambda values: {key: entry(values[key]) for key in values}) if entry else dict
    item = _value_writer(field)
    return (lambda values: [item(each) for each in values]) if item else list


def _value_writer(field: Any) -> _Writer | None:
    match field.type:
        case FieldDescriptor.TYPE_MESSAGE if field.message_type is Timestamp.DESCRIPTOR:
            return _write_time
        case FieldDescriptor.TYPE_MESSAGE:
            is_text = field.message_type.full_name in TEXT_MESSAGES
            return methodcaller("ToJsonString") if is_text else _to_object
        case FieldDescriptor.TYPE_ENUM:
            names = {number: it.name for number, it in field.enum_type.values_by_number.items()}
            # A newer control node can send a value that has no name here.
            return lambda number: names.get(number, number)
        case FieldDescriptor.TYPE_BYTES:
            return lambda data: base64.b64encode(data).decode()
        case FieldDescriptor.TYPE_DOUBLE | FieldDescriptor.TYPE_FLOAT:
            return _write_number
    return None


def _write_number(number: float) -> msgspec.Raw | str:
    """Return a number as Python writes it, or "NaN" or "Infinity" as a string."""
    return msgspec.Raw(repr(number)) if math.isfinite(number) else json.dumps(number)


def _write_time(time: Timestamp) -> str:
    """Like `ToJsonString`, which takes half of the time for the list of a directory."""
    seconds = time.seconds
    nanos = time.nanos
    if not (0 <= seconds < 2**32 and 0 <= nanos < 10**9):
        return time.ToJsonString()
    fraction = f".{nanos:09}".removesuffix("000").removesuffix("000") if nanos else ""
    return f"{_write_seconds(seconds)}{fraction}Z"


@functools.lru_cache(maxsize=256)  # the times of a file, and of its neighbours, are often close
def _write_seconds(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat().removesuffix("+00:00")


async def write_json(message: Message) -> bytes:
    """Like `to_json`, but does not block the event loop."""
    return await convert(message.ByteSize(), partial(to_json, message))


async def convert(size: int, function: Callable[[], Result]) -> Result:
    """Call a function that reads or writes JSON, without blocking the event loop.

    Args:
        size: Size of the JSON or of the message in bytes.
        function: The function.
    """
    if size <= LARGE_BYTES:
        await loop_turns.checkpoint()
        return function()
    payer = loop_turns.payer.get()
    async with contextlib.nullcontext() if payer is None else payer.large_message:
        return await run_in_thread(function, pool=_converter)


def read_json(body: bytes | str, message: Message) -> None:
    """Read the JSON of a message into `message`. An empty body is an empty message.

    Raises:
        InvalidArgumentError: It is not JSON, does not fit, or has too many values.
    """
    if not body:
        return
    values = parse_json(body.encode() if isinstance(body, str) else body)
    if not isinstance(values, dict):
        raise InvalidArgumentError("the body must be a JSON object")
    _fill(message, values)


def _fill(message: Message, values: dict[str, Any]) -> None:
    try:
        json_format.ParseDict(values, message, max_recursion_depth=_DEPTH_MAX)
    except Exception as error:  # noqa: BLE001 - protobuf raises many types for wrong values
        # Protobuf's error often names neither the field nor what it expects.
        with contextlib.suppress(ValueError, RecursionError):
            check_shape(values, message.DESCRIPTOR)
        text = shorten(str(error).partition("\n")[0], 300)
        raise InvalidArgumentError(f"the body is not valid: {text}") from None


def read_requests(route: Route, body: bytes) -> Sequence[Message]:
    """Return the messages in the body of a request.

    It is one JSON object. If the RPC has a stream of requests, it can also be an array of them.
    """
    request = route.new_request()
    if route.is_upload or not route.rpc.client_streaming or not body.lstrip().startswith(b"["):
        if body:
            target: Any = request if route.body == "*" else getattr(request, route.body)
            read_json(body, target)
        return [request]
    parts = parse_json(body)
    if len(parts) > BATCH_ITEMS_MAX:
        raise InvalidArgumentError(f"the body has more than {BATCH_ITEMS_MAX} messages")
    requests = []
    for number, part in enumerate(parts):
        if not isinstance(part, dict):
            raise InvalidArgumentError(f"item {number} of the body must be a JSON object")
        message = route.new_request()
        _fill(message, part)
        requests.append(message)
    return requests or [request]


def set_field(message: Message, name: str, value: bytes) -> None:
    """Set a field to the value of a query parameter, or of a part of the path.

    Args:
        message: The message to change.
        name: Name of the field, in camelCase or as in the proto. Dots lead into nested messages and
            maps: `labelSelector.app`, which can also be `labelSelector[app]`.
        value: The text. For a field with bytes, these bytes. A repeated field gets one more value.

    Raises:
        InvalidArgumentError: There is no such field, or it cannot have this value.
    """
    target: Any = message
    if name.endswith("]"):
        name = name[:-1].replace("[", ".", 1)
    first, _, rest = name.partition(".")
    while True:
        fields = target.DESCRIPTOR
        field = fields.fields_by_camelcase_name.get(first) or fields.fields_by_name.get(first)
        if field is None:
            raise InvalidArgumentError(f"{shorten(name)}: there is no such field", field=name[:100])
        if field.message_type is None or field.message_type.full_name in TEXT_MESSAGES:
            break
        if is_map(field):
            if not rest:
                raise InvalidArgumentError(f"{name}: write {name}.KEY=VALUE", field=name)
            _set_entry(getattr(target, field.name), field, rest, _to_text(name, value))
            return
        if field.is_repeated or not rest:
            raise InvalidArgumentError(f"{name}: it cannot be in the query", field=name)
        target = getattr(target, field.name)
        first, _, rest = rest.partition(".")
    if rest:
        raise InvalidArgumentError(f"{shorten(name)}: there is no such field", field=name[:100])
    _set_value(target, field, name, value)


def _set_entry(entries: Any, field: Any, key: str, value: str) -> None:
    value_type = field.message_type.fields_by_name["value"].type
    if value_type != FieldDescriptor.TYPE_STRING:
        raise InvalidArgumentError(f"{field.name}: it cannot be in the query", field=field.name)
    entries[key] = value


def _set_value(target: Any, field: FieldDescriptor, name: str, value: bytes) -> None:
    try:
        if field.message_type is not None:
            getattr(target, field.name).FromJsonString(_to_text(name, value))
            return
        converted = _convert(field, name, value)
        if field.is_repeated:
            getattr(target, field.name).append(converted)
        else:
            setattr(target, field.name, converted)
    except (ValueError, TypeError, KeyError, OverflowError):
        text = shorten(value.decode(errors="replace"))
        raise InvalidArgumentError(f"{name}: {text} is not a valid value", field=name) from None


def _convert(field: Any, name: str, value: bytes) -> Any:
    """Return a value for a field.

    Raises:
        ValueError: The text is not a valid value for the field.
        KeyError: The text is not a valid value for the field.
    """
    if field.type == FieldDescriptor.TYPE_BYTES:
        return value
    text = _to_text(name, value)
    kind = field.cpp_type
    if kind == FieldDescriptor.CPPTYPE_STRING:
        return text
    if kind == FieldDescriptor.CPPTYPE_BOOL:
        return _BOOLEANS[text]
    if kind == FieldDescriptor.CPPTYPE_ENUM and (known := field.enum_type.values_by_name.get(text)):
        return known.number
    if kind in _INTEGERS or kind == FieldDescriptor.CPPTYPE_ENUM:
        return parse_integer(text, signed=True)
    return parse_decimal(text, signed=True)


def _to_text(name: str, value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise InvalidArgumentError(f"{name}: the value is not UTF-8", field=name) from None
