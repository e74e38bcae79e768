"""Reads env files as Docker Compose does."""

import re
from collections import ChainMap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from prism_client.compose.documents import read_file
from prism_client.compose.model import ComposeFileError
from prism_client.compose.variables import Expander
from prism_contract.numerals import parse_integer
from prism_contract.text_files import FILE_BYTES_MAX, TextFileError, require_utf8

#: It is an error if the values of an env file expand to more characters in total.
_VALUES_CHARACTERS_MAX: Final = 4 * FILE_BYTES_MAX
#: White space within a line.
_BLANKS: Final = r"\t\v\f\r \x85\xa0"
_SKIPPED: Final = re.compile(r"(?:\s|#.*)*")
_ASSIGNMENT: Final = re.compile(
    rf"""(?:export(?=[\t\f\r ])[{_BLANKS}]+)?([\w.\[\]-]+)[{_BLANKS}]*(?:$|[=:][{_BLANKS}]*
    (?:'((?:[^'\\]|\\[\s\S])*)' | "((?:[^"\\]|\\[\s\S])*)" | ((?![{_BLANKS}'"]).*)))""",
    re.VERBOSE | re.MULTILINE,
)
_ESCAPE: Final = re.compile(r"\\(?:0([0-3][0-7]{2})|0([0-9]{0,3})|(.))")
_ESCAPES: Final = dict(zip('abfnrtv"\\$', (*'\a\b\f\n\r\t\v"\\', "$$"), strict=True))


def add_variables(variables: Expander, files: Sequence[Path]) -> Expander:
    """Return the variables with those from env files added, which have lower precedence."""
    from_files: dict[str, str] = {}
    for file in files:
        from_files |= read_env_file(file, variables, from_files)
    return Expander({**from_files, **variables.values}, variables.warnings)


def read_env_file(path: Path, known: Expander, earlier: Mapping[str, str]) -> dict[str, str]:
    """Read a file with lines such as NAME=VALUE. Its comments may have any encoding.

    `earlier` has the variables from earlier files. `known` takes precedence over them.

    Raises:
        ComposeError: A line is invalid, or the values are too long.
    """
    text = read_file(path, keeps_bytes=True)
    end = 0
    line = 1
    counted = 0
    characters = 0
    variables: dict[str, str] = {}
    inner = Expander(ChainMap({}, known.values, variables, earlier), known.warnings)  # type: ignore[arg-type]
    while (skipped := _SKIPPED.match(text, end)) and (start := skipped.end()) < len(text):
        line += text.count("\n", counted, start)
        counted = start
        where = f"{path}: line {line}"
        if (match := _ASSIGNMENT.match(text, start)) is None:
            _require_utf8(text[start:].partition("\n")[0], path, line)
            raise ComposeFileError(f"{where}: use NAME=VALUE, and close each quote")
        name, single, double, plain = match.groups()
        end = match.end()
        plain = plain and plain.partition(" #")[0].rstrip()
        _require_utf8(single or double or plain or "", path, line)
        if single is not None:
            variables[name] = single.replace("\\'", "'")
        elif double is not None:
            variables[name] = inner.expand(_ESCAPE.sub(_unescape, double), f"{where}: {name}")
        elif plain is not None:
            variables[name] = inner.expand(plain, f"{where}: {name}")
        elif name in inner.values:
            variables[name] = inner.values[name]
        characters += len(variables.get(name, ""))
        if characters > _VALUES_CHARACTERS_MAX:
            raise ComposeFileError(f"{path}: its values are too long: more than 4 MiB in total")
    return variables


def read_raw_file(path: Path, known: Expander) -> dict[str, str]:
    """Read an env file with `format: raw`: each value is the rest of its line.

    Raises:
        ComposeError: A line is invalid.
    """
    variables = {}
    for number, line in enumerate(read_file(path, keeps_bytes=True).split("\n"), 1):
        text = line.removesuffix("\r").lstrip()
        if not text or text.startswith("#"):
            continue
        _require_utf8(text, path, number)
        name, equals, value = text.partition("=")
        if not name or " " in name or "\t" in name:
            raise ComposeFileError(f"{path}: line {number}: use NAME=VALUE, with no space in NAME")
        if equals:
            variables[name] = value
        elif name in known.values:
            variables[name] = known.values[name]
    return variables


def _unescape(match: re.Match[str]) -> str:
    octal, digits, character = match.groups()
    if octal:
        return chr(parse_integer(octal, base=8))
    # Docker Compose drops the zero of a number that is not a character.
    return _ESCAPES.get(character, match[0]) if digits is None else f"\\{digits}"


def _require_utf8(text: str, path: Path, line: int) -> None:
    try:
        require_utf8(text, str(path), line)
    except TextFileError as error:
        raise ComposeFileError(error.message) from None
