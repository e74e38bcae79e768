"""Lists the paths that a step has changed, with the same comparison as a diff."""

import contextlib
import errno
import time
from typing import Final, NamedTuple

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.image import Image
from prism_agent.data.logs.paths import LIST_BYTES_MAX, PATH_BYTES_MIN
from prism_agent.data.logs.tracker import Trees
from prism_agent.data.views.diff import Comparison
from prism_agent.data.views.image import ImageFiles
from prism_agent.data.views.view import PATH_BYTES_MAX, Node, View
from prism_agent.sandboxes.file_layout import find_layout
from prism_contract.errors import PrismError

#: After this time, a file that was written counts as changed without a look at its data, because
#: the next command is waiting.
_DATA_S: Final = 3.0
#: The CPU time after which the list ends. A cheap command can rename a huge directory.
_CPU_S_MAX: Final = 10.0


class ChangedPaths(NamedTuple):
    """Sorted absolute paths, and whether these are all that a step has changed."""

    paths: list[bytes]
    is_complete: bool


class _QuickComparison(Comparison):
    """A comparison in which files differ if their data cannot be compared before `end_s`."""

    end_s = 0.0

    def is_same(self, old: Node, new: Node) -> bool:
        with contextlib.suppress(OSError, PrismError):
            return new.is_directory or (time.monotonic() < self.end_s and super().is_same(old, new))
        return False


def list_changed_paths(image: Image, spec: sandbox_pb2.SandboxSpec, trees: Trees) -> ChangedPaths:
    """Return the paths at which two trees of a sandbox differ. Blocking."""
    old, new, read = trees
    paths, size_bytes, end_s = list[bytes](), 0, time.thread_time() + _CPU_S_MAX

    def check() -> None:
        if size_bytes > LIST_BYTES_MAX or time.thread_time() > end_s:
            raise OSError(errno.E2BIG, "too many paths have changed")

    try:
        with contextlib.closing(ImageFiles()) as files:
            layout, ignored, prepared = find_layout(files, image, spec, check)
            before, after = (View(files, image, it, read, layout, check) for it in (old, new))
            comparison = _QuickComparison(before, after, ignored, prepared)
            comparison.end_s = time.monotonic() + _DATA_S
            comparison.omits = lambda path: len(path) > PATH_BYTES_MAX
            comparison.is_required = lambda _: False
            for each in comparison.below(b""):
                size_bytes += max(len(each.path), PATH_BYTES_MIN)
                check()
                paths.append(b"/" + each.path)
    except (OSError, PrismError):
        return ChangedPaths(sorted(paths), is_complete=False)
    return ChangedPaths(sorted(paths), is_complete=not comparison.has_omitted)
