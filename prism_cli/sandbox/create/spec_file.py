"""Reads YAML and JSON files that describe sandboxes for `prismctl create -f`.

The keys are the names of the options of `create`.
"""

import difflib
import json
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import typer

from prism_client.options.kinds import Shape
from prism_client.options.table import OPTIONS, Option
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.text_files import TextFileError, read_stream, read_text
from prism_formats.archive import links

#: Three times the size of a file with 100,000 sandboxes and their labels.
_FILE_BYTES_MAX: Final = 64 * 2**20
#: With aliases, a short file can expand to any number of values. This allows 100,000 sandboxes
#: with 100 values each.
_VALUES_MAX: Final = 10_000_000
#: Words that are flags besides true and false.
_FLAGS: Final = {"yes": True, "on": True, "no": False, "off": False}


def read_specs(path: str) -> list[dict[str, Any]]:
    """Return the options of each sandbox that a file describes.

    The key `snapshot` is added for a sandbox that starts from a snapshot.
    The path `-` is standard input.

    Raises:
        BadParameter: The file cannot be read, or its contents are wrong. The message has the line
            or the number of the item.
    """
    text = _read(path)
    name = "standard input" if path == "-" else path
    specs = [_arguments_of(entry) for entry in _entries(name, text)]
    if not specs:
        raise _usage_error(f"{name}: describes no sandbox")
    return specs


def _usage_error(message: str) -> typer.BadParameter:
    return typer.BadParameter(message, param_hint="'-f'")


def _read(path: str) -> str:
    try:
        if path == "-":
            return read_stream(sys.stdin.buffer, "standard input", bytes_max=_FILE_BYTES_MAX)
        links.resolve(path)
        return read_text(path, bytes_max=_FILE_BYTES_MAX)
    except OSError as error:
        raise _usage_error(f"{path}: {error.strerror or error}") from None
    except TextFileError as error:
        raise _usage_error(error.message) from None


# ── Parsing ──────────────────────────────────────────────────────────────────────────────────────


@dataclass(frozen=True, slots=True)
class _Entry:
    """One sandbox as the file describes it.

    Attributes:
        values: The values by key.
        locations: The prefix of error messages for each key, such as `sandboxes.yaml: line 3`.
    """

    values: Mapping[str, Any]
    locations: Mapping[str, str]


def _entries(path: str, text: str) -> Iterator[_Entry]:
    must_be_json = path.endswith(".json")
    may_be_json = text.lstrip()[:1] in ("{", "[") and not path.endswith((".yaml", ".yml"))
    if not must_be_json and not may_be_json:
        return _yaml_entries(text, path)
    try:
        data = json.loads(text, object_pairs_hook=_unique_pairs)
    except (json.JSONDecodeError, RecursionError) as error:
        if must_be_json:
            raise _usage_error(f"{path}: is not JSON: {error}") from None
        return _yaml_entries(text, path)  # its flow style also begins with { or [
    except _RepeatedKeyError as error:
        raise _usage_error(f"{path}: {shorten(error.key)} is given twice") from None
    except ValueError:
        raise _usage_error(f"{path}: has a number with too many digits") from None
    return _json_entries(data, path)


def _json_entries(data: Any, path: str) -> Iterator[_Entry]:
    is_list = isinstance(data, list)
    for index, values in enumerate(data if is_list else [data]):
        location = f"{path}: item {index}" if is_list else path
        if not isinstance(values, dict):
            raise _usage_error(f'{location}: is not an object such as {{"cpu": 1}}')
        yield _Entry(values, dict.fromkeys(values, location))


class _RepeatedKeyError(ValueError):
    def __init__(self, key: str) -> None:
        super().__init__(key)
        self.key = key


def _unique_pairs(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for key, value in pairs:
        if key in values:
            raise _RepeatedKeyError(key)
        values[key] = value
    return values


def _yaml_entries(text: str, path: str) -> Iterator[_Entry]:
    from prism_formats import yaml_nodes

    counted = 0

    def count(values: int) -> None:
        nonlocal counted
        counted += values
        if counted > _VALUES_MAX:
            raise yaml_nodes.YamlError(None, yaml_nodes.TOO_MANY)

    def convert(node: Any, depth: int) -> Any:
        count(_VALUES_MAX if depth > yaml_nodes.DEPTH_MAX else 1)
        if node.id == "sequence":
            return [convert(each, depth + 1) for each in node.value]
        if node.id == "mapping":
            pairs = yaml_nodes.entries(node, count).items()
            return {key: convert(each, depth + 1) for key, (_, each) in pairs}
        value = yaml_nodes.to_scalar(node)
        # Only a decimal integer is a number. Other forms stay as written, such as 022 and 1.10.
        is_text = type(value) is float or (type(value) is int and str(value) != node.value)
        return node.value if is_text else value

    try:
        for document in yaml_nodes.parse(text):
            if document.id == "scalar" and yaml_nodes.to_scalar(document) is None:
                continue  # there is nothing between two lines with ---
            for node in document.value if document.id == "sequence" else [document]:
                if node.id != "mapping":
                    problem = "is not a mapping with keys such as cpu: 1"
                    raise yaml_nodes.YamlError(node.start_mark, problem)
                entries = yaml_nodes.entries(node, count).items()
                yield _Entry(
                    {name: convert(value, 1) for name, (_, value) in entries},
                    {name: f"{path}: line {key.start_mark.line + 1}" for name, (key, _) in entries},
                )
    except yaml_nodes.YamlError as error:
        raise _usage_error(f"{path}: {error}") from None


# ── Values ───────────────────────────────────────────────────────────────────────────────────────


def _arguments_of(entry: _Entry) -> dict[str, Any]:
    """Check the values of an entry, and return them as options."""
    arguments: dict[str, Any] = {}
    for key, value in entry.values.items():
        location = entry.locations[key]
        if key not in _KEYS:
            similar = difflib.get_close_matches(key.replace("-", "_"), _KEYS, 1)
            hint = f"; did you mean {similar[0]}?" if similar else f"; use {', '.join(_KEYS)}"
            raise _usage_error(f"{location}: unknown key {shorten(key)}{hint}")
        if value is None:
            continue
        try:
            arguments[key] = _READERS[_KEYS[key]](value)
            if key in OPTIONS:
                _check(OPTIONS[key], arguments[key])
        except typer.BadParameter as error:
            raise _usage_error(f"{location}: {key}: {error.message}") from None
    if args := arguments.pop("args", None):
        arguments["start_command"] = args
    elif not arguments.get("start_command") and arguments.get("stateless") is False:
        del arguments["stateless"]  # like a missing flag, it needs no start command
    if arguments.get("snapshot") == "":
        raise _usage_error(f"{entry.locations['snapshot']}: snapshot: is empty")
    if "snapshot" in arguments and "image" in arguments:
        raise _usage_error(
            f"{entry.locations['snapshot']}: snapshot: cannot be combined with image"
        )
    return arguments


def _check(option: Option, value: Any) -> None:
    """Check a value here, where its line is known. As in a flag, 0 does not select the default."""
    if value == 0 and (limits := option.kind.limits):
        raise typer.BadParameter(f"'0' is out of range: {limits[0]} to {limits[1]}")
    try:
        option.parse(value)
    except InvalidArgumentError as error:
        raise typer.BadParameter(option.problem(error)) from None


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise typer.BadParameter(f"{shorten(str(value))} is not text; put it in quotes")
    return value


def _quantity(value: Any) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise typer.BadParameter(f"{shorten(str(value))} is not a quantity")
    return str(value)


def _integer(value: Any) -> int:
    if type(value) is not int:
        raise typer.BadParameter(f"{shorten(str(value))} is not an integer")
    return value


def _integers(value: Any) -> list[int]:
    if not isinstance(value, list):
        raise typer.BadParameter("is not a list of integers")
    return list(map(_integer, value))


def _counts(value: Any) -> dict[str, int]:
    pairs = _pairs(value).items()
    return {key: _integer(parse_integer(it) if is_integer(it) else it) for key, it in pairs}


def _pairs(value: Any) -> dict[str, str]:
    if not isinstance(value, dict):
        raise typer.BadParameter("is not a mapping of keys to values")
    for key, item in value.items():
        if not isinstance(key, str) or isinstance(item, bool) or not isinstance(item, str | int):
            raise typer.BadParameter(f"{shorten(f'{key}: {item}')} is not text; put it in quotes")
    return {key: str(item) for key, item in value.items()}


def _texts(value: Any) -> list[str]:
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise typer.BadParameter("is not a list of texts")
    return value


def _flag(value: Any) -> bool:
    if isinstance(value, str) and value.lower() in _FLAGS:
        return _FLAGS[value.lower()]
    if not isinstance(value, bool):
        raise typer.BadParameter(f"{shorten(str(value))} is not true or false")
    return value


_READERS: Final[dict[Shape, Callable[[Any], Any]]] = {
    Shape.SWITCH: _flag,
    Shape.TEXT: _text,
    Shape.QUANTITY: _quantity,
    Shape.NUMBER: _integer,
    Shape.TEXTS: _texts,
    Shape.NUMBERS: _integers,
    Shape.PAIRS: _pairs,
    Shape.COUNTS: _counts,
}
#: The keys of the file, each with the shape of its value.
_KEYS: Final = {
    "name": Shape.TEXT,
    "snapshot": Shape.TEXT,
    "args": Shape.TEXTS,
    **{name: option.kind.shape for name, option in OPTIONS.items() if option.in_files},
}
