"""The words of an instruction, with quotes, escapes and variables as in a shell."""

import re
from collections.abc import Iterator, Mapping
from typing import Final

from prism_contract.names import shorten
from prism_formats.dockerfile.parser import DockerfileError

_NAME: Final = re.compile(r"[0-9]+|[-@*#?$!]|\w+")
_SPACE: Final = " \t"
#: Total length of the variable values in a word. Without a limit, repeated assignments such as
#: `A=$A$A$A` would grow exponentially.
_LENGTH_MAX: Final = 1 << 20
#: Maximum nesting depth, as in `${A:-${B:-…}}`. Each level uses Python's stack.
_DEPTH_MAX: Final = 50
#: Maximum length of a pattern and of its value, because a match can take the product of both.
_MATCHED_MAX: Final = 4096


class WordError(DockerfileError):
    """A word is invalid. The message does not name the line."""


def expand(text: str, variables: Mapping[str, str], escape: str = "\\") -> str:
    """Return a word with its quotes removed and its variables expanded.

    Raises:
        WordError: A quote or a brace is not closed, or a variable is missing.
    """
    return _Expander(text, variables, escape).expand()


def expand_text(text: str, variables: Mapping[str, str]) -> str:
    """Return the text of a heredoc with its variables expanded. Quotes are ordinary characters."""
    return _Expander(text, variables, "\\", has_quotes=False).expand()


def split(text: str, escape: str = "\\") -> list[str]:
    """Return the words of a text, which still have their quotes, escapes and variables."""
    return list(_split(text, escape))


def quote(text: str) -> str:
    """Return a word that `expand` turns into this text."""
    for special in '\\"$':
        text = text.replace(special, f"\\{special}")
    return f'"{text}"'


def split_pairs(text: str, escape: str = "\\") -> list[tuple[str, str]]:
    """Return the names and values in `A=1 B="x y"`, or in the old form `A x y`.

    Raises:
        WordError: A pair has no name, or no value.
    """
    words = split(text, escape)
    if words and "=" not in words[0]:
        value = text.strip().removeprefix(words[0]).strip()
        if not value:
            raise WordError(f"{shorten(words[0])} has no value: use NAME=VALUE")
        return [(words[0], value)]
    pairs = [word.partition("=") for word in words]
    for name, equals, _ in pairs:
        if not name or not equals:
            raise WordError(f"{shorten(name) or '='} is not NAME=VALUE")
    return [(name, value) for name, _, value in pairs]


def _split(text: str, escape: str) -> Iterator[str]:
    word = ""
    quoted = ""
    position = 0
    while position < len(text):
        character = text[position]
        position += 1
        if character == escape and quoted != "'" and position < len(text):
            word += character + text[position]
            position += 1
            continue
        if quoted:
            quoted = "" if character == quoted else quoted
        elif character in "'\"":
            quoted = character
        elif character in _SPACE:
            if word:
                yield word
            word = ""
            continue
        word += character
    if word:
        yield word


class _Expander:
    def __init__(
        self, text: str, variables: Mapping[str, str], escape: str, *, has_quotes: bool = True
    ) -> None:
        self._has_quotes = has_quotes
        self._text = text
        self._variables = variables
        self._escape = escape
        self._position = 0
        self._depth = 0
        #: Remaining budget for the values of variables, in characters.
        self._remaining_length = _LENGTH_MAX

    def expand(self, end: str = "", *, is_pattern: bool = False) -> str:
        """Return the text up to an end character, which is consumed.

        In a pattern, an escaped wildcard gets a backslash.
        """
        parts: list[str] = []
        while self._position < len(self._text):
            character = self._take()
            if character == end:
                return "".join(parts)
            if character == "'" and self._has_quotes:
                part = self._until_quote()
            elif character == '"' and self._has_quotes:
                part = self._double_quoted()
            else:
                part = self._plain(character)
                if is_pattern and character == self._escape:
                    part = f"\\{part}"
            parts.append(part)
        if end:
            raise WordError(f"{shorten(self._text)}: {end!r} is missing")
        return "".join(parts)

    def _take(self) -> str:
        self._position += 1
        return self._text[self._position - 1]

    def _plain(self, character: str) -> str:
        if character == self._escape:
            return self._take() if self._position < len(self._text) else ""
        return self._variable() if character == "$" else character

    def _variable(self) -> str:
        """Return the value of the variable after a `$`, and charge its length to the budget."""
        self._depth += 1
        if self._depth > _DEPTH_MAX:
            raise WordError(f"variables are nested more than {_DEPTH_MAX} levels deep")
        value = self._find_value()
        self._depth -= 1
        return self._count(value)

    def _count(self, value: str) -> str:
        self._remaining_length -= len(value)
        if self._remaining_length < 0:
            raise WordError(f"the variables in a word are longer than {_LENGTH_MAX >> 20} MiB")
        return value

    def _until_quote(self) -> str:
        end = self._text.find("'", self._position)
        if end < 0:
            raise WordError(f"{shorten(self._text)}: a quote is not closed")
        found = self._text[self._position : end]
        self._position = end + 1
        return found

    def _double_quoted(self) -> str:
        parts: list[str] = []
        while self._position < len(self._text):
            character = self._take()
            if character == '"':
                return "".join(parts)
            following = self._text[self._position : self._position + 1]
            if character == self._escape and following not in ('"', "$", self._escape):
                parts.append(character)
            else:
                parts.append(self._plain(character))
        raise WordError(f"{shorten(self._text)}: a quote is not closed")

    def _find_value(self) -> str:
        if self._text[self._position : self._position + 1] != "{":
            found = _NAME.match(self._text, self._position)
            if not found:
                return "$"
            self._position = found.end()
            return self._variables.get(found[0], "")
        found = _NAME.match(self._text, self._position + 1)
        if not found:
            raise WordError(f"{shorten(self._text)}: the name of a variable is missing")
        self._position = found.end()
        name = found[0]
        value = self._variables.get(found[0])
        operator = self._take() if self._position < len(self._text) else ""
        if operator == "}":
            return value or ""
        if operator in ("#", "%", "/"):
            return self._without_pattern(operator, value or "")
        if operator == ":":
            value = value or None  # an empty value counts as none
            operator = self._take() if self._position < len(self._text) else ""
        if operator not in ("-", "+", "?"):
            raise WordError(f"{shorten(self._text)}: ${{{name}…}} is not supported")
        word = self.expand("}")
        if operator == "+":
            return "" if value is None else word
        if operator == "?" and value is None:
            raise WordError(f"{name}: {word or 'it has no value'}")
        return word if value is None else value

    def _without_pattern(self, operator: str, value: str) -> str:
        """Remove or replace the match of a pattern, as in `${A#x*}`, `${A%x}` or `${A/x/y}`."""
        if is_double := self._text.startswith(operator, self._position):
            self._position += 1
        text = self.expand("/" if operator == "/" else "}", is_pattern=True)
        pattern = re.findall(r"\\?.", text, re.DOTALL)
        if max(len(value), len(pattern)) > _MATCHED_MAX:
            raise WordError(f"a pattern or its value has more than {_MATCHED_MAX} characters")
        if operator == "/":
            replacement = self.expand("}")
            found = re.compile(_translate(pattern, is_longest=True), re.DOTALL)
            if "*" not in pattern:
                count = 0 if is_double else 1
                return found.sub(lambda _: self._count(replacement), value, count=count)
            # A star matches anything. So a match can only begin at the first occurrence of the part
            # before it, and the longest match leaves no room for a second one.
            head = re.search(_translate(pattern[: pattern.index("*")], True), value, re.DOTALL)
            match = found.match(value, head.start()) if head else None
            return value[: match.start()] + replacement + value[match.end() :] if match else value
        if operator == "#":
            begin = re.match(_translate(pattern, is_double), value, re.DOTALL)
            return value[begin.end() :] if begin else value
        end = re.match(_translate(pattern[::-1], is_double), value[::-1], re.DOTALL)
        return value[: len(value) - end.end()] if end else value


def _translate(pattern: list[str], is_longest: bool) -> str:
    """Return a regular expression for a pattern with * and ?, which never backtracks exponentially.

    Args:
        pattern: The characters of the pattern. A character after a backslash is literal.
        is_longest: Whether to match as much as possible.
    """
    parts = [""]
    for each in pattern:
        if each != "*":
            parts[-1] += "." if each == "?" else re.escape(each[-1])
        elif parts[-1] or len(parts) == 1:
            parts.append("")
    first, *others = parts
    if not others:
        return first
    # Each star except the last can match as little as possible, without backtracking.
    # Python 3.10 has no atomic groups, so a lookahead and a backreference stand in for each.
    middle = "".join(f"(?=(?P<g{i}>.*?{part}))(?P=g{i})" for i, part in enumerate(others[:-1]))
    return f"{first}{middle}.*{'' if is_longest else '?'}{others[-1]}"
