"""Merges the scanned directories of a disk with the layers below the disk, as overlayfs does."""

import errno

from msgspec.structs import replace

from prism_agent.data.images.image import Image
from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.image_links import ImageLinks
from prism_agent.data.snapshots.reading import INDEXES, ScannedDirectory, ScannedDisk
from prism_agent.data.snapshots.tree import (
    MOUNTS,
    UPPERS,
    WHITEOUT,
    Directory,
    Tree,
    is_root,
    unshared_paths,
)
from prism_contract.numerals import parse_integer


class MergedDisk:
    """The files of a disk on top of some layers. It begins empty, and is immutable for callers.

    Args:
        base: The tree of these layers; empty if there are none.
    """

    def __init__(self, base: Tree) -> None:
        self._base = base
        self.known: ScannedDisk = {}
        #: The merged directories, without the effects of the indexes of overlayfs.
        self._tree: dict[bytes, Directory] = {}
        #: For each of them: the path in `base` at which overlayfs looks for its lower part.
        self._lower_paths: dict[bytes, bytes | None] = {}
        #: The sum of `_memory_bytes_at` for all of them.
        self._memory_bytes = 0

    @property
    def directories(self) -> Tree:
        """The files without the effects of indexes. Before the first update, those of `base`."""
        return self._tree if self.known else self._base

    def updated(self, known: ScannedDisk, budget: Budget) -> "MergedDisk":
        """Return the disk after a consistent scan pass. Only changed directories are merged.

        Raises:
            OSError: An attribute of overlayfs is invalid, or the tree exceeds the budget.
        """
        new = MergedDisk(self._base)
        new.known = known
        new._tree = self._tree.copy()
        new._lower_paths = self._lower_paths.copy()
        new._memory_bytes = self._memory_bytes
        before_bytes = budget.used_bytes
        done = set(INDEXES)
        for top in sorted(unshared_paths(self.known, known)):
            waiting = [top] if top in known or top in new._tree else []
            while waiting:
                if (path := waiting.pop()) not in done:
                    done.add(path)
                    waiting += new._update(path, budget)
        budget.reuse(new._memory_bytes - (budget.used_bytes - before_bytes))
        return new

    def _update(self, path: bytes, budget: Budget) -> list[bytes]:
        """Merge one directory after its parent. Return the subdirectories that this affects."""
        read = self.known.get(path)
        above = self._lower_paths.get(path.rpartition(b"/")[0])
        lower_path = _lower_path(path, b"" if read is None else read.redirect, above)
        merged = self._base.get(lower_path or b"")
        if read is not None:
            origin = merged.origin if merged else _origin_in_image(self._base, lower_path)
            merged = _merge(read, origin, merged)
        elif merged is None or is_root(path):
            self._remove(path)
            return []
        names = merged.directories
        if (earlier := self._tree.get(path)) is not None:
            self._memory_bytes -= self._memory_bytes_at(path)
            for name in earlier.directories - names:
                self._remove(path + b"/" + name)
            if lower_path == self._lower_paths[path]:
                names -= earlier.directories
        self._tree[path] = merged
        self._lower_paths[path] = lower_path
        size_bytes = self._memory_bytes_at(path)
        self._memory_bytes += size_bytes
        shared_bytes = merged.memory_bytes if read is None else 0
        budget.charge(size_bytes - shared_bytes)
        return [path + b"/" + name for name in names]

    def _remove(self, top: bytes) -> None:
        waiting = [top]
        while waiting:
            if (path := waiting.pop()) in self._tree:
                self._memory_bytes -= self._memory_bytes_at(path)
                del self._lower_paths[path]
                waiting += (path + b"/" + name for name in self._tree.pop(path).directories)

    def _memory_bytes_at(self, path: bytes) -> int:
        return len(path) + len(self._lower_paths[path] or b"") + self._tree[path].memory_bytes

    def tree(self, budget: Budget) -> Tree:
        """Return the files. A changed file of a layer shows under all names of its hard links."""
        replaced = {
            link: index.files[name]
            for index in _indexes(self.known)
            for name, link in index.replaces.items()
            if link
        }
        if not replaced:
            return self._tree
        tree = self._tree.copy()
        for path, directory in self._tree.items():
            if directory.links and not replaced.keys().isdisjoint(directory.links):
                files = {name: replaced.get(it.link, it) for name, it in directory.files.items()}
                tree[path] = replace(directory, files=files)
                budget.charge(max(0, tree[path].memory_bytes - directory.memory_bytes))
        return tree


def build_tree(known: ScannedDisk, base: Tree, budget: Budget) -> Tree:
    """Return the files of a disk that is read only once. See `MergedDisk`."""
    return MergedDisk(base).updated(known, budget).tree(budget)


def with_image_links(
    tree: Tree,
    known: ScannedDisk,
    image: Image | None,
    budget: Budget,
    cache: dict[int, ImageLinks],
) -> Tree:
    """Add to a merged tree the image's files that have changed through another name.

    `cache` keeps their paths for the next call, by the number of their overlay.
    """
    for index in _indexes(known):
        if entries := {name: index.files[name] for name, it in index.replaces.items() if not it}:
            number = parse_integer(index.listing.path[:1])
            links = cache.setdefault(number, ImageLinks(number))
            links.add_to(tree := dict(tree), entries, image, budget)
    return tree


def _indexes(known: ScannedDisk) -> list[ScannedDirectory]:
    return [known[path] for path in sorted(INDEXES) if path in known]


def _lower_path(path: bytes, redirect: bytes | None, above: bytes | None) -> bytes | None:
    if path.startswith(MOUNTS):
        return None
    if is_root(path):
        return path
    if redirect is None:
        return None
    old = redirect or path.rpartition(b"/")[2]
    if old.startswith(b"/"):
        above = path[: len(UPPERS[0])]
        old = old[1:]
    if 0 in old or not {b"", b".", b".."}.isdisjoint(old.split(b"/")):
        raise OSError(errno.EINVAL, "a directory was renamed from an invalid path")
    return None if above is None else above + b"/" + old


def _origin_in_image(base: Tree, path: bytes | None) -> bytes | None:
    """Return the image directory that is visible at a path that is missing from `base`."""
    if path is None:
        return None
    if not base:
        return path[len(UPPERS[0]) + 1 :]
    names = list[bytes]()
    while path not in base and not is_root(path):
        path, _, name = path.rpartition(b"/")
        names.insert(0, name)
    if (nearest := base.get(path)) is None:
        return b"/".join(names)
    return None if names[0] in nearest.files else nearest.origin_of(b"/".join(names))


def _merge(read: ScannedDirectory, origin: bytes | None, lower: Directory | None) -> Directory:
    files = read.files
    directories = frozenset(read.directories)
    if lower is not None:
        lower_files = {name: it for name, it in lower.files.items() if name not in directories}
        directories |= lower.directories - files.keys()
        files = lower_files | files
    if origin is None and WHITEOUT in read.files.values():
        files = {name: file for name, file in files.items() if file != WHITEOUT}
    return Directory(read.properties, origin, files, directories)
