"""Finds the paths at which two views differ. The cost depends on how much their trees differ."""

import errno
import stat
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import NamedTuple

from prism_agent.data.snapshots.digests import digest_of
from prism_agent.data.snapshots.tree import Tree, join, unshared_paths
from prism_agent.data.views.view import Node, View, no_such_path


class Difference(NamedTuple):
    """A path that was added, changed or removed.

    Attributes:
        path: Relative to the directory that is compared; empty means that it is the compared path
            itself.
        old: None if it was added.
        new: None if it was removed.
    """

    path: bytes
    old: Node | None
    new: Node | None


class Touched(Difference):
    """A regular file of which only the modification time has changed."""


class Comparison:
    """Compares two views. Methods block, and raise the errors of `View`.

    Two files are equal if they have the same type, data, mode, owner and extended attributes. Times
    and hard links are ignored. A change inside a directory does not make the directory differ.

    Args:
        old: The earlier view.
        new: The later view.
        ignored: Paths at and below which nothing is a change, unless the compared path is itself
            below one of them.
        prepared: Directories that Prism creates. They and their parents are not a change while they
            contain no other files.
        may_be_cut: False saves the search for omitted directories in `new`, if it has none.
    """

    def __init__(
        self,
        old: View,
        new: View,
        ignored: Collection[bytes] = (),
        prepared: Collection[bytes] = (),
        *,
        may_be_cut: bool = True,
    ) -> None:
        self.old = old
        self.new = new
        self._ignored = frozenset(ignored)
        self._prepared = _with_parents((*ignored, *prepared))
        #: The directories of the trees in which, or below which, the trees differ.
        self._touched = _with_parents(_changed_directories(old.tree, new.tree))
        if may_be_cut:
            self._touched |= _with_parents(path for path, it in new.tree.items() if it.is_omitted)
        #: The mount points. Their content can differ even if the directories above are equal.
        self._mounts = old.covered | new.covered
        self._above_mounts = _with_parents(self._mounts)
        #: Results of `is_same`, so that the data of a file with many names is read once.
        self._compared: dict[tuple[object, ...], bool] = {}
        #: Chooses subtrees to leave out, by their `Difference.path`; and whether it has chosen any.
        self.omits: Callable[[bytes], bool] = lambda _: False
        self.has_omitted = False
        #: Says by its `Difference.path` whether a directory with `is_omitted` is an error.
        self.is_required: Callable[[bytes], bool] = lambda _: True

    def below(
        self, path: bytes, skipped: bytes = b"", *, with_touched: bool = False
    ) -> Iterator[Difference]:
        """Yield the differences at and below a path, each directory before what is in it.

        Args:
            path: A link at its end is followed only if it leads to a directory.
            skipped: A name under which nothing is compared, in any directory.
            with_touched: Also yield the files that are `Touched`.

        Raises:
            FileNotFoundError: Neither view has the path.
        """
        top = Difference(b"", find_top(self.old, path), find_top(self.new, path))
        if top.old is None and top.new is None:
            raise no_such_path()
        stack = [iter((top,))]
        while stack:
            if (pair := next(stack[-1], None)) is None:
                stack.pop()
            # Not `Node.path`: with a link to an ignored directory, a sandbox could hide changes.
            elif (full_path := (path + b"/" + pair.path).strip(b"/")) not in self._ignored:
                if self._differs(pair.old, pair.new, full_path in self._prepared):
                    yield pair
                elif with_touched and _file_time(pair.old) != _file_time(pair.new):
                    yield Touched(*pair)
                if _directory(pair.old) or _directory(pair.new):
                    stack.append(self._child_pairs(pair, skipped))

    def _child_pairs(self, pair: Difference, skipped: bytes) -> Iterator[Difference]:
        old = _directory(pair.old)
        new = _directory(pair.new)
        if any(it and it.is_omitted for it in (old, new)) and not self.is_required(pair.path):
            self.has_omitted = True
            return
        for name in sorted(self._names(old, new) - {skipped}):
            if self.omits(join(pair.path, name)):
                self.has_omitted = True
                self.new.on_part()
                continue
            found = old and self.old.find(old, name), new and self.new.find(new, name)
            if any(found):
                yield Difference(join(pair.path, name), *found)

    def _names(self, old: Node | None, new: Node | None) -> set[bytes]:
        """Return the names under which two directories may differ."""
        if old is None or new is None or (old.place, old.overlay) != (new.place, new.overlay):
            return (self.old.names(old) if old else set()) | (self.new.names(new) if new else set())
        names = self.old.saved_names(old) | self.new.saved_names(new)
        before = self.old.saved(old)
        after = self.new.saved(new)
        if before is not None and after is not None:
            files = after.files
            names -= {name for name, file in before.files.items() if files.get(name) == file}
            if (key := old.key) is not None and key == new.key:
                both = before.directories & after.directories
                names -= {name for name in both if join(key, name) not in self._touched}
        for path in {old.path, new.path} & (self._above_mounts | {b""}):
            parts = (each.rpartition(b"/") for each in self._above_mounts)
            names.update(name for above, _, name in parts if above == path)
        return names

    def _differs(self, old: Node | None, new: Node | None, may_be_prepared: bool) -> bool:
        if old is None:
            return new is not None and not (may_be_prepared and self._is_prepared(self.new, new))
        if new is None:
            return not (may_be_prepared and self._is_prepared(self.old, old))
        if _mode_and_owner(old) != _mode_and_owner(new):
            return True
        if old.place is not None and (old.place, old.key, new.key) == (new.place, None, None):
            return False
        return self.old.attributes(old) != self.new.attributes(new) or not self.is_same(old, new)

    def _is_prepared(self, view: View, node: Node) -> bool:
        waiting = [node]
        while waiting:
            node = waiting.pop()
            if node.path not in self._prepared or not node.is_directory or node.is_omitted:
                return False
            waiting += (each for each in view.children(node) if each.path not in self._ignored)
        return True

    def is_same(self, old: Node, new: Node) -> bool:
        """Return whether two files of the same type have the same data, or the same target."""
        if old.file.size != new.file.size:
            return False
        if not stat.S_ISREG(new.file.mode):
            return new.is_directory or old.file.target == new.file.target
        if not (old.file.link or new.file.link):
            return self._has_same_data(old, new)
        sides = (
            it.file.pieces if it.place is None else it.file.link or it.place for it in (old, new)
        )
        if (key := (new.file.size, new.file.digest, *sides)) not in self._compared:
            self._compared[key] = self._has_same_data(old, new)
        return self._compared[key]

    def _has_same_data(self, old: Node, new: Node) -> bool:
        if new.file.digest:
            with self.old.open(old) as before:
                return digest_of(old.file.size, *before) == new.file.digest
        with self.old.open(old) as before, self.new.open(new) as after:
            # Neither holes nor equal pieces are read.
            equal = {(it.offset, it.size) for it in {*old.file.pieces} & {*new.file.pieces}}
            return all(
                first == second
                for extent in sorted({*before.extents, *after.extents} - equal)
                for first, second in zip(before.blocks(*extent), after.blocks(*extent), strict=True)
            )


def _directory(node: Node | None) -> Node | None:
    return node if node is not None and node.is_directory else None


def _file_time(node: Node | None) -> int | None:
    return node.file.modified_ns if node is not None and stat.S_ISREG(node.file.mode) else None


def _mode_and_owner(node: Node) -> tuple[int, int, int]:
    # The permissions of a link mean nothing, and overlayfs does not copy them.
    file = node.file
    mode = (file.mode | 0o7777) if stat.S_ISLNK(file.mode) else file.mode
    return mode, file.uid, file.gid


def find_top(view: View, path: bytes) -> Node | None:
    """Return the file or directory at which `Comparison.below` begins."""
    for follows in (True, False):
        try:
            found = view.resolve(path, follows=follows)
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
                raise
        else:
            if found.is_directory or not follows:
                return found
    return None


def _changed_directories(old: Tree, new: Tree) -> Iterator[bytes]:
    """Yield the paths of the directories that are not the same in two trees."""
    yield from (path for path in unshared_paths(old, new) if old.get(path) != new.get(path))


def _with_parents(paths: Iterable[bytes]) -> set[bytes]:
    found = set[bytes]()
    for path in paths:
        while path and path not in found:
            found.add(path)
            path = path.rpartition(b"/")[0]
    return found


def walk(view: View, top: Node, name: bytes) -> Iterator[tuple[bytes, Node]]:
    """Yield a file, or a directory and its descendants. Their paths are prefixed with `name`."""
    stack = [iter((top,))]
    while stack:
        if (node := next(stack[-1], None)) is None:
            stack.pop()
            continue
        inner = node.path[len(top.path) :].lstrip(b"/")
        if path := (join(name, inner) if inner else name):
            yield path, node
        if node.is_directory:
            stack.append(view.children(node))
