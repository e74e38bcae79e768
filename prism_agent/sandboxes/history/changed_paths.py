"""Lists the paths that a step has changed, with the same comparison as a diff."""

import contextlib
import errno
import re
import time
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.image import Image
from prism_agent.data.logs.paths import LIST_BYTES_MAX, PATH_BYTES_MIN
from prism_agent.data.logs.tracker import Trees
from prism_agent.data.snapshots.tree import WHITEOUT
from prism_agent.data.views.diff import Comparison, Difference
from prism_agent.data.views.image import ImageFiles
from prism_agent.data.views.view import PATH_BYTES_MAX, Node, View
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.sandboxes.file_layout import find_layout
from prism_contract.errors import PrismError
from prism_contract.names import GENERATED_PATHS

#: The CPU time after which the list ends. A cheap command can rename a huge directory.
_CPU_S_MAX: Final = 10.0
#: The limits of the list are checked after this many paths of one directory.
_PART_PATHS: Final = 256
_GENERATED: Final = re.compile(GENERATED_PATHS.encode())


class ChangedPaths(NamedTuple):
    """Absolute paths, and whether these are all that a step has changed.

    The last `generated_count` paths are generated. Both parts are sorted.
    """

    paths: list[bytes]
    is_complete: bool
    generated_count: int = 0


class _QuickComparison(Comparison):
    """A comparison that needs only paths. Files differ if their data cannot be read."""

    #: Gets the paths in added and removed directories that `below` does not yield.
    on_paths: Callable[[list[bytes]], None]

    def _child_pairs(self, pair: Difference, skipped: bytes) -> Iterator[Difference]:
        view = self.new if pair.old is None else self.old
        node = pair.new if pair.old is None else pair.old
        is_special = pair.path in self._prepared or pair.path in self._above_mounts
        if (pair.old and pair.new) or is_special or not node or node.place or not node.key:
            return super()._child_pairs(pair, skipped)
        return self._list_tree(view, node)

    def _list_tree(self, view: View, top: Node) -> Iterator[Difference]:
        """List a directory that only one view has, and in which no file of the image shows.

        All paths in it differ, so they need no lookup. Yield the subdirectories that do need one.
        """
        waiting = [(top.path, top.key or b"")]
        while waiting:
            path, key = waiting.pop()
            directory = view.tree[key]
            if directory.is_omitted:
                self.has_omitted = True
                continue
            names = [name for name, file in directory.files.items() if file != WHITEOUT]
            for name in sorted(directory.directories):
                if len(child := path + b"/" + name) > PATH_BYTES_MAX:
                    self.has_omitted = True
                elif view.tree[key + b"/" + name].origin in (None, directory.origin_of(name)):
                    names.append(name)
                    waiting.append((child, key + b"/" + name))
                else:  # a renamed directory of the image
                    found = view.find(top._replace(path=path, key=key), name)
                    sides = (None, found) if view is self.new else (found, None)
                    yield Difference(child, *sides)
            prefix = b"/%s/" % path
            room = PATH_BYTES_MAX - len(path) - 1
            # In parts, because the paths of one directory can be far larger than the whole list.
            for start in range(0, len(names), _PART_PATHS):
                part = names[start : start + _PART_PATHS]
                paths = [prefix + name for name in part if len(name) <= room]
                self.has_omitted |= len(paths) < len(part)
                self.on_paths(paths)

    def is_same(self, old: Node, new: Node) -> bool:
        with contextlib.suppress(OSError, PrismError):
            return new.is_directory or super().is_same(old, new)
        return False


def list_changed_paths(
    image: Image, spec: sandbox_pb2.SandboxSpec, trees: Trees, is_cut: bool = True
) -> ChangedPaths:
    """Return the paths at which two trees of a sandbox differ. Blocking.

    `is_cut` is `DiskReader.is_cut` for the new tree.
    """
    old, new, read = trees
    paths = list[bytes]()
    generated = list[bytes]()
    size_bytes = 0
    end_s = time.thread_time() + _CPU_S_MAX

    # The clock for CPU time needs a system call, and cannot run faster than this one.
    earliest_end_s = time.monotonic() + _CPU_S_MAX

    def check() -> None:
        is_late = time.monotonic() > earliest_end_s and time.thread_time() > end_s
        if size_bytes > LIST_BYTES_MAX or is_late:
            raise OSError(errno.E2BIG, "too many paths have changed")

    def add(more: list[bytes]) -> None:
        nonlocal size_bytes
        size_bytes += sum([it if it > PATH_BYTES_MIN else PATH_BYTES_MIN for it in map(len, more)])
        check_allowance()
        check()
        for path in more:
            (generated if _GENERATED.search(path) else paths).append(path)

    try:
        with contextlib.closing(ImageFiles()) as files:
            layout, ignored, prepared = find_layout(files, image, spec, check)
            before, after = (View(files, image, it, read, layout, check) for it in (old, new))
            comparison = _QuickComparison(before, after, ignored, prepared, may_be_cut=is_cut)
            comparison.omits = lambda path: len(path) > PATH_BYTES_MAX
            comparison.is_required = lambda _: False
            comparison.on_paths = add
            for each in comparison.below(b""):
                add([b"/" + each.path])
        is_complete = not comparison.has_omitted
    except (OSError, PrismError):
        is_complete = False
    return ChangedPaths(sorted(paths) + sorted(generated), is_complete, len(generated))
