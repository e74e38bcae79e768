"""Splits a Dockerfile into instructions.

This is the syntax of BuildKit, with heredocs and the directive `escape`.
"""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.names import shorten
from prism_contract.text_files import TextFileError, require_utf8

#: Larger files are refused. The largest known ones have some 100 KiB.
SIZE_MAX: Final = 4 << 20
_NAMES: Final = frozenset(
    {
        "ADD", "ARG", "CMD", "COPY", "ENTRYPOINT", "ENV", "EXPOSE", "FROM", "HEALTHCHECK", "LABEL",
        "MAINTAINER", "ONBUILD", "RUN", "SHELL", "STOPSIGNAL", "USER", "VOLUME", "WORKDIR",
    }
)  # fmt: skip
_WITH_FLAGS: Final = frozenset({"ADD", "COPY", "FROM", "HEALTHCHECK", "RUN"})
_WITH_HEREDOCS: Final = frozenset({"ADD", "COPY", "RUN"})
_DIRECTIVE: Final = re.compile(r"#\s*([A-Za-z][A-Za-z0-9]*)\s*=\s*(.+)")
_DIRECTIVES: Final = ("check", "escape", "syntax")
#: A part of a word: a quoted string, an escaped character, or a run of ordinary characters. A quote
#: need not be closed.
_PART: Final = r""""(?:[^"\\]|\\.)*"?|'[^']*'?|\\.?|[^\s"'\\]+"""
_FLAG: Final = re.compile(rf"--((?:{_PART})*)\s*")
_WORD: Final = re.compile(rf"(?:{_PART})+")
#: Spaces after `<<` are allowed only before a name. Otherwise `$((1 << 2))` would begin a heredoc.
_SPACED: Final = re.compile(r"""(?<=<)(<-?)[ \t]+(?=['"]?[A-Za-z_][\w.-]*['"]?(?:\s|$))""")
_HEREDOC: Final = re.compile(r"[0-9]*<<(-?)([^<]+)")


class DockerfileError(InvalidArgumentError):
    """A Dockerfile cannot be used. The message names the line."""

    reason = "DOCKERFILE_INVALID"


def _error_at(line: int, message: str) -> DockerfileError:
    return DockerfileError(f"line {line}: {message}", metadata={"line": str(line)})


@dataclass(frozen=True, slots=True)
class Heredoc:
    """A file whose content is in the Dockerfile.

    Attributes:
        name: The delimiter that ends the heredoc.
        content: The heredoc's lines.
        is_literal: Whether variables in the content are left unexpanded.
        word: The word in the instruction that refers to the heredoc, such as <<-"EOF".
    """

    name: str
    content: str
    is_literal: bool
    word: str


@dataclass(frozen=True, slots=True)
class Instruction:
    """An instruction of a Dockerfile.

    Attributes:
        name: The keyword, such as RUN.
        text: The text after the name and the flags, with continuation lines joined.
        line: Number of its first line, from 1.
        flags: Options such as `--from=build`, in their order; the value of `--link` is empty.
        heredocs: The heredocs of the instruction.
        escape: The character that escapes others: a backslash, or a backtick.
    """

    name: str
    text: str
    line: int = 1
    flags: tuple[tuple[str, str], ...] = ()
    heredocs: tuple[Heredoc, ...] = field(default=())
    escape: str = "\\"

    @property
    def list_or_none(self) -> list[str] | None:
        """The text as a list, if it has the form ["one", "two"].

        Raises:
            DockerfileError: The list has items that are not strings.
        """
        if not self.text.startswith("["):
            return None
        try:
            found: list[str] = json.loads(self.text)
        except (ValueError, RecursionError):
            return None
        if not all(isinstance(each, str) for each in found):
            raise self.error("each item of the list must be in double quotes")
        return found

    def flag(self, name: str) -> str:
        """Return the last value of an option; empty if it is missing."""
        return next((value for key, value in reversed(self.flags) if key == name), "")

    def has_flag(self, name: str) -> bool:
        """Return whether a boolean option is enabled."""
        return any(key == name and value.lower() in ("", "true") for key, value in self.flags)

    def error(self, why: str) -> DockerfileError:
        """Return an error that names the line."""
        return _error_at(self.line, f"{self.name}: {why}")


def parse(text: str, file: str = "Dockerfile") -> list[Instruction]:
    """Return the instructions of a Dockerfile.

    Args:
        text: The content, as `read_text` returns it with `keeps_bytes`. As in Docker, comments can
            have any encoding.
        file: What messages about the encoding call the file.

    Raises:
        DockerfileError: The Dockerfile is invalid.
    """
    if len(text) > SIZE_MAX:
        raise DockerfileError(f"the Dockerfile is larger than {SIZE_MAX >> 20} MiB")
    if "\r" in text.strip() and "\n" not in text:
        raise DockerfileError(f"{file}: line 1: the line ends are CR; save it with LF or CRLF")
    try:
        return list(_parse(text.split("\n"), file))
    except TextFileError as error:
        raise DockerfileError(error.message) from None


def parse_change(text: str) -> Instruction:
    """Return a single instruction, such as `CMD ["sh"]`.

    Raises:
        DockerfileError: The text is invalid, or is not exactly one instruction.
    """
    found = parse(text)
    if len(found) != 1:
        raise DockerfileError(f'{shorten(text)} is not one instruction such as CMD ["sh"]')
    return found[0]


def _parse(lines: list[str], file: str) -> Iterator[Instruction]:
    escape = _read_escape(lines)
    number = 0
    while number < len(lines):
        line = lines[number].strip()
        number += 1
        if not line or line.startswith("#"):
            continue
        first = number
        require_utf8(line, file, number)
        parts = []
        while line.endswith(escape) and not line.endswith(2 * escape):
            parts.append(line.removesuffix(escape))
            # Comments and empty lines do not end an instruction that continues.
            while number < len(lines) and _is_empty(lines[number]):
                number += 1
            if number == len(lines):
                line = ""
                break
            line = lines[number].rstrip()
            number += 1
            require_utf8(line, file, number)
        text = "".join([*parts, line]).strip()
        name, _, rest = [*re.split(r"(\s+)", text, maxsplit=1), "", ""][:3]
        name = name.upper()
        if name not in _NAMES:
            raise _error_at(first, f"{shorten(name)} is not an instruction")
        flags, rest = _split_flags(name, rest)
        step = Instruction(name, rest, first, flags, escape=escape)
        if _may_have_heredocs(name, rest, first):
            step, number = _add_heredocs(step, lines, number, file)
        yield step


def _add_heredocs(
    step: Instruction, lines: list[str], begin: int, file: str
) -> tuple[Instruction, int]:
    """Return an instruction with its heredocs, and the index of the line after them."""
    keyword = step.text.split()[0].upper() if step.name == "ONBUILD" else step.name
    # BuildKit keeps each CR, which breaks scripts. A CR is intended only in a copied file whose
    # line ends differ from that of its instruction.
    keeps_cr = keyword != "RUN" and not lines[begin - 1].endswith("\r")
    heredocs = []
    number = begin
    for word in _WORD.findall(_SPACED.sub(r"\1", step.text)):
        if found := _HEREDOC.fullmatch(word):
            heredoc, number = _read_heredoc(found, lines, number, keeps_cr)
            if number > len(lines):
                raise step.error(f"no line {shorten(heredoc.name)} ends the heredoc")
            heredocs.append(heredoc)
    body = "".join(_with_line_end(each, keeps_cr) for each in lines[begin:number])
    require_utf8(body, file, begin + 1)
    if step.name == "ONBUILD" and body:  # the image keeps the whole text, for the next build
        step = replace(step, text=f"{step.text}\n{body}")
    return replace(step, heredocs=tuple(heredocs)), number


def _with_line_end(line: str, keeps_cr: bool) -> str:
    return (line if keeps_cr else line.rstrip("\r")) + "\n"


def _may_have_heredocs(name: str, text: str, line: int) -> bool:
    if name == "ONBUILD":
        name, text = [*text.split(maxsplit=1), "", ""][:2]
    is_list = Instruction(name, text, line).list_or_none is not None
    return name.upper() in _WITH_HEREDOCS and "<<" in text and not is_list


def _read_heredoc(
    word: re.Match[str], lines: list[str], number: int, keeps_cr: bool
) -> tuple[Heredoc, int]:
    """Return a heredoc and the index of the next line, which is out of range if it has no end."""
    name = _unquote(word[2])
    content = []
    while number < len(lines):
        line = lines[number].lstrip("\t") if word[1] else lines[number]
        if line.rstrip("\r") == name:
            break
        content.append(_with_line_end(line, keeps_cr))
        number += 1
    is_literal = "'" in word[2] or '"' in word[2]
    return Heredoc(name, "".join(content), is_literal, word[0]), number + 1


def _unquote(word: str) -> str:
    parts = re.findall(_PART, word)
    bare = (part[1:].removesuffix(part[0]) if part[0] in "'\"" else part for part in parts)
    return "".join(re.sub(r"\\(.)", r"\1", part) for part in bare)


def copy_words(step: Instruction) -> list[str | Heredoc]:
    """Split the arguments of COPY or ADD into words. A heredoc replaces its `<<NAME` word."""
    if (listed := step.list_or_none) is not None:
        return [*listed]
    heredocs = {each.word: each for each in step.heredocs}
    return [heredocs.get(word, word) for word in _SPACED.sub(r"\1", step.text).split()]


def _is_empty(line: str) -> bool:
    return not line.strip() or line.lstrip().startswith("#")


def _read_escape(lines: list[str]) -> str:
    """Return the escape character. Directives are only valid before everything else."""
    directives: dict[str, str] = {}
    for line in lines:
        found = _DIRECTIVE.fullmatch(line.strip())
        if not found or found[1].lower() not in _DIRECTIVES:
            break
        if found[1].lower() in directives:
            raise DockerfileError(f"the directive `{found[1]}` can be used only once")
        directives[found[1].lower()] = found[2]
    if directives.setdefault("escape", "\\") not in ("\\", "`"):
        raise DockerfileError("the directive `escape` must be \\ or `")
    return directives["escape"]


def _split_flags(name: str, text: str) -> tuple[tuple[tuple[str, str], ...], str]:
    flags = []
    end = 0
    # Only some instructions have flags; the text of other instructions can begin with `--`.
    # HEALTHCHECK has its flags before CMD.
    while name in _WITH_FLAGS and (found := _FLAG.match(text, end)):
        end = found.end()
        if not found[1]:
            break  # `--` ends the options
        key, _, value = _unquote(found[1]).partition("=")
        flags.append((key, value))
    return tuple(flags), text[end:]
