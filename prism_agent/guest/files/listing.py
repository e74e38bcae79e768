"""Cuts the listing of a directory into pages, for sandboxes and snapshots.

A token begins with the last name of its page. So it stays valid while the directory changes, and
after a restart of the agent. The rest of the token finds the names that the call has read but not
returned. If they are no longer in memory, the next call reads the directory again.
"""

import heapq
import secrets
import threading
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from cachetools import TTLCache
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_contract.names import shorten
from prism_formats.checkpoints import checkpoint

#: More than the tag and the length that precede an entry in the response.
_ENTRY_OVERHEAD_BYTES: Final = 8
#: The memory that a name in a list needs besides its characters.
_NAME_OVERHEAD_BYTES: Final = 48
#: Clients ask for the next page at once. Later, they should see the files that are new.
_KEPT_S: Final = 30.0


@dataclass(slots=True)
class _Names:
    """The next names of a directory."""

    #: A heap, because sorting would hold the GIL for a long time.
    heap: list[bytes] = field(default_factory=list)
    #: The memory that they have needed when they were read.
    size_bytes: int = 0
    #: The first name that did not fit; None if all did.
    end: bytes | None = None

    def add(self, name: bytes) -> None:
        """Add a name. Call `heapify` after the last one."""
        if self.end is None or name < self.end:
            self.heap.append(name)
            self.size_bytes += len(name) + _NAME_OVERHEAD_BYTES
            if self.size_bytes > limits.LIST_NAMES_BYTES_MAX:
                self._keep_first_half()

    def _keep_first_half(self) -> None:
        names = self.heap
        heapq.heapify(names)
        self.heap = []
        self.size_bytes = 0
        while self.size_bytes < limits.LIST_NAMES_BYTES_MAX // 2:
            checkpoint()
            self.heap.append(heapq.heappop(names))
            self.size_bytes += len(self.heap[-1]) + _NAME_OVERHEAD_BYTES
        self.end = names[0]


#: By directory and token. A call takes its entry out, so no two threads share one.
_kept: Final[TTLCache[tuple[Hashable, str], _Names]] = TTLCache(
    limits.LIST_KEPT_BYTES_MAX, _KEPT_S, getsizeof=lambda names: max(names.size_bytes, 1024)
)
#: Guards `_kept`.
_lock: Final = threading.Lock()


def list_page(
    path: str,
    directory: Hashable,
    read_names: Callable[[], Iterable[bytes]],
    describe: Callable[[bytes], sandbox_pb2.FileInfo | None],
    page_size: int,
    page_token: str,
) -> sandbox_pb2.ListFilesResponse:
    """Return a page of a directory.

    Args:
        path: The directory, for error messages.
        directory: Tells it from other directories.
        read_names: Returns all its names, in any order.
        describe: Returns the entry with a name, or None if it has been removed.
        page_size: As in the request. With 0, the caller expects the whole directory.
        page_token: As in the request.

    Raises:
        InvalidArgumentError: The token is invalid.
        WrongStateError: The directory has too many entries.
    """
    try:
        last = bytes.fromhex(page_token).partition(b"\0")[0]
    except ValueError:
        text = "page_token: use the next_page_token of the previous response"
        raise InvalidArgumentError(text, field="page_token") from None
    count_max = min(page_size or limits.LIST_ENTRIES_MAX, limits.LIST_ENTRIES_MAX)
    with _lock:
        _kept.expire()
        names = _kept.pop((directory, page_token), None) if page_size else None
    if names is None:
        following = _names_after(last, read_names(), path)
        names = _Names()
        # Without pages, one name too many is enough to refuse the call.
        for name in following if page_size else islice(following, count_max + 1):
            names.add(name)
        heapq.heapify(names.heap)
    response = sandbox_pb2.ListFilesResponse()
    add_entry = response.files.add
    size = count = 0
    while names.heap and count < count_max:
        if (info := describe(names.heap[0])) is not None:
            size += info.ByteSize() + _ENTRY_OVERHEAD_BYTES
            # A page takes its first entry in any case, so that each call makes progress.
            if size > limits.LIST_BYTES_MAX and count:
                break
            add_entry().CopyFrom(info)  # `append` would serialize and parse it
        last = heapq.heappop(names.heap)
        count += 1
    if not names.heap and names.end is None:
        return response
    if not page_size:
        limit = str(count_max) if count == count_max else f"{limits.LIST_BYTES_MAX} bytes"
        raise _too_many_entries(path, f"for one response ({limit} at most); set page_size")
    # Nobody else can guess the token, and so get or remove the names.
    response.next_page_token = (last + b"\0" + secrets.token_bytes(16)).hex()
    if names.heap:
        with _lock:
            _kept[directory, response.next_page_token] = names
    return response


def _names_after(last: bytes, names: Iterable[bytes], path: str) -> Iterator[bytes]:
    for count, name in enumerate(names, 1):
        if count > limits.DIRECTORY_ENTRIES_MAX:
            limit = limits.DIRECTORY_ENTRIES_MAX
            raise _too_many_entries(path, f"to list ({limit} at most); run ls in a sandbox instead")
        if name > last:
            yield name


def _too_many_entries(path: str, detail: str) -> WrongStateError:
    text = f"{shorten(path)} has too many entries {detail}"
    return WrongStateError(text, field="path", reason="TOO_MANY_FILES")
