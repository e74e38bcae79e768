"""Reads compose files, and converts their YAML to values as Docker Compose does."""

from copy import copy
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from prism_client.compose.model import ComposeError, ComposeFileError
from prism_client.compose.values import Timestamp
from prism_client.compose.variables import Expander
from prism_contract.text_files import TextFileError, read_text
from prism_formats.archive import links

#: Limit for the number of values in one project. With YAML aliases, a short file can expand to any
#: number of values.
_VALUES_MAX: Final = 20_000
#: A long text counts as one more value for each this many characters, which bounds the memory.
_VALUE_CHARACTERS: Final = 1024
_TAGS: Final = frozenset({"!reset", "!override"})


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


def read_file(path: Path, *, keeps_bytes: bool = False) -> str:
    """Return the text of a project's file, like `read_text`.

    Raises:
        ComposeError: It cannot be read, is too large, or is not UTF-8 text.
    """
    try:
        links.resolve(path)
        return read_text(path, keeps_bytes=keeps_bytes)
    except OSError as error:
        raise ComposeFileError(f"{path}: {error.strerror}") from None
    except TextFileError as error:
        raise ComposeFileError(error.message) from None


class Parser:
    """Parses the files of one project, and limits their total size.

    Raises:
        ComposeError: PyYAML is not installed.
    """

    def __init__(self) -> None:
        try:
            from prism_formats import yaml_nodes
        except ImportError:
            raise ComposeError("compose files need PyYAML: pip install pyyaml") from None
        self._yaml = yaml_nodes
        self._values = 0
        #: The number of `!reset` tags so far.
        self._resets = 0

    def parse(self, text: str, name: str, variables: Expander | None) -> list[Document]:
        """Return the documents of a file.

        Args:
            text: The contents of the file.
            name: What messages call the file; empty if the text is not from a file.
            variables: If None, no variables are expanded.

        Raises:
            ComposeError: The file is invalid or too large.
        """
        self.count(len(text) // _VALUE_CHARACTERS, "the file")
        documents = []
        try:
            for node in self._yaml.parse(text, _TAGS):
                document = Document()
                document.value = self._convert(node, (), 0, document, variables)
                documents.append(document)
        except self._yaml.YamlError as error:
            if name:
                raise ComposeFileError(f"{name}: {error}") from None
            raise ComposeError(str(error)) from None
        return documents or [Document({})]

    def count(self, values: int, where: str) -> None:
        """Count values towards the limit.

        Raises:
            ComposeError: The project has too many values.
        """
        self._values += values
        if self._values > _VALUES_MAX:
            raise ComposeError(f"{where}: {self._yaml.TOO_MANY}")

    def _convert(
        self,
        node: Any,
        keys: tuple[str, ...],
        depth: int,
        document: Document,
        variables: Expander | None,
    ) -> Any:
        where = ".".join(keys) or "the file"
        self.count(_VALUES_MAX if depth > self._yaml.DEPTH_MAX else 1, where)
        if node.id == "scalar":
            value = self._yaml.to_scalar(node)
            if not isinstance(value, str):
                return value
            if node.tag == self._yaml.PLAIN and Timestamp(value).formatted():
                return Timestamp(value)
            value = variables.expand(value, where) if variables else value
            self.count(max(len(node.value), len(value)) // _VALUE_CHARACTERS, where)
            return value
        if node.id == "sequence":
            items = [each for each in node.value if each.tag != "!reset"]
            self.count(len(node.value) - len(items), where)
            self._resets += len(node.value) - len(items)
            return [self._convert(each, keys, depth + 1, document, variables) for each in items]
        mapping = {}
        count = partial(self.count, where=where)
        entries = self._yaml.entries(node, count)
        if tagged := [key for key, (_, value) in entries.items() if value.tag in _TAGS]:
            document.replaced += [(*keys, key) for key in tagged]
            self._resets += sum(entries[key][1].tag == "!reset" for key in tagged)
            # As in Docker, `!reset` does not remove what `<<` adds to the same mapping.
            rest = copy(node)
            rest.value = [each for each in node.value if each[1].tag != "!reset"]
            entries = self._yaml.entries(rest, count)
            count(len(tagged))
        for key, (_, value) in entries.items():
            resets = self._resets
            if value.tag != "!reset":
                mapping[key] = self._convert(value, (*keys, key), depth + 1, document, variables)
            if value.tag == "!override" and self._resets > resets:
                problem = "Docker reads !reset inside !override as a text: remove that entry"
                raise self._yaml.YamlError(value.start_mark, problem)
        return mapping
