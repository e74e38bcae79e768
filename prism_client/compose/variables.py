"""Replaces variables in the texts of a compose file."""

import re
from collections.abc import Mapping
from typing import Final

from prism_client.compose.model import ComposeError
from prism_contract.limits import ARGUMENT_BYTES_MAX

#: Variables that are nested deeper, as in `${A:-${B}}`, are an error.
_DEPTH_MAX: Final = 30
#: It is an error if variables expand a text to more characters. Linux passes no longer variable.
_TEXT_MAX: Final = ARGUMENT_BYTES_MAX
_START: Final = re.compile(r"\$(?:(\$)|([A-Za-z_]\w*)|\{(?:([A-Za-z_]\w*)(:?[-?+])?)?)", re.ASCII)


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


def _closing_brace(text: str, start: int) -> int:
    """Return the position of the brace that ends a variable; −1 if there is none.

    As in Docker Compose, the character after `{` does not count. If the braces of the line are not
    balanced, the last one ends the variable.
    """
    depth = 1
    last = -1
    is_skipped = False
    for position in range(start, len(text)):
        character = text[position]
        if character == "\n" and last >= 0:
            break
        if character == "}":
            last = position
        if not is_skipped:
            depth += {"{": 1, "}": -1}.get(character, 0)
        if not depth:
            break
        is_skipped = character == "{" and not is_skipped
    return last
