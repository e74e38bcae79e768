"""Writes the differences between two views as a patch, in the format of `git diff`.

Unlike git's, a patch has no renames, includes the files of submodules, and ignores `.gitattributes`
and git's configuration. It has no empty directories. The ignore rules are those of `.gitignore` and
`.git/info/exclude`; with a split or damaged index, nothing is left out.
"""

import base64
import enum
import errno
import hashlib
import posixpath
import re
import stat
import zlib
from collections.abc import Iterator
from typing import Final

from prism_agent.data.views.diff import Comparison
from prism_agent.data.views.git_ignore import IgnoredFiles
from prism_agent.data.views.lines import hunks, split_lines
from prism_agent.data.views.view import Node, View
from prism_agent.data.workers.allowance import check_allowance
from prism_contract.limits import MIB

#: Larger files are treated as binary, because a text diff holds both versions in memory.
_TEXT_BYTES_MAX: Final = 8 * MIB
#: The same for files with more lines, because even a short line is an object in memory.
_LINES_MAX: Final = 250_000
#: The memory that is counted for each such object before a file is split into lines.
_LINE_MEMORY_BYTES: Final = 50
#: Maximum size of a file in a patch. Holes in sparse files take as long to encode as data, and git
#: rejects patches of 1 GiB or more.
_FILE_BYTES_MAX: Final = 256 * MIB
#: git refuses a patch with a path below this name.
_GIT: Final = b".git"
#: A line of a binary patch begins with a letter for the number of its bytes.
_LENGTHS: Final = b" ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
#: The bytes in a full line of a binary patch: 52, for the letter z.
_LINE_BYTES: Final = len(_LENGTHS) - 1
#: Characters that make a file name need quotes. Unlike git, Prism also quotes names with spaces,
#: because patch(1) could not tell where such a name ends.
_SPECIAL: Final = re.compile(rb'[^!-~]|["\\]')
#: The id that git writes for the side on which a file does not exist.
_NO_FILE: Final = b"0" * 40


class Binaries(enum.Enum):
    """How a patch represents files that are not UTF-8 text."""

    #: Compressed, as with `git diff --binary`.
    ENCODED = enum.auto()
    #: Their lines as they are, as with `git diff --text`.
    AS_TEXT = enum.auto()
    #: Only their names.
    NAMED = enum.auto()


class _Version:
    """A regular file or a link, on one side of a patch."""

    def __init__(self, view: View, node: Node) -> None:
        self._view = view
        self.node = node
        self.is_link = stat.S_ISLNK(node.file.mode)
        self.size = len(node.file.target) if self.is_link else node.file.size
        is_executable = node.file.mode & stat.S_IXUSR
        self.mode = b"120000" if self.is_link else b"100755" if is_executable else b"100644"

    def blocks(self) -> Iterator[bytes]:
        if self.is_link:
            yield self.node.file.target
            return
        if self.size > _FILE_BYTES_MAX:
            raise _too_large(self.node, f"{_FILE_BYTES_MAX // MIB} MiB")
        check_allowance(self.size)
        with self._view.open(self.node) as content:
            yield from content.blocks(0, self.size)

    def git_id(self) -> bytes:
        digest = hashlib.sha1(b"blob %d\0" % self.size, usedforsecurity=False)
        for block in self.blocks():
            digest.update(block)
        return digest.hexdigest().encode()

    def lines(self, binaries: Binaries) -> list[bytes] | None:
        """Return its lines; None if it counts as binary."""
        data = b"".join(self.blocks()) if self.size <= _TEXT_BYTES_MAX else None
        if data is not None and (count := data.count(b"\n")) <= _LINES_MAX:
            check_allowance(count * _LINE_MEMORY_BYTES)
            return split_lines(data) if binaries is Binaries.AS_TEXT or _is_text(data) else None
        if binaries is Binaries.AS_TEXT:
            raise _too_large(self.node, f"{_TEXT_BYTES_MAX // MIB} MiB or {_LINES_MAX} lines")
        return None


def write_patch(
    comparison: Comparison, path: bytes, binaries: Binaries, with_ignored: bool = False
) -> Iterator[bytes]:
    """Yield the patch for a directory or a file, with names that are relative to the directory.

    As in git, the patch has only regular files and links, and records only the executable bit.
    Unless `binaries` is AS_TEXT, it is valid UTF-8. A patch for people (NAMED) always has the files
    that git ignores, so that a sandbox cannot hide a file from its reviewer.

    Raises:
        OSError: `Comparison.below` failed, or a file is too large for a patch (EFBIG).
    """
    old_top, new_top = (b"/" + it.real_path(path) for it in (comparison.old, comparison.new))
    old_ignored = IgnoredFiles(comparison.old, old_top)
    new_ignored = IgnoredFiles(comparison.new, new_top)
    for relative, before, after in comparison.below(path, _GIT):
        name = relative or path.rstrip(b"/").rpartition(b"/")[2]
        old = _version(comparison.old, before)
        new = _version(comparison.new, after)
        if relative and not with_ignored and binaries is not Binaries.NAMED:
            if old and posixpath.join(old_top, relative) in old_ignored:
                old = None
            # A new rule does not hide the change of a file that was not ignored before.
            if new and not old and posixpath.join(new_top, relative) in new_ignored:
                new = None
        if old and new and old.is_link != new.is_link:
            yield from _write_file(name, old, None, binaries)
            old = None
        if old and new and comparison.is_same(old.node, new.node):
            if old.mode != new.mode:
                yield _header(name, old, new)
        elif old or new:
            yield from _write_file(name, old, new, binaries)


def _version(view: View, node: Node | None) -> _Version | None:
    is_known = node is not None and stat.S_IFMT(node.file.mode) in (stat.S_IFREG, stat.S_IFLNK)
    return _Version(view, node) if node is not None and is_known else None


def _header(name: bytes, old: _Version | None, new: _Version | None) -> bytes:
    header = b"diff --git %s %s\n" % (_quoted(b"a/" + name), _quoted(b"b/" + name))
    if old and new:
        modes = b"old mode %s\nnew mode %s\n" % (old.mode, new.mode)
        return header if old.mode == new.mode else header + modes
    if old:
        return header + b"deleted file mode %s\n" % old.mode
    return header + (b"new file mode %s\n" % new.mode if new else b"")


def _write_file(
    name: bytes, old: _Version | None, new: _Version | None, binaries: Binaries
) -> Iterator[bytes]:
    before, after = (each.lines(binaries) if each else [] for each in (old, new))
    labels = tuple(
        _quoted(prefix + name) if version else b"/dev/null"
        for prefix, version in ((b"a/", old), (b"b/", new))
    )
    yield _header(name, old, new)
    if (before is None or after is None) and binaries is Binaries.NAMED:
        yield b"Binary files %s and %s differ\n" % labels
        return
    ids = tuple(each.git_id() if each else _NO_FILE for each in (old, new))
    mode = b" " + old.mode if old and new and old.mode == new.mode else b""
    # git needs the full ids for a binary patch, and for `--3way` if a short id is ambiguous.
    digits = 7 if binaries is Binaries.NAMED else None
    yield b"index %s..%s%s\n" % (ids[0][:digits], ids[1][:digits], mode)
    if before is None or after is None:
        yield b"GIT binary patch\n"
        yield from _literal(new)
        yield from _literal(old)  # for `git apply --reverse`
    elif before or after:
        yield b"--- %s\n+++ %s\n" % labels
        yield from hunks(before, after)


def _literal(file: _Version | None) -> Iterator[bytes]:
    yield b"literal %d\n" % (file.size if file else 0)
    compressor = zlib.compressobj(1)
    rest = b""
    for block in file.blocks() if file else ():
        rest += compressor.compress(block)
        end = len(rest) - len(rest) % _LINE_BYTES
        yield _base85(rest[:end])
        rest = rest[end:]
    yield _base85(rest + compressor.flush()) + b"\n"


def _base85(data: bytes) -> bytes:
    parts = (data[start : start + _LINE_BYTES] for start in range(0, len(data), _LINE_BYTES))
    return b"".join(b"%c%s\n" % (_LENGTHS[len(it)], base64.b85encode(it, pad=True)) for it in parts)


def _quoted(name: bytes) -> bytes:
    if not _SPECIAL.search(name):
        return name
    return b'"%s"' % _SPECIAL.sub(lambda it: b" " if it[0] == b" " else b"\\%03o" % it[0][0], name)


def _is_text(data: bytes) -> bool:
    try:
        data.decode()
    except UnicodeDecodeError:
        return False
    return 0 not in data


def _too_large(node: Node, limit: str) -> OSError:
    text = f"it is too large for this patch, with more than {limit}: get the changes as an archive"
    return OSError(errno.EFBIG, text, node.path)
