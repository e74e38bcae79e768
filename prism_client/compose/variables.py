"""Replaces variables in the texts of a compose file, and reads files with variables."""

import re
from collections import ChainMap
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from prism_client.compose.model import ComposeError
from prism_formats.archive import links

#: Variables that are nested deeper, as in `${A:-${B}}`, are an error.
_DEPTH_MAX: Final = 30
#: It is an error if variables expand a text to more characters.
_TEXT_MAX: Final = 64 * 1024
#: A file is read into memory as a whole. A larger one is refused.
_FILE_BYTES_MAX: Final = 2**20
#: It is an error if the values of an env file expand to more characters in total.
_VALUES_CHARACTERS_MAX: Final = 4 * _FILE_BYTES_MAX
_START: Final = re.compile(r"\$(?:(\$)|([A-Za-z_]\w*)|\{(?:([A-Za-z_]\w*)(:?[-?+])?)?)", re.ASCII)
_SKIPPED: Final = re.compile(r"(?:\s|#.*)*")
_ASSIGNMENT: Final = re.compile(
    r"""(?:export[ \t]+)?([\w.\[\]-]+)[ \t]*(?:$|[=:][ \t]*
    (?:'((?:[^'\\]|\\[\s\S])*)' | "((?:[^"\\]|\\[\s\S])*)" | ((?![ \t'"]).*)))""",
    re.VERBOSE | re.MULTILINE,
)
_ESCAPES: Final = dict(zip('abfnrtv"\\$', (*'\a\b\f\n\r\t\v"\\', "$$"), strict=True))


class Expander:
    """Replaces variables in texts: $NAME, ${NAME}, ${NAME:-default} and so on.

    Args:
        values: The values of the variables.
        warnings: Gets a line for each variable without a value.
    """

    def __init__(self, values: Mapping[str, str], warnings: list[str]) -> None:
        self.values = values
        self.warnings = warnings

    def expand(self, text: str, where: str, depth: int = 0) -> str:
        """Return a text with all variables replaced.

        Raises:
            ComposeError: A variable is invalid, or must have a value and has none.
        """
        if depth > _DEPTH_MAX:
            raise ComposeError(f"{where}: too deeply nested variables")
        result = ""
        end = 0
        while match := _START.search(text, end):
            result += text[end : match.start()]
            end = match.end()
            dollar, plain, braced, operator = match.groups()
            operand = ""
            if not dollar and not plain:
                close = _closing_brace(text, end)
                if not braced or close < 0 or (not operator and close != end):
                    raise ComposeError(f"{where}: {text!r} has an invalid variable")
                operand = text[end:close]
                end = close + 1
            result += dollar or self._replace(
                plain or braced, operator or "", operand, where, depth
            )
            if len(result) > _TEXT_MAX:
                raise ComposeError(f"{where}: longer than {_TEXT_MAX} characters")
        return result + text[end:]

    def _replace(self, name: str, operator: str, operand: str, where: str, depth: int) -> str:
        value = self.values.get(name)
        is_set = value is not None and (value != "" or not operator.startswith(":"))
        if operator.endswith("+"):
            return self.expand(operand, where, depth + 1) if is_set else ""
        if is_set:
            return value or ""
        if operator.endswith("-"):
            return self.expand(operand, where, depth + 1)
        if operator:
            reason = f": {self.expand(operand, where, depth + 1)}" if operand else ""
            raise ComposeError(f"{where}: the variable {name} has no value{reason}")
        self.warnings.append(f"the variable {name} is not set, so it is an empty text")
        return ""

    def read_file(self, path: Path, earlier: Mapping[str, str] = {}) -> dict[str, str]:
        """Read a file with lines such as NAME=VALUE, as `env_file` names them.

        `earlier` has the variables from earlier files. `self.values` takes precedence over them.

        Raises:
            ComposeError: A line is invalid, or the values are too long.
        """
        text = read_limited(path).replace("\r\n", "\n")
        end = 0
        characters = 0
        variables: dict[str, str] = {}
        inner = Expander(ChainMap({}, self.values, variables, earlier), self.warnings)  # type: ignore[arg-type]
        while (skipped := _SKIPPED.match(text, end)) and skipped.end() < len(text):
            match = _ASSIGNMENT.match(text, skipped.end())
            if match is None:
                line = text.count("\n", 0, skipped.end()) + 1
                raise ComposeError(f"{path}: line {line}: use NAME=VALUE, and close each quote")
            name, single, double, plain = match.groups()
            end = match.end()
            where = f"{path}: {name}"
            if single is not None:
                variables[name] = single.replace("\\'", "'")
            elif double is not None:
                unescaped = re.sub(r"\\(.)", lambda each: _ESCAPES.get(each[1], each[0]), double)
                variables[name] = inner.expand(unescaped, where)
            elif plain is not None:
                variables[name] = inner.expand(plain.partition(" #")[0].rstrip(), where)
            elif name in inner.values:
                variables[name] = inner.values[name]
            characters += len(variables.get(name, ""))
            if characters > _VALUES_CHARACTERS_MAX:
                raise ComposeError(f"{path}: its values are too long: more than 4 MiB in total")
        return variables


def _closing_brace(text: str, start: int) -> int:
    """Return the position of the brace that ends a variable; −1 if there is none."""
    depth = 1
    last = -1
    for position in range(start, len(text)):
        if text[position] == "{":
            depth += 1
        elif text[position] == "}":
            depth -= 1
            last = position
            if not depth:
                break
    return last


def read_limited(path: Path) -> str:
    """Return the text of a file of at most 1 MiB.

    Raises:
        ComposeError: It cannot be read, or is too large.
    """
    try:
        links.resolve(path)
        with path.open("rb") as file:
            data = file.read(_FILE_BYTES_MAX + 1)
        if len(data) > _FILE_BYTES_MAX:
            raise ComposeError(f"{path}: larger than 1 MiB")
        return data.decode("utf-8-sig")
    except OSError as error:
        raise ComposeError(f"{path}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise ComposeError(f"{path}: is not UTF-8 text") from None
