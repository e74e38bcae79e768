"""Writes files of a view as tar archives: for clients, and as the layer of an image."""

import errno
import heapq
import stat
from array import array
from collections.abc import Collection, Iterable, Iterator
from typing import Final

from prism_agent.data.snapshots.tree import join
from prism_agent.data.views.view import Node, View
from prism_contract.limits import CHUNK_BYTES_MAX, GIB
from prism_formats.archive.attributes import drop_privileges
from prism_formats.archive.entry import END, Entry, Kind, encode, padding
from prism_formats.archive.reader import EXTENTS_MAX

#: Files that the launcher writes for each sandbox (supervisor/src/launcher/create.c), as Docker
#: does. They are left out of layers, because the next sandbox or container needs other contents.
SANDBOX_SPECIFIC_PATHS: Final = frozenset(
    {b"etc/hostname", b"etc/hosts", b"etc/resolv.conf", b"etc/.prism-names"}
)
#: Other file systems are mounted there.
MOUNT_POINTS: Final = frozenset({b"dev", b"proc", b"sys"})
#: In an OCI layer, such a name removes a file of the lower layers.
_WHITEOUT_PREFIX: Final = b".wh."
#: In an OCI layer, this file hides all that the lower layers have in its directory.
_OPAQUE_MARKER: Final = b".wh..wh..opq"
_KINDS: Final = {stat.S_IFREG: Kind.FILE, stat.S_IFDIR: Kind.DIRECTORY, stat.S_IFLNK: Kind.SYMLINK}
#: In a layer, the times of files are rounded down to a multiple of this.
_SECOND_NS: Final = 10**9
#: Readers limit the extents of a file, so its smallest holes may have to be written as zeros. This
#: is the limit for such zeros in one archive.
_ZEROS_BYTES_MAX: Final = 1 * GIB


class _Writer:
    """Writes the entries of one archive. Sockets, pipes and devices are left out.

    Args:
        view: The file tree to archive.
        is_layer: Write as Docker does: times in whole seconds, and holes as zeros.
    """

    def __init__(self, view: View, *, is_layer: bool) -> None:
        self._view = view
        self._is_layer = is_layer
        #: By `File.link`: the first path of the file in the archive.
        self._hard_links: dict[int, bytes] = {}
        self._zeros_bytes = 0

    def write(self, path: bytes, node: Node, with_privileges: bool = True) -> Iterator[bytes]:
        file = node.file
        if (kind := _KINDS.get(stat.S_IFMT(file.mode))) is None:
            return
        time_ns = file.modified_ns
        if self._is_layer:
            time_ns -= time_ns % _SECOND_NS
        entry = Entry(path, kind, stat.S_IMODE(file.mode), file.uid, file.gid, time_ns)
        entry.target = file.target
        if kind is Kind.FILE and file.link and self._hard_links.setdefault(file.link, path) != path:
            entry.kind = Kind.HARD_LINK
            entry.target = self._hard_links[file.link]
        else:
            entry.attributes = dict(self._view.attributes(node))
        if not with_privileges:
            drop_privileges(entry)
        if entry.kind is not Kind.FILE:
            yield encode(entry)
            return
        entry.size = file.size
        with self._view.open(node) as content:
            extents = [(0, file.size)]
            data_bytes = sum(size for _, size in content.extents)
            if not self._is_layer and data_bytes < file.size:
                extents = _merge_extents(content.extents, file.size)
                entry.extents = array("q", (number for extent in extents for number in extent))
                self._zeros_bytes += entry.data_bytes - data_bytes
                if self._zeros_bytes > _ZEROS_BYTES_MAX:
                    text = f"it has more than {EXTENTS_MAX} holes, too many for an archive"
                    raise OSError(errno.EFBIG, text, node.path)
            yield encode(entry)
            for extent in extents:
                yield from content.blocks(*extent)
        yield padding(entry.data_bytes)


def _merge_extents(extents: Iterable[tuple[int, int]], size_bytes: int) -> list[tuple[int, int]]:
    """Return the extents of a sparse file as GNU tar expects them: the last ends with the file."""
    joined = list[tuple[int, int]]()
    parts = [*extents, (size_bytes, 0)]
    holes = {at: parts[at][0] - sum(parts[at - 1]) for at in range(1, len(parts))}
    largest = {*heapq.nlargest(EXTENTS_MAX - 1, holes, key=holes.__getitem__)}
    for at, (offset, size) in enumerate(parts):
        if joined and not (holes[at] and at in largest):
            joined[-1] = joined[-1][0], offset + size - joined[-1][0]
        else:
            joined.append((offset, size))
    return joined


def write_archive(
    view: View, files: Iterable[tuple[bytes, Node]], *, with_privileges: bool = True
) -> Iterator[bytes]:
    """Yield an archive with the given files, each under the path that comes with it."""
    writer = _Writer(view, is_layer=False)
    for path, node in files:
        yield from writer.write(path, node, with_privileges)
    yield END


def write_layer(view: View, exclude: Collection[bytes]) -> Iterator[bytes]:
    """Yield the changes in a view with one overlay and no mounts, as the archive of a layer.

    An archive cannot express a rename, so it gets all files of a renamed directory. Links in the
    paths of `exclude` are followed, except for one at the end.
    """
    writer = _Writer(view, is_layer=True)
    excluded = {*SANDBOX_SPECIFIC_PATHS}
    for parent, _, name in (each.rpartition(b"/") for each in exclude):
        excluded.add(join(view.real_path(parent), name))
    #: Each directory, and whether the layer hides all that the image has at its path.
    waiting = [(view.root, False)]
    while waiting:
        directory, is_replaced = waiting.pop()
        if directory.path:
            yield from writer.write(directory.path, directory)
            saved = view.saved(directory)
            if not is_replaced and saved is not None and saved.origin != directory.path:
                is_replaced = True
                yield encode(Entry(join(directory.path, _OPAQUE_MARKER), Kind.FILE))
        for name in sorted(view.names(directory) if is_replaced else view.saved_names(directory)):
            path = join(directory.path, name)
            # A name with the whiteout prefix would be treated as a deletion.
            if path in excluded or name.startswith(_WHITEOUT_PREFIX):
                continue
            child = view.find(directory, name)
            # A socket or a pipe is left out, but the file that it has replaced must not return.
            if child is None or stat.S_IFMT(child.file.mode) not in _KINDS:
                if not is_replaced and view.find_in_image(directory, name) is not None:
                    yield encode(Entry(join(directory.path, _WHITEOUT_PREFIX + name), Kind.FILE))
            elif not child.is_directory:
                yield from writer.write(path, child)
            elif path not in MOUNT_POINTS:
                waiting.append((child, is_replaced))
    yield END


def rechunk(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the same data again, in parts of the maximum message size."""
    buffer = bytearray()
    for part in parts:
        buffer += part
        while len(buffer) >= CHUNK_BYTES_MAX:
            yield bytes(buffer[:CHUNK_BYTES_MAX])
            del buffer[:CHUNK_BYTES_MAX]
    yield bytes(buffer)
