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
    looks_like_json = text.lstrip()[:1] in ("{", "[") and not path.endswith((".yaml", ".yml"))
    if path.endswith(".json") or looks_like_json:
        yield from _json_entries(text, path)
    else:
        yield from _yaml_entries(text, path)


def _json_entries(text: str, path: str) -> Iterator[_Entry]:
    try:
        data = json.loads(text, object_pairs_hook=_unique_pairs)
    except (json.JSONDecodeError, RecursionError) as error:
        raise _usage_error(f"{path}: is not JSON: {error}") from None
    except _RepeatedKeyError as error:
        raise _usage_error(f"{path}: {shorten(error.key)} is given twice") from None
    except ValueError:
        raise _usage_error(f"{path}: has a number with too many digits") from None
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
    import yaml

    loader: Any = getattr(yaml, "CSafeLoader", yaml.SafeLoader)(text)
    loader.yaml_constructors = loader.yaml_constructors | {"tag:yaml.org,2002:int": _yaml_integer}
    try:
        while loader.check_node():
            document = loader.get_node()
            if document.tag == "tag:yaml.org,2002:null":
                continue  # there is nothing between two lines with ---
            is_list = isinstance(document, yaml.SequenceNode)
            for node in document.value if is_list else [document]:
                yield _yaml_entry(loader, node, path)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        line = f" line {mark.line + 1}:" if mark is not None else ""
        problem = getattr(error, "problem", None) or str(error)
        raise _usage_error(f"{path}:{line} is not YAML: {problem}") from None
    except RecursionError:
        raise _usage_error(f"{path}: is nested too deeply") from None
    finally:
        loader.dispose()


def _yaml_integer(loader: Any, node: Any) -> int | str:
    """Return a decimal integer. Other forms stay text: YAML reads 022 as 18, and 1:30 as 90."""
    number: int = loader.construct_yaml_int(node)
    return number if str(number) == node.value else str(node.value)


def _yaml_entry(loader: Any, node: Any, path: str) -> _Entry:
    import yaml

    if not isinstance(node, yaml.MappingNode):
        line = node.start_mark.line + 1
        raise _usage_error(f"{path}: line {line}: is not a mapping with keys such as cpu: 1")
    values: dict[str, Any] = {}
    locations: dict[str, str] = {}
    for key_node, value_node in node.value:
        location = f"{path}: line {key_node.start_mark.line + 1}"
        key = str(key_node.value)
        if key in values:
            raise _usage_error(f"{location}: {shorten(key)} is given twice")
        try:
            is_new = value_node not in loader.constructed_objects  # else `<<` is merged already
            if is_new and isinstance(value_node, yaml.MappingNode):
                _unique_pairs([(str(name.value), item) for name, item in value_node.value])
            values[key] = loader.construct_object(value_node, deep=True)
        except _RepeatedKeyError as error:
            raise _usage_error(f"{location}: {key}: {shorten(error.key)} is given twice") from None
        except (ValueError, LookupError, AttributeError, ArithmeticError) as error:
            # PyYAML raises these for a value that looks like a date or a number but is not valid.
            raise _usage_error(f"{location}: {key}: {error}; put quotes around text") from None
        locations[key] = location
    return _Entry(values, locations)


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
