"""The memory of a sandbox whose files are layers: a further blob, after those layers.

The blob is a saved machine with an empty disk (`machines.py`). All functions block.
"""

import contextlib
import os
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from cachetools import LRUCache

from prism_agent.data.chunks.fetcher import Fetcher
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.disks import saved_machine
from prism_agent.data.snapshots import machines
from prism_agent.data.snapshots.machines import Draft, SavedBlob
from prism_agent.data.snapshots.snapshot import SourceDisk

#: How many snapshots can have copies that start at the same time, and still share their files.
_SHARED_MAX: Final = 256
#: Time between two checks for a cancellation while another copy writes the memory.
_POLL_INTERVAL_S: Final = 0.1


def has_memory(source: SourceDisk) -> bool:
    """Return whether a snapshot of a disk can include memory."""
    if source.guest is None:
        return saved_machine.machine_of(source.path).exists()
    return source.guest.memory is not None and not source.guest.memory.obstacle


def save_memory(
    chunks: ChunkStore,
    source: SourceDisk,
    save_files: Callable[[], None],
    hold: Callable[[str], None],
    check: Callable[[int], None],
) -> SavedBlob:
    """Store the memory of a sandbox, and call `save_files` while its files match that memory.

    The other arguments are those of `machines.save_machine`.
    """

    class MemoryDraft(Draft):
        def add_disk(self, size_bytes: int, release: Callable[[], None]) -> None:
            del size_bytes
            save_files()
            release()

    with contextlib.ExitStack() as stack:
        stack.callback(chunks.remove, directory := chunks.new_directory())
        draft = MemoryDraft(chunks, directory, replace(source, layers=()), (), check)
        if source.guest and source.guest.memory:
            return draft.finish(source.guest.memory.save_copy(draft, draft.check_stop), hold)
        if (machine := saved_machine.find_saved(source.path)) is None:
            raise machines.damaged()
        save_files()
        with saved_machine.pages_of(source.path).open("rb", buffering=0) as pages:
            draft.add_file(pages.fileno(), 0, machine.memory_bytes, machine.memory_offset)
        with saved_machine.machine_of(source.path).open("rb", buffering=0) as state:
            draft.add_file(state.fileno(), machine.state_offset, machine.end)
        return draft.finish(machine, hold)


class _SharedPages:
    """The last file with the memory of one snapshot. A start removes it."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.path = Path()
        self.identity: tuple[int, int] | None = None


class MemoryFiles:
    """Writes the memory for the copies of snapshots. Copies that start together share one file."""

    def __init__(self, fetcher: Fetcher) -> None:
        self._fetcher = fetcher
        self._lock = threading.Lock()
        self._shared = LRUCache[str, _SharedPages](_SHARED_MAX)

    def write(self, blob_id: str, disk: Path, on_part: Callable[[], None]) -> None:
        """Create the ticket and the `pages_of` for a new disk. Raises like `machines.make_disk`."""
        with self._lock:
            shared = self._shared.setdefault(blob_id, _SharedPages())
        while not shared.lock.acquire(timeout=_POLL_INTERVAL_S):
            on_part()
        try:
            pages = saved_machine.pages_of(disk)
            pages.unlink(missing_ok=True)
            with contextlib.suppress(FileNotFoundError):
                if shared.identity:
                    os.link(shared.path, pages)
            has_pages = pages.exists() and _identify(pages) == shared.identity
            machines.make_ticket(self._fetcher, blob_id, disk, on_part, with_pages=not has_pages)
            shared.path = pages
            shared.identity = _identify(pages)
        finally:
            shared.lock.release()


def _identify(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_ino, status.st_mtime_ns
