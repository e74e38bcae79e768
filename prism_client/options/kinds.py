"""The kinds of values that options have, each with its type, its unit and its check."""

from collections.abc import Callable, Mapping
from enum import Enum, auto
from numbers import Integral
from typing import Any, Final, NamedTuple

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.arguments import (
    check_list,
    check_text,
    check_texts,
    parse_named,
    positive_duration,
    to_bytes,
    to_duration,
    to_millicores,
    to_seconds,
)
from prism_client.ports import public_labels
from prism_client.spec_texts import parse_volumes
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import HOST_IMAGE, shorten
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.quantities import (
    parse_byte_rate,
    parse_bytes,
    parse_priority,
    parse_small_bytes,
)

#: A larger number of devices is a typing error, and sums would overflow.
_DEVICES_MAX: Final = 10**8 - 1
_PORT_RANGE: Final = (1, 65_535)


class Shape(Enum):
    """How a value is written. A front end has one reader for each shape, and none for options."""

    SWITCH = auto()
    TEXT = auto()
    #: A number, or a text with a unit or a name.
    QUANTITY = auto()
    NUMBER = auto()
    TEXTS = auto()
    NUMBERS = auto()
    #: A mapping of texts to texts.
    PAIRS = auto()
    #: A mapping of texts to numbers.
    COUNTS = auto()


class Kind(NamedTuple):
    """A kind of value.

    Attributes:
        shape: How a value is written.
        unit: The unit or the form of a value, for the help, such as SIZE.
        parse: Takes the name of an option and its value, checks the value, and returns the value
            of the field. None leaves the field unset.
        words: The allowed texts, if there are only a few.
        limits: The smallest and the largest whole number.
    """

    shape: Shape
    unit: str
    parse: Callable[[str, Any], Any]
    words: tuple[str, ...] = ()
    limits: tuple[int, int] | None = None


def text(unit: str) -> Kind:
    """Return the kind of a text that the server checks."""
    return Kind(Shape.TEXT, unit, lambda name, value: check_text(name, value) or None)


def texts(unit: str, parse_item: Callable[[str], Any] = str) -> Kind:
    """Return the kind of a list of texts."""

    def parse(name: str, values: Any) -> list[Any] | None:
        return [parse_item(check_text(name, each)) for each in _items(name, values)] or None

    return Kind(Shape.TEXTS, unit, parse)


def choice(**values: int) -> Kind:
    """Return the kind of a word that stands for a value of an enum. 0 leaves the field unset."""

    def parse(name: str, word: Any) -> int | None:
        if not isinstance(word, str) or word not in values:
            given = shorten(str(word))
            raise InvalidArgumentError(f"{name} must be one of {', '.join(values)}, not {given}")
        return values[word] or None

    return Kind(Shape.TEXT, "", parse, words=tuple(values))


def number(unit: str, least: int, most: int) -> Kind:
    """Return the kind of a whole number in a range. 0 selects the default."""

    def parse(name: str, value: Any) -> int | None:
        return _check_number(name, value, least, most) if value != 0 else None

    return Kind(Shape.NUMBER, unit, parse, limits=(least, most))


def _size(parse_text: Callable[[str], int]) -> Kind:
    def parse(name: str, size: Any) -> int:
        is_text = isinstance(size, str)
        return parse_named(name, parse_text, size) if is_text else to_bytes(name, size)

    return Kind(Shape.QUANTITY, "SIZE", parse)


def _items(name: str, values: Any) -> list[Any]:
    check_list(name, values)
    if values and isinstance(values, Mapping | bool):  # a dictionary would lose its values
        raise TypeError(f"{name}: must be a list, not a {type(values).__name__}")
    return list(values or ())


def _check_number(name: str, value: Any, least: int, most: int) -> int:
    if not isinstance(value, Integral) or isinstance(value, bool):
        raise TypeError(f"{name}: {value!r} must be a whole number")
    if not least <= int(value) <= most:
        raise InvalidArgumentError(f"must be from {least} to {most}, not {value}")
    return int(value)


def _switch(name: str, value: Any) -> bool | None:
    if value not in (True, False):
        raise TypeError(f"{name}: {value!r} must be True or False")
    return True if value else None


def _read_only(name: str, value: Any) -> bool:
    if value not in (True, False, "seal"):
        raise TypeError(f'{name}: {value!r} must be True, False or "seal"')
    return bool(value)


def _start_command(name: str, args: Any) -> pb.StartCommand | None:
    if isinstance(args, bool):
        return pb.StartCommand() if args else None
    if isinstance(args, str):  # like the shell form of a Dockerfile's CMD
        if not args.strip():
            raise InvalidArgumentError("is empty")
        return pb.StartCommand(args=["/bin/sh", "-c", args])
    return pb.StartCommand(args=[check_text(name, each) for each in _items(name, args)])


def _ready_check(name: str, check: Any) -> pb.StartCommand:
    given = str(check) if type(check) is int else check_text(name, check)
    if is_integer(given, signed=True):
        return pb.StartCommand(ready_port=parse_integer(given, signed=True))
    return pb.StartCommand(ready_command=given)


def _public_ports(name: str, ports: Any) -> dict[str, str]:
    return public_labels(_check_number(name, each, *_PORT_RANGE) for each in _items(name, ports))


def _devices(name: str, counts: Any) -> dict[str, int]:
    if not isinstance(counts, Mapping):
        raise TypeError(f'{name}: {counts!r} must be a dictionary, such as {{"nvidia.com/gpu": 1}}')
    return {
        check_text(name, kind): _check_number(name, count, 0, _DEVICES_MAX)
        for kind, count in counts.items()
    }


def _volumes(name: str, given: Any) -> list[pb.VolumeMount]:
    """Take the SDK's paths by name, or texts NAME:PATH, which can mount one volume twice."""
    if not isinstance(given, list):
        return parse_volumes(check_texts(name, given) or {})
    mounts = []
    for each in given:
        volume, colon, path = check_text(name, each).partition(":")
        if not colon or not volume:
            advice = "write NAME:PATH, such as data:/data"
            raise InvalidArgumentError(f"{shorten(each)} is not a volume; {advice}")
        mounts += parse_volumes({volume: path})
    return mounts


SWITCH: Final = Kind(Shape.SWITCH, "", _switch)
#: A switch that sets a label.
LABEL_SWITCH: Final = Kind(Shape.SWITCH, "", lambda name, it: _switch(name, it) and "true")
READ_ONLY: Final = Kind(Shape.SWITCH, "", _read_only)
#: A switch, the arguments of the command, or a command for the shell.
START_COMMAND: Final = Kind(Shape.SWITCH, "", _start_command)
IMAGE: Final = Kind(
    Shape.TEXT, "IMAGE", lambda name, it: None if it == HOST_IMAGE else check_text(name, it)
)
PORT: Final = number("PORT", *_PORT_RANGE)
CPU: Final = Kind(Shape.QUANTITY, "CPU", to_millicores)
SIZE: Final = _size(parse_bytes)
SMALL_SIZE: Final = _size(parse_small_bytes)
BYTE_RATE: Final = _size(parse_byte_rate)
TIME: Final = Kind(Shape.QUANTITY, "TIME", positive_duration)
TIME_OR_ZERO: Final = Kind(
    Shape.QUANTITY, "TIME", lambda name, it: to_duration(to_seconds(name, it))
)
PRIORITY: Final = Kind(Shape.QUANTITY, "PRIORITY", lambda _, it: parse_priority(it))
READY_CHECK: Final = Kind(Shape.QUANTITY, "PORT|COMMAND", _ready_check)
PUBLIC_PORTS: Final = Kind(Shape.NUMBERS, "PORT", _public_ports, limits=_PORT_RANGE)
PAIRS: Final = Kind(Shape.PAIRS, "KEY=VALUE", check_texts)
DEVICES: Final = Kind(Shape.COUNTS, "KIND[=N]", _devices)
VOLUMES: Final = Kind(Shape.TEXTS, "NAME:PATH[:ro]", _volumes)
