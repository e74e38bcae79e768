"""Cuts the listing of a directory into pages, for sandboxes and snapshots.

A token is the last name of its page. So the agent keeps nothing between two calls, and a token
stays valid while the directory changes.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_contract.names import shorten

#: More than the tag and the length that precede an entry in the response.
_ENTRY_OVERHEAD_BYTES: Final = 8


def list_page(
    path: str,
    names: Iterable[bytes],
    describe: Callable[[bytes], sandbox_pb2.FileInfo | None],
    page_size: int,
    page_token: str,
) -> sandbox_pb2.ListFilesResponse:
    """Return a page of a directory.

    Args:
        path: The directory, for error messages.
        names: All its names, in any order.
        describe: Returns the entry with a name, or None if it has been removed.
        page_size: As in the request. With 0, the caller expects the whole directory.
        page_token: As in the request.

    Raises:
        InvalidArgumentError: The token is invalid.
        WrongStateError: The directory has too many entries.
    """
    try:
        last = bytes.fromhex(page_token)
    except ValueError:
        text = "page_token: use the next_page_token of the previous response"
        raise InvalidArgumentError(text, field="page_token") from None
    count_max = min(page_size or limits.LIST_ENTRIES_MAX, limits.LIST_ENTRIES_MAX)
    following = _names_after(last, names, path)
    if not page_size:  # one name too many is enough to refuse the call
        following = islice(following, count_max + 1)
    response = sandbox_pb2.ListFilesResponse()
    size = 0
    for count, name in enumerate(heapq.nsmallest(count_max + 1, following)):
        info = describe(name) if count < count_max else None
        if info is not None:
            size += info.ByteSize() + _ENTRY_OVERHEAD_BYTES
        # A page takes its first entry in any case, so that each call makes progress.
        if count == count_max or (size > limits.LIST_BYTES_MAX and count):
            if not page_size:
                limit = str(count_max) if count == count_max else f"{limits.LIST_BYTES_MAX} bytes"
                raise _too_many_entries(path, f"for one response ({limit} at most); set page_size")
            response.next_page_token = last.hex()
            break
        if info is not None:
            response.files.append(info)
        last = name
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
