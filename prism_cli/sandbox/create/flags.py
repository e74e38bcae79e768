"""The flags that describe a new sandbox. They are derived from the table of options."""

import inspect
from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal

import typer

from prism_cli.completion import (
    complete_image,
    complete_node,
    complete_sandbox,
    complete_secret,
    complete_volume,
)
from prism_cli.terminal.quantities import parse_pairs
from prism_client.options.kinds import Shape
from prism_client.options.table import OPTIONS, Option
from prism_contract.names import shorten
from prism_contract.numerals import is_integer, parse_integer

_SHORT_FLAGS: Final = {"env": "-e", "labels": "-l", "volumes": "-v"}
_COMPLETIONS: Final = {
    "image": complete_image,
    "near": complete_sandbox,
    "node": complete_node,
    "secrets": complete_secret,
    "volumes": complete_volume,
}
#: Correct pairs, for error messages.
_EXAMPLES: Final = {"env": "MODE=test", "labels": "team=search", "node_selector": "disk=ssd"}
#: The Python type of a flag. All flags with a list are repeatable.
_TYPES: Final[dict[Shape, Any]] = {
    Shape.SWITCH: bool,
    Shape.TEXT: str,
    Shape.QUANTITY: str,
    Shape.NUMBER: int,
    Shape.NUMBERS: list[int],
}


def parameters(*names: str, **other_help: str) -> list[inspect.Parameter]:
    """Return the flags of these options for `takes_options`; without names, all of them.

    Args:
        names: The options that have their usual help.
        other_help: Further options, each with another help text, which names no default.
    """
    options = [it for it in OPTIONS.values() if not names or it.name in names]
    options[:0] = (OPTIONS[name]._replace(help=it, default="") for name, it in other_help.items())
    kind = inspect.Parameter.KEYWORD_ONLY
    return [
        inspect.Parameter(it.name, kind, default=None, annotation=_annotation(it)) for it in options
    ]


def _annotation(option: Option) -> Any:
    kind = option.kind
    value_type: Any = Literal[kind.words] if kind.words else _TYPES.get(kind.shape, list[str])
    text = option.help
    if value_type in (list[str], list[int]):
        first, dot, rest = f"{text} ".partition(". ")
        text = f"{first}; repeatable{dot}{rest}".rstrip()
    least, most = kind.limits or (None, None)
    flag = typer.Option(
        option.flag,
        *_SHORT_FLAGS.get(option.name, "").split(),
        metavar=kind.unit or None,
        help=f"{text}  [default: {option.default}]" if option.default else text,
        min=least,
        max=most,
        autocompletion=_COMPLETIONS.get(option.name),
    )
    return Annotated[value_type | None, flag]


def read_flags(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options for the flags that were given. `make_request` checks their values.

    Raises:
        BadParameter: A flag does not have the form of its option.
    """
    options: dict[str, Any] = {}
    for name, value in given.items():
        if value is None or value is False:
            continue
        option = OPTIONS[name]
        if option.kind.shape is Shape.PAIRS:
            options[name] = parse_pairs(value, option.flag, _EXAMPLES.get(name, "a=b"))
        elif option.kind.shape is Shape.COUNTS:
            options[name] = _read_counts(value, option)
        else:
            options[name] = value
    return options


def _read_counts(texts: list[str], option: Option) -> dict[str, int]:
    """Return the number of each kind, from texts KIND[=NUMBER]."""
    counts: dict[str, int] = {}
    for text in texts:
        kind, equals, number = text.partition("=")
        if kind in counts or (equals and not (is_integer(number) and parse_integer(number))):
            problem = "is given twice" if kind in counts else "is not KIND=NUMBER"
            advice = f"write {kind}=2 for two {option.name}; the node chooses which"
            raise flag_error(option, f"{shorten(text)} {problem}; {advice}")
        counts[kind] = parse_integer(number or "1")
    return counts


def flag_error(option: Option, problem: str) -> typer.BadParameter:
    """Return the usage error for the flag of an option."""
    return typer.BadParameter(problem, param_hint=f"'{option.flag}'")
