"""Finds the files of a view that git ignores, without running git.

Rules do not apply to tracked files, so this also reads git's index. The earlier view decides for
the files that it has, so a new rule cannot hide an edit.
"""

import errno
import posixpath
import re
import stat
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from prism_agent.data.views.view import PATH_BYTES_MAX, View
from prism_agent.data.workers.allowance import check_allowance
from prism_contract.limits import MIB
from prism_formats.rule_index import RuleIndex

#: A longer line is an error, because each one becomes a regular expression.
_PATTERN_BYTES_MAX: Final = 1024
#: A larger `.gitignore` or `info/exclude` is an error.
_RULES_BYTES_MAX: Final = MIB
#: Enough for a repository with about a million files. More is an error.
_INDEX_BYTES_MAX: Final = 128 * MIB
#: The CPU time for all paths of a view. Hostile rules could otherwise hold a worker for an hour.
_CPU_S: Final = 30.0
_CLASSES: Final = {
    b"alnum": b"0-9A-Za-z", b"alpha": b"A-Za-z", b"blank": b" \t", b"cntrl": b"\0-\37\177",
    b"digit": b"0-9", b"graph": b"!-~", b"lower": b"a-z", b"print": b" -~", b"upper": b"A-Z",
    b"punct": rb"!-/:-@\[-`{-~", b"space": b" \t\n\r", b"xdigit": b"0-9A-Fa-f",
}  # fmt: skip
#: A set of characters, a run of stars, or one character.
_TOKEN: Final = re.compile(rb"\[([!^]?+)(\]?+(?:\[:\w+:\]|\\.|[^]])*+)\]|\*+|\\?.")
#: In a set: a class, a character, or a range.
_MEMBER: Final = re.compile(rb"\[:(\w+):\]|\\?(.)(?:-\\?(.))?")


@dataclass
class Rule:
    """A line of `.gitignore`.

    Attributes:
        glob: Matches paths that are relative to the directory of the file.
    """

    glob: bytes
    is_negated: bool
    is_for_directories: bool

    @cached_property
    def pattern(self) -> re.Pattern[bytes]:
        """Matches a relative path with a slash at the end. Most rules never need it."""
        return re.compile(_translate(self.glob))

    def literals(self) -> list[bytes]:
        """Return texts that each matching path contains, if it has a slash at both ends."""
        literals = [b""]
        for token in _TOKEN.finditer(b"/" + self.glob + b"/"):
            if token[0].startswith((b"*", b"?", b"[")):
                literals.append(b"")
            else:
                literals[-1] += token[0][-1:]
        return [each for each in literals if each.strip(b"/")]


class _Directory(NamedTuple):
    #: With a slash at both ends.
    path: bytes
    #: The path of its repository, and the result of `parse_index` for it.
    root: bytes = b""
    tracked: set[int] | None = None
    rules: RuleIndex[bytes, Rule] | None = None
    is_ignored: bool = False


class IgnoredFiles:
    """The absolute paths that `git add --all` would skip. Ask in the order of a walk.

    Args:
        view: The files.
        top: The compared path. The caller has asked for it, so rules apply only to names below it.
    """

    def __init__(self, view: View, top: bytes) -> None:
        self._view = view
        self._top = top
        #: The directories above the last path.
        self._stack = [_Directory(b"")]
        #: The CPU time that all further lookups may take together.
        self._left_s = _CPU_S
        #: The `thread_time` at which the current lookup has used that up.
        self._end_s = 0.0
        #: The earliest monotonic time of that end. This clock is cheaper to read.
        self._earliest_s = 0.0

    def __contains__(self, path: bytes) -> bool:
        self._end_s = time.thread_time() + self._left_s
        self._earliest_s = time.monotonic() + self._left_s
        is_ignored = self._is_ignored(path)
        self._left_s = self._end_s - time.thread_time()
        return is_ignored

    def _on_part(self) -> None:
        self._view.on_part()
        if time.monotonic() > self._earliest_s and time.thread_time() > self._end_s:
            text = "it takes too long to find what git ignores: ask for the ignored files too"
            raise OSError(errno.E2BIG, text)

    def _is_ignored(self, path: bytes) -> bool:
        while not path.startswith(self._stack[-1].path):
            self._stack.pop()
        while end := path.find(b"/", len(self._stack[-1].path)) + 1:
            self._stack.append(self._open(path[:end]))
        parent = self._stack[-1]
        is_tracked = hash(path[len(parent.root) :]) in (parent.tracked or ())
        return not is_tracked and self._matches(path + b"/", is_directory=False)

    def _matches(self, path: bytes, *, is_directory: bool) -> bool:
        parent = self._stack[-1]
        if parent.is_ignored or parent.tracked is None or (self._top + b"/").startswith(path):
            return parent.is_ignored
        for directory in reversed(self._stack):
            if directory.rules is None or directory.root != parent.root:
                continue
            self._on_part()
            for rule in reversed(directory.rules.candidates(path[len(directory.path) - 1 :])):
                self._on_part()
                applies = is_directory or not rule.is_for_directories
                if applies and rule.pattern.fullmatch(path, len(directory.path)):
                    return not rule.is_negated
        return False

    def _open(self, path: bytes) -> _Directory:
        root = self._stack[-1].root
        tracked = self._stack[-1].tracked
        text = b""
        is_ignored = self._matches(path, is_directory=True)
        if is_ignored and hash(path[len(root) : -1]) not in (tracked or ()):  # not a submodule
            return _Directory(path, root, tracked, is_ignored=True)
        # In a submodule or a second working tree, `.git` is a file that names the directory.
        named = self._read(path + b".git").removeprefix(b"gitdir: ").strip()
        git = posixpath.join(path, named or b".git")
        if self._read(git + b"/HEAD"):
            root = path
            index = self._read(git + b"/index", _INDEX_BYTES_MAX)
            tracked = parse_index(index) if index else set()  # `git init` writes no index
            common = posixpath.join(git, self._read(git + b"/commondir").strip())
            text = self._read(common + b"/info/exclude", _RULES_BYTES_MAX)
        elif is_ignored:  # the index has a file or a link of this name
            return _Directory(path, root, tracked, is_ignored=True)
        if tracked is None:
            return _Directory(path)
        own = self._read(path + b".gitignore", _RULES_BYTES_MAX)
        rules = RuleIndex[bytes, Rule]()
        for rule in (it for each in (text, own) for it in parse_rules(each)):
            self._on_part()
            rules.add(rule, rule.literals())
        return _Directory(path, root, tracked, rules if text or own else None)

    def _read(self, path: bytes, bytes_max: int = PATH_BYTES_MAX) -> bytes:
        self._on_part()
        try:
            node = None if 0 in path else self._view.resolve(path, follows=False)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG):
                raise
            return b""
        if node is None or not stat.S_ISREG(node.file.mode):
            return b""
        if node.file.size > bytes_max:
            if bytes_max == PATH_BYTES_MAX:  # git cannot use such a path either
                return b""
            text = "git's index or its list of ignored files is too large"
            raise OSError(errno.E2BIG, f"{text}: ask for the ignored files too")
        check_allowance(node.file.size)
        with self._view.open(node) as content:
            return b"".join(content.blocks(0, node.file.size))


def parse_index(data: bytes, id_bytes: int = 20) -> set[int] | None:
    """Return the `hash` of each path in git's index; None if the index is split or invalid.

    Version 4 compresses the paths, so the paths themselves could take far more memory.
    """
    if data[:7] != b"DIRC\0\0\0" or data[7:8] not in (b"\2", b"\3", b"\4"):
        return None
    found = set[int]()
    at = 12
    name = b""
    try:
        for _ in range(int.from_bytes(data[8:12])):
            check_allowance()
            start = at + 42 + id_bytes
            flags = int.from_bytes(data[start - 2 : start])
            if flags & 0x4000:  # extended flags follow
                start += 2
            dropped = len(name)
            if data[7] == 4:  # the path begins like the one before it
                dropped = data[start]
                start += 1
                if dropped > 127:
                    dropped = (dropped - 127 << 7) + data[start]
                    start += 1
            end = data.index(0, start)
            name = name[: len(name) - dropped] + data[start:end]
            if not 0 < len(name) == flags & 0xFFF:
                raise ValueError
            found.add(hash(name))
            at = end + 1 if data[7] == 4 else end + 8 - (end - at) % 8
    except (IndexError, ValueError):
        return parse_index(data, 32) if id_bytes == 20 else None  # SHA-256 has longer ids
    return None if data.startswith(b"link", at) else found


def parse_rules(text: bytes) -> Iterator[Rule]:
    """Yield the rules of a `.gitignore`."""
    for raw in text.removeprefix(b"\xef\xbb\xbf").split(b"\n"):
        check_allowance()
        whole = raw.removesuffix(b"\r")
        line = whole.rstrip(b" ")
        line = whole[: len(line) + (len(line) - len(line.rstrip(b"\\"))) % 2]  # an escaped space
        body = line.removeprefix(b"!").removesuffix(b"/")
        if body and not line.startswith(b"#"):
            if len(line) > _PATTERN_BYTES_MAX:
                problem = "a rule of what git ignores is too long: ask for the ignored files too"
                raise OSError(errno.E2BIG, problem)
            path = body.removeprefix(b"/") if b"/" in body else b"**/" + body
            yield Rule(path, line.startswith(b"!"), line.endswith(b"/"))


def _translate(path: bytes) -> bytes:
    #: The expressions between the `**` of the path.
    runs = [b""]
    #: The expressions between the stars of the current name.
    parts = [b""]
    start = 0
    for token in _TOKEN.finditer(path + (b"/*/" if path.endswith(b"/**") else b"/")):
        if token[0].startswith(b"*"):
            parts.append(b"")
        elif token[0] != b"/":
            parts[-1] += _character(token)
        else:
            if parts == [b"", b""] and token.start() - start > 1:
                runs.append(b"")
            else:
                runs[-1] += b"(?>%s/)" % _join(parts, b"[^/]")
            parts = [b""]
            start = token.end()
    # A backslash at the end makes a pattern invalid.
    return _join(runs, b"(?:[^/]*+/)") if parts == [b""] else b"(?!)"


def _join(parts: list[bytes], gap: bytes) -> bytes:
    """Allow any number of gaps between the parts. Atomic groups prevent exponential time."""
    middle = b"".join(b"(?>%s*?%s)" % (gap, each) for each in parts[1:-1])
    last = gap + b"*" + parts[-1] if len(parts) > 1 else b""
    return parts[0] + middle + last


def _character(token: re.Match[bytes]) -> bytes:
    if token[2] is None:
        special = {b"?": b"[^/]", b"[": b"(?!)"}
        return special.get(token[0]) or re.escape(token[0][-1:])
    members = b"".join(
        _CLASSES.get(name, b"/") if name else b"\\x%02x-\\x%02x" % (first[0], max(first + last))
        for name, first, last in _MEMBER.findall(token[2])
    )
    return b"(?!/)[%s%s]" % (b"^" * len(token[1]), members)
