"""Lists of changed paths: how a log stores them, how they are searched, and their summary.

Paths are absolute, and in UTF-8. A stored list has a NUL after each path.
"""

import functools
import os
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from blake3 import blake3
from prism.history.v1 import history_pb2

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.disks.disk_copy import check_reserve
from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.segment import compress, damaged
from prism_agent.data.logs.steps import StepRecord, decode_places, encode_places
from prism_agent.data.workers.allowance import check_allowance
from prism_contract.limits import KIB, MIB

#: Maximum size of the list of one step, which is in memory as a whole: about 200,000 paths.
LIST_BYTES_MAX: Final = 16 * MIB
#: Each path counts with at least this size, because it is an object in memory.
PATH_BYTES_MIN: Final = 32
#: If the paths take more, a cover names their directories instead.
COVER_BYTES_MAX: Final = 8 * KIB
#: The least that an item counts. So a cover has up to 128 items.
_ITEM_BYTES_MIN: Final = 64


def append_paths(log: LogWriter, data: bytes) -> tuple[bytes, int]:
    """Append a list. Return `StepRecord.path_chunks`, and the added bytes. Raises an OSError."""
    places = []
    added_bytes = 0
    for start in range(0, len(data), CHUNK_BYTES):
        digest = blake3(part := data[start : start + CHUNK_BYTES]).digest()
        if (place := log.known_place(digest)) is None:
            check_reserve(log.replica.directory.parent)
            place = log.append_chunk(digest, compress(part))
            added_bytes += place.size
        places.append((digest, place))
    return encode_places(places), added_bytes


class PathReader:
    """Reads the changed paths of steps, for one call. Blocks, and raises like `LogReader`."""

    def __init__(self, log: LogReader) -> None:
        # The rollouts of one task often have the same long list.
        self._read_cached = functools.lru_cache(4)(functools.partial(_read_list, log))

    def read(self, record: StepRecord, step: history_pb2.Step) -> Sequence[bytes]:
        """Return all stored paths of a step, given its record and the record's message."""
        if record.path_chunks:
            return self._read_cached(record.path_chunks)
        return [it.encode() for it in step.changed_paths]


def _read_list(log: LogReader, path_chunks: bytes) -> list[bytes]:
    if len(places := decode_places(path_chunks)) > LIST_BYTES_MAX // CHUNK_BYTES:
        raise damaged("a step has too many paths")
    check_allowance(len(places) * CHUNK_BYTES)
    data = b"".join(log.chunks(places))
    try:
        data.decode()
    except UnicodeDecodeError:
        raise damaged("a path is invalid") from None
    return data.split(b"\0", LIST_BYTES_MAX // PATH_BYTES_MIN)[:-1]


def has_match(pattern: str, paths: Iterable[bytes]) -> bool:
    """Return whether a pattern matches one of the paths, or a directory above it.

    Only "*" is special. It matches any characters, including "/".
    """
    # With a "/" after both, the pattern only has to match a prefix of the path. The first
    # occurrence of each part is then the best one, so there is no backtracking.
    first, *others = (pattern.rstrip("/") + "/").encode().split(b"*")
    others = [it for it in others if it]
    longest = max((first, *others), key=len).removesuffix(b"/")
    for path in (it + b"/" for it in paths if it.find(longest) >= 0):
        check_allowance()
        if path.startswith(first):
            end = len(first)
            for part in others:
                if (start := path.find(part, end)) < 0:
                    break
                end = start + len(part)
            else:
                return True
    return False


def cover(paths: Iterable[bytes], size_bytes: int = COVER_BYTES_MAX) -> list[str]:
    """Return a short list that covers distinct paths. "DIRECTORY/" stands for paths below it.

    The entries of a directory share its room, and those with few changes are served first. So a
    changed test stays exact beside the thousands of files of an installed package. A directory
    above another item is left out: a pattern that matches the directory also matches that item.
    """
    return sorted(it.decode() for it in _cover(b"/", sorted(paths), size_bytes))


def _cover(item: bytes, paths: list[bytes], room: int) -> list[bytes]:
    """Return the most exact items that fit. `item` fits, and covers the sorted `paths`."""
    check_allowance()
    if len(paths) * PATH_BYTES_MIN <= room:
        leaves = {*paths} - {it.rpartition(b"/")[0] for it in paths}
        if sum(map(_cost, leaves)) <= room:
            return [*leaves]
    first = 0  # skips the directories that are above all other paths
    while all(
        it.startswith(paths[first] + b"/") for it in (paths[-1], *paths[first + 1 : first + 2])
    ):
        first += 1
    common = os.path.commonprefix((paths[first], paths[-1])) or b""  # noqa: RUF071 - cut at a "/"
    top = common[: common.rfind(b"/") + 1]
    children = dict[bytes, list[bytes]]()
    spare = room
    for child, below in _children(top, paths[first:]):
        if child.endswith(b"/") and children.pop(child[:-1], None) is not None:
            spare += _cost(child[:-1])
        children[child] = below
        spare -= _cost(child)
        if spare < 0:
            return [top if top and _cost(top) <= room else item]
    items = list[bytes]()
    for done, (child, below) in enumerate(sorted(children.items(), key=lambda it: len(it[1]))):
        share = _cost(child) + spare // (len(children) - done)
        items += (own := below if below == [child] else _cover(child, below, share))
        spare += _cost(child) - sum(map(_cost, own))
    return items


def _children(top: bytes, paths: list[bytes]) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield the item of each entry of a directory, with the paths that it covers."""
    start = 0
    while start < len(paths):
        child = paths[start]
        end = start + 1
        if (slash := child.find(b"/", len(top))) >= 0:  # "0" is the character after "/"
            child, end = child[: slash + 1], bisect_left(paths, child[:slash] + b"0", start)
        yield child, paths[start:end]
        start = end


def _cost(item: bytes) -> int:
    return max(len(item), _ITEM_BYTES_MIN)
