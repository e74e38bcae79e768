"""Kinds of options that many commands have."""

from typing import Any

import typer

from prism_cli.completion import complete_node
from prism_cli.terminal import quantities


def time_option(flag: str, text: str, *, may_be_zero: bool = False) -> Any:
    """Return an option for seconds. `text` is its help."""
    parser = quantities.parse_duration if may_be_zero else quantities.parse_positive_duration
    return typer.Option(flag, metavar="TIME", parser=parser, help=text)


def size_option(flag: str, text: str) -> Any:
    """Return an option for bytes."""
    return typer.Option(flag, metavar="SIZE", parser=quantities.parse_bytes, help=text)


def node_option(text: str) -> Any:
    """Return the option --node."""
    return typer.Option("--node", metavar="NODE", help=text, autocompletion=complete_node)
