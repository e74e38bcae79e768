"""Finds the field of a request whose JSON has the wrong shape, and says what is expected there."""

import json
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message_factory import GetMessageClass

from prism_contract.errors import InvalidArgumentError

#: Protobuf's own messages that are a single string in JSON, and how errors describe them.
TEXT_MESSAGES: Final = {
    "google.protobuf.Timestamp": 'a time such as "2026-01-31T12:00:00Z"',
    "google.protobuf.Duration": 'a string with seconds, such as "90s"',
}
_SCALARS: Final = {
    FieldDescriptor.TYPE_STRING: "a string",
    FieldDescriptor.TYPE_BYTES: "a string in base64",
    FieldDescriptor.TYPE_BOOL: "true or false",
    FieldDescriptor.TYPE_INT32: "an integer of 32 bits",
    FieldDescriptor.TYPE_UINT32: "an unsigned 32-bit integer",
    FieldDescriptor.TYPE_INT64: "an integer of 64 bits",
    FieldDescriptor.TYPE_DOUBLE: "a number",
}


def is_map(field: Any) -> bool:
    """Return whether a field is a map."""
    return field.message_type is not None and bool(field.message_type.GetOptions().map_entry)


def check_shape(values: dict[str, Any], descriptor: Any, prefix: str = "") -> None:
    """Check each field of a JSON object against the descriptor of its message.

    This is slower than protobuf's parser, so call it only to explain a failure of that parser.

    Raises:
        InvalidArgumentError: A field does not exist, or its value does not fit.
    """
    for name, value in values.items():
        path = prefix + _printable(name)
        field = descriptor.fields_by_camelcase_name.get(_printable(name))
        field = field or descriptor.fields_by_name.get(_printable(name))
        if field is None:
            raise InvalidArgumentError(f"{path}: there is no such field", field=path)
        if value is None:
            continue  # the same as a missing field
        if is_map(field):
            entry = field.message_type.fields_by_name["value"]
            if not isinstance(value, dict):
                raise _mismatch(path, f"an object in which each value is {_describe(entry)}", value)
            for key, each in value.items():
                _check_value(each, entry, f"{path}[{_printable(key)}]")
        elif field.is_repeated:
            if not isinstance(value, list):
                raise _mismatch(path, f"an array in which each item is {_describe(field)}", value)
            for number, each in enumerate(value):
                _check_value(each, field, f"{path}[{number}]")
        else:
            _check_value(value, field, path)


def _check_value(value: Any, field: Any, path: str) -> None:
    """Check a single value: that of a field, or one item of an array or a map."""
    if field.message_type is None or field.message_type.full_name in TEXT_MESSAGES:
        if value is not None and _can_parse(value, field):
            return
    elif isinstance(value, dict):
        check_shape(value, field.message_type, f"{path}.")
        return
    takes_text = field.type in (field.TYPE_STRING, field.TYPE_BYTES, field.TYPE_ENUM) or (
        field.message_type is not None and field.message_type.full_name in TEXT_MESSAGES
    )
    raise _mismatch(path, _describe(field), value, takes_text=takes_text)


def _can_parse(value: Any, field: Any) -> bool:
    values = {field.name: [value] if field.is_repeated else value}
    try:
        json_format.ParseDict(values, GetMessageClass(field.containing_type)())
    # Protobuf raises SystemError for the name of an enum value with an unpaired surrogate.
    except (json_format.ParseError, TypeError, ValueError, OverflowError, SystemError):
        return False
    return True


def _describe(field: Any) -> str:
    """Return what a single value of a field must be."""
    if field.enum_type is not None:
        return "one of " + ", ".join(each.name for each in field.enum_type.values if each.number)
    if field.message_type is None:
        return _SCALARS[field.type]
    if field.message_type.full_name in TEXT_MESSAGES:
        return TEXT_MESSAGES[field.message_type.full_name]
    names = ", ".join(each.json_name for each in field.message_type.fields)
    return f"an object (fields: {names or 'none'})"


def _mismatch(
    path: str, expected: str, value: Any, *, takes_text: bool = False
) -> InvalidArgumentError:
    # The value itself stays out of the error, and thus out of logs: it can be a secret.
    kinds = {dict: "an object", list: "an array", str: "a string", int: "a number"}
    given = kinds.get(int if isinstance(value, float) else type(value)) or json.dumps(value)
    if isinstance(value, str) and takes_text:
        given = "another string"
    return InvalidArgumentError(f"{path}: expected {expected}, but got {given}", field=path)


def _printable(name: str) -> str:
    """Return a name from a request, short and without unpaired surrogates."""
    return name[:100].encode(errors="replace").decode()
