"""Parses the YAML of compose files and spec files.

libyaml reads the syntax, as its port to Go does in Docker Compose. PyYAML builds the nodes, but not
the values: it would read them as YAML 1.1, in which `NO` is false and `12:30` is 750.

PyYAML is optional and slow to import, so import this module only when there is a file to read.
"""

import re
from collections.abc import Callable
from typing import Any, Final

import yaml
from yaml.composer import Composer

from prism_contract.names import shorten

#: Deeper nesting is refused. It also ends an alias that refers to itself.
DEPTH_MAX: Final = 30
#: Tag of a collection, or of a scalar without quotes, whose type depends on its text.
PLAIN: Final = "?"
_STANDARD: Final = "tag:yaml.org,2002:"
_TAGS: Final = frozenset(
    {PLAIN, *(_STANDARD + each for each in ("str", "int", "float", "bool", "null", "seq", "map"))}
)
_WORDS: Final = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}
_INTEGER: Final = re.compile(r"[-+]?(?:(0[0-7]+)|0x[0-9a-f]+|0o[0-7]+|0b[01]+|0|[1-9][0-9]*)")
_FLOAT: Final = re.compile(r"[-+]?(?:\.[0-9]+|[0-9]+(?:\.[0-9]*)?)(?:e[-+]?[0-9]+)?")
#: A longer scalar stays a text, even if it looks like a number.
_NUMBER_LENGTH_MAX: Final = 300
#: An anchor or an alias, with the characters that Docker Compose allows in its name.
_ANCHOR: Final = re.compile(r"[&*](?:(?![,:\[\]{}])[!-~])+")
#: Stands for a character that libyaml does not allow in such a name, with its code.
_ENCODED: Final = "_--{:02x}--_"
_CODE: Final = re.compile(r"_--([2-7][0-9a-f])--_")
#: A text is parsed again after each call of `_respell`, up to this many characters in all.
_REPEATED_CHARACTERS_MAX: Final = 2**21
TOO_MANY: Final = "the file has too many or too deeply nested values"


class YamlError(ValueError):
    """A text is not valid YAML. The message begins with the line."""

    def __init__(self, mark: Any, problem: str) -> None:
        super().__init__(f"line {mark.line + 1}: {problem}" if mark else problem)


class _Composer(Composer):
    """Builds nodes from the events of a parser.

    The composer in PyYAML's C code refuses a repeated anchor, and deep nesting crashes it.
    """

    def __init__(self, text: str, tags: frozenset[str]) -> None:
        super().__init__()
        parser = getattr(yaml, "CBaseLoader", yaml.BaseLoader)(text)
        self.check_event = parser.check_event
        self.peek_event = parser.peek_event
        self.get_event = parser.get_event
        self._tags = tags
        self._depth = 0

    def documents(self) -> list[Any]:
        """Return the top node of each document. As in Docker Compose, they share their anchors."""
        anchors = self.anchors
        nodes = []
        while self.check_node():
            self.anchors = anchors
            nodes.append(self.get_node())
        return nodes

    def compose_node(self, parent: Any, index: Any) -> Any:
        event = self.peek_event()
        if not isinstance(event, yaml.AliasEvent):
            self.anchors.pop(event.anchor, None)
        elif event.anchor not in self.anchors:
            name = _CODE.sub(lambda it: bytes.fromhex(it[1]).decode(), event.anchor or "")
            problem = f"there is no anchor {shorten(name)}; put a text that begins with * in quotes"
            raise YamlError(event.start_mark, f"is not YAML: {problem}")
        if self._depth > DEPTH_MAX:
            raise YamlError(event.start_mark, TOO_MANY)
        node: Any = super().compose_node(parent, index)
        if node.tag not in self._tags:
            raise YamlError(node.start_mark, f"the tag {node.tag} is not supported")
        return node

    def descend_resolver(self, _parent: Any, _index: Any) -> None:
        self._depth += 1

    def ascend_resolver(self) -> None:
        self._depth -= 1

    def resolve(self, kind: Any, _value: Any, implicit: Any) -> str:
        return PLAIN if kind is not yaml.ScalarNode or implicit[0] else f"{_STANDARD}str"


def parse(text: str, tags: frozenset[str] = frozenset()) -> list[Any]:
    """Return the top node of each document. `tags` are allowed besides the standard ones.

    Raises:
        YamlError: The text is not YAML.
    """
    repeated = 0
    while True:
        try:
            return _Composer(text, _TAGS | tags).documents()
        except yaml.MarkedYAMLError as error:
            mark = error.problem_mark
            lines = text.splitlines(keepends=True)
            line = lines[mark.line] if mark and mark.line < len(lines) else ""
            column = mark.column if mark else 0
            repeated += len(text)
            respelled = _respell(error, line, column)
            if not mark or respelled == line or repeated > _REPEATED_CHARACTERS_MAX:
                raise YamlError(mark, f"is not YAML: {_explain(error, line[column:])}") from None
            lines[mark.line] = respelled
            text = "".join(lines)
        except yaml.reader.ReaderError as error:
            number = text.count("\n", 0, text.find(chr(error.character))) + 1
            problem = f"is not YAML: has the control character U+{error.character:04X}"
            raise YamlError(None, f"line {number}: {problem}") from None
        except UnicodeEncodeError:
            raise YamlError(None, "is not UTF-8 text") from None


def _respell(error: yaml.MarkedYAMLError, line: str, column: int) -> str:
    """Return the line of an error, with another spelling for valid YAML that libyaml refuses."""
    if line.startswith((":,", ":]", ":}"), column):  # as in `{a:}`
        return f"{line[:column]}: {line[column + 1 :]}"
    is_name = error.context in ("while scanning an anchor", "while scanning an alias")
    if is_name and error.context_mark and (found := _ANCHOR.match(line, error.context_mark.column)):
        name = re.sub(r"[^\w-]", lambda it: _ENCODED.format(ord(it[0])), found[0][1:])
        return line[: found.start() + 1] + name + line[found.end() :]
    return line


def _explain(error: yaml.MarkedYAMLError, rest: str) -> str:
    """Return the cause of a syntax error. `rest` is the line from the position of the error."""
    if rest.startswith("\t"):
        return "has a tab where only spaces are allowed"
    if error.context and error.context_mark:
        return f"{error.problem}, {error.context} from line {error.context_mark.line + 1}"
    return str(error.problem)


def entries(node: Any, count: Callable[[int], None], depth: int = 0) -> dict[str, tuple[Any, Any]]:
    """Return the nodes of each key and value of a mapping, with those of the merge key `<<`.

    Args:
        node: The mapping.
        count: Called with the number of merged values that are not in the result. It must raise an
            error if they become too many, because merges can expand a short text to any size.
        depth: The number of merges that have led to this mapping.

    Raises:
        YamlError: A key is repeated or is not a text, or a merge is invalid.
    """
    if depth > DEPTH_MAX:
        raise YamlError(node.start_mark, TOO_MANY)
    if node.id != "mapping":
        raise YamlError(node.start_mark, "<< must be followed by keys and values")
    own: dict[str, tuple[Any, Any]] = {}
    for key, value in node.value:
        if key.id != "scalar":
            raise YamlError(key.start_mark, "a key must be a text")
        if key.value in own:
            raise YamlError(key.start_mark, f"{shorten(key.value)} is given twice")
        own[key.value] = (key, value)
    if "<<" not in own or own["<<"][0].tag != PLAIN:
        return own
    _, added = own.pop("<<")
    merged: dict[str, tuple[Any, Any]] = {}
    for each in reversed(added.value) if added.id == "sequence" else [added]:
        inherited = entries(each, count, depth + 1)
        count(1 + sum(key in merged for key in inherited))
        merged |= inherited
    return merged | own


def to_scalar(node: Any) -> Any:
    """Return the value of a scalar, as in YAML 1.2 but with Go's number syntax."""
    text = node.value
    if node.tag == f"{_STANDARD}str" or (node.style and node.tag[0] == "!"):
        return text
    if text in _WORDS:
        return _WORDS[text]
    if text[0] not in "+-.0123456789" or len(text) > _NUMBER_LENGTH_MAX:
        return text
    digits = text.lower() if text[0] == "." else text.lower().replace("_", "")
    if digits != "-0" and (match := _INTEGER.fullmatch(digits)):
        number = int(digits, 8 if match[1] else 0)
        if -(2**63) <= number < (2**63 if text[0] == "+" else 2**64):
            return float(number) if node.tag == f"{_STANDARD}float" else number
    if _FLOAT.fullmatch(digits) and abs(float(digits)) != float("inf"):
        return float(digits)
    return text
