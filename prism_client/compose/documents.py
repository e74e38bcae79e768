"""Parses the YAML of compose files as Docker Compose does.

PyYAML parses only the structure, not the values. It would read values as YAML 1.1, in which `NO` is
false and `12:30` is 750.
"""

import re
from dataclasses import dataclass, field
from typing import Any, Final

from prism_client.compose.model import ComposeError
from prism_client.compose.variables import Expander

#: Limit for the number of values in one project. With YAML aliases, a short file can expand to any
#: number of values.
_VALUES_MAX: Final = 20_000
#: A long text counts as one more value for each this many characters, which bounds the memory.
_VALUE_CHARACTERS: Final = 1024
#: Deeper nesting is refused like too many values. It also ends an alias that refers to itself.
_DEPTH_MAX: Final = 30
#: Tag of a value without quotes, whose type depends on its text.
_PLAIN: Final = "?"
_STANDARD: Final = "tag:yaml.org,2002:"
_TAGS: Final = frozenset(
    {
        _PLAIN,
        "!reset",
        "!override",
        *(_STANDARD + each for each in ("str", "int", "float", "bool", "null", "seq", "map")),
    }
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


@dataclass
class Document:
    """A YAML document.

    Attributes:
        value: Its contents, with all variables replaced.
        replaced: The keys with `!reset` or `!override`, whose values from earlier files are
            discarded.
    """

    value: Any = None
    replaced: list[tuple[str, ...]] = field(default_factory=list)


class Parser:
    """Parses the files of one project, and limits their total size."""

    def __init__(self) -> None:
        self._values = 0

    def parse(self, text: str, variables: Expander | None) -> list[Document]:
        """Return the documents of a file. If `variables` is None, no variables are expanded.

        Raises:
            ComposeError: The file is invalid or too large.
        """
        try:
            import yaml
        except ImportError:
            raise ComposeError("compose files need PyYAML: pip install pyyaml") from None

        class Loader(yaml.BaseLoader):
            def resolve(self, kind: Any, value: Any, implicit: Any) -> str:
                return _PLAIN if kind is not yaml.ScalarNode or implicit[0] else f"{_STANDARD}str"

            def fetch_flow_collection_start(self, token_class: Any) -> None:
                # PyYAML looks at all open brackets for each token, which takes quadratic time.
                if self.flow_level > _DEPTH_MAX:
                    raise ComposeError("the file has too many or too deeply nested values")
                super().fetch_flow_collection_start(token_class)

        self.count(len(text) // _VALUE_CHARACTERS, "the file")
        documents = []
        try:
            for node in yaml.compose_all(text, Loader):
                document = Document()
                document.value = self._convert(node, (), 0, document, variables)
                documents.append(document)
        except (yaml.YAMLError, ValueError, RecursionError) as error:
            raise ComposeError(str(error)) from None
        return documents or [Document({})]

    def count(self, values: int, where: str) -> None:
        """Count values towards the limit.

        Raises:
            ComposeError: The project has too many values.
        """
        self._values += values
        if self._values > _VALUES_MAX:
            raise ComposeError(f"{where}: the file has too many or too deeply nested values")

    def _convert(
        self,
        node: Any,
        keys: tuple[str, ...],
        depth: int,
        document: Document,
        variables: Expander | None,
    ) -> Any:
        where = ".".join(keys) or "the file"
        self.count(_VALUES_MAX if depth > _DEPTH_MAX else 1, where)
        if node.tag not in _TAGS:
            raise ComposeError(f"{where}: the tag {node.tag} is not supported")
        if node.id == "scalar":
            is_text = node.tag == f"{_STANDARD}str" or (node.style and node.tag[0] == "!")
            value = node.value if is_text else _to_scalar(node.value)
            if isinstance(value, str):
                value = variables.expand(value, where) if variables else value
                self.count(max(len(node.value), len(value)) // _VALUE_CHARACTERS, where)
            return value
        if node.id == "sequence":
            items = [each for each in node.value if each.tag != "!reset"]
            self.count(len(node.value) - len(items), where)
            return [self._convert(each, keys, depth + 1, document, variables) for each in items]
        mapping = {}
        for key, value in self._entries(node, where, depth).items():
            if value.tag in ("!reset", "!override"):
                self.count(1, where)
                document.replaced.append((*keys, key))
            if value.tag != "!reset":
                mapping[key] = self._convert(value, (*keys, key), depth + 1, document, variables)
        return mapping

    def _entries(self, node: Any, where: str, depth: int) -> dict[str, Any]:
        """Return the nodes of a mapping by key, including the entries of the merge key `<<`."""
        if node.id != "mapping":
            raise ComposeError(f"{where}: << must be followed by keys and values")
        entries: dict[str, Any] = {}
        for key, value in node.value:
            if key.id != "scalar":
                raise ComposeError(f"{where}: a key must be a text")
            if key.value in entries:
                raise ComposeError(f"{where}: has the key {key.value} twice")
            entries[key.value] = value
        merged: dict[str, Any] = {}
        if (added := entries.pop("<<", None)) is not None:
            for each in reversed(added.value) if added.id == "sequence" else [added]:
                self.count(_VALUES_MAX if depth > _DEPTH_MAX else 1, where)
                inherited = self._entries(each, where, depth + 1)
                # The entries that remain are counted when they are converted.
                self.count(sum(key in merged for key in inherited), where)
                merged |= inherited
        return merged | entries


def _to_scalar(text: str) -> Any:
    """Return the value of an unquoted scalar, as in YAML 1.2 but with Go's number syntax."""
    if text in _WORDS:
        return _WORDS[text]
    if text[0] not in "+-.0123456789" or len(text) > _NUMBER_LENGTH_MAX:
        return text
    digits = text.lower() if text[0] == "." else text.lower().replace("_", "")
    if digits != "-0" and (match := _INTEGER.fullmatch(digits)):
        number = int(digits, 8 if match[1] else 0)
        if -(2**63) <= number < 2**64:
            return number
    if _FLOAT.fullmatch(digits) and abs(float(digits)) != float("inf"):
        return float(digits)
    return text
