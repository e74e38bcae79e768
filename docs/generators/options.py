"""Writes the entries of docs/options.md from the table of options and from `SandboxOptions`."""

import inspect
import re
from collections.abc import Iterator
from typing import Final

import click

from prism_cli.sandbox.create.spec_file import _KEYS as FILE_KEYS
from prism_client import SandboxOptions
from prism_client.compose.service import _PRISM_KEYS as COMPOSE_KEYS
from prism_client.options.table import OPTIONS

#: The SDK takes the image as its first argument.
_SDK_TYPES: Final = {"image": str, **SandboxOptions.__annotations__}


def option_entries(create: click.Command) -> str:
    """Return an index and a section for each option. `create` is `prismctl create`."""
    attributes = inspect.cleandoc(SandboxOptions.__doc__ or "").partition("Attributes:")[2]
    in_sdk = dict(re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", attributes, re.M))
    names = sorted({*OPTIONS, *_SDK_TYPES})
    lines = [", ".join(f"[`{name}`](#{name})" for name in names)]
    for name in names:
        # The SDK's text is the more detailed one.
        text = " ".join((in_sdk.get(name) or OPTIONS[name].help).split())
        text, _, default = text.partition(" Default: ")
        default = default.removesuffix(".") or (OPTIONS[name].default if name in OPTIONS else "")
        lines += ["", f"## `{name}`", "", _as_markdown(text), "", *_spellings(name, create)]
        if default:
            lines.append(f"- Default: {_as_markdown(default)}")
    return "\n".join(lines) + "\n"


def _spellings(name: str, create: click.Command) -> Iterator[str]:
    """Yield a line for each front end that has an option."""
    if name in _SDK_TYPES:
        annotation = inspect.formatannotation(_SDK_TYPES[name])
        annotation = re.sub(r"\b(collections\.abc|typing)\.", "", annotation)
        annotation = re.sub(r"^Union\[(\w+), (.*)\]$", r"\1 | \2", annotation).replace("'", '"')
        yield f"- SDK: `{name}: {annotation}`"
    flag = OPTIONS[name].flag if name in OPTIONS else f"--{name}"
    for each in create.params:
        if isinstance(each, click.Option) and flag in each.opts:
            unit = OPTIONS[name].kind.unit if name in OPTIONS else ""
            value = "" if each.is_flag else f" {unit or each.make_metavar(click.Context(create))}"
            repeatable = " (repeatable)" if each.multiple else ""
            yield f"- Flag: `{', '.join(each.opts)}{value}`{repeatable}"
    if name in FILE_KEYS:
        yield f"- Spec file: `{name}`"
    if name in COMPOSE_KEYS:
        yield f"- Compose: `{name}` in `x-prism`"


def _as_markdown(text: str) -> str:
    """Return a docstring's text with its lists, dictionaries, quoted values and flags as code."""
    code = r'`[^`]*`|(\[".*?"\]|\{".*?\}|"[^"]*"|--[a-z-]+)'
    return re.sub(code, lambda found: f"`{found[1]}`" if found[1] else found[0], text)
