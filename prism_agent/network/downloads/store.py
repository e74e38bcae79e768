"""The cached responses on this node's disk. Each is a blob, with metadata in its last chunk."""

import asyncio
import contextlib
import logging
import os
import secrets
from collections import Counter, OrderedDict
from collections.abc import AsyncGenerator, Callable, Iterator
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from prism_agent.data.chunks.blob import CHUNK_BYTES, read_chunk
from prism_agent.data.chunks.store import ChunkStore, Draft
from prism_agent.network.proxy.store_link import Head
from prism_contract.image_names import split_owner
from prism_daemon_base.cancellation import join_thread

logger = logging.getLogger(__name__)

#: Maximum number of responses. Each is charged at least the store's limit divided by this number,
#: because it also uses memory and inodes.
_RESPONSES_MAX: Final = 50_000
#: Disk space that the store leaves free, as the image store does: the smaller of a size and a
#: fraction of the disk.
_RESERVE_BYTES, _RESERVE_FRACTION = 2 << 30, 0.05
#: The number of bytes that a thread reads or writes at a time.
_IO_BATCH_BYTES: Final = 4 * CHUNK_BYTES


class NoRoomError(Exception):
    """The store has no room for more of a project's responses."""


class ResponseFailedError(Exception):
    """A response will never be complete, has stalled, or cannot be read."""


class ResponseLabel(msgspec.Struct, frozen=True):
    """Identifies a stored response. The field names are part of the file format.

    Attributes:
        sandbox_id: The sandbox that first requested the response on this node.
        ticket: A random token. Whoever knows it can read the response.
    """

    scope: str
    key: str
    sandbox_id: str
    ticket: str = msgspec.field(default_factory=lambda: secrets.token_hex(16))


class CachedResponse:
    """A response that is on this node, or is arriving. Readers can follow it while it grows."""

    def __init__(self, label: ResponseLabel, chunks: ChunkStore) -> None:
        self.label = label
        self.owner = split_owner(label.scope)[0]
        #: The status and headers. None until the host has responded.
        self.head: Head | None = None
        self.is_complete = False
        self.has_failed = False
        #: Whether the response has failed because it must not be stored.
        self.is_uncacheable = False
        #: The number of body bytes that can be read so far.
        self.size_bytes = 0
        #: The size that counts against the store's limit, and the reference count. The store's
        #: table holds one reference.
        self.counted_bytes = self.ref_count = 0
        self.draft: Draft | None = None
        self.blob_id = ""
        #: While the body arrives: the names of its stored chunks, and the data that is not stored
        #: yet.
        self.chunk_names: list[str] = []
        self.tail = bytearray()
        self._chunks = chunks
        self._changed = asyncio.Event()

    def notify(self) -> None:
        """Wake all tasks that wait for a change."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def _wait(self, is_ready: Callable[[], bool], idle_timeout_s: float | None) -> None:
        while not is_ready():
            if self.has_failed:
                raise ResponseFailedError
            try:
                async with asyncio.timeout(idle_timeout_s):
                    await self._changed.wait()
            except TimeoutError:
                raise ResponseFailedError from None

    async def wait_for_head(self, idle_timeout_s: float | None) -> Head:
        """Return the head. Raises ResponseFailedError after `idle_timeout_s` without progress."""
        await self._wait(lambda: self.head is not None and not self.has_failed, idle_timeout_s)
        return self.head or Head(0, [])

    async def read(
        self, start: int, end: int, idle_timeout_s: float | None
    ) -> AsyncGenerator[bytes, None]:
        """Yield a part of the body; an `end` of -1 means its end.

        The caller must hold a reference to the response.

        The last byte is yielded only when the whole response is stored. So no program gets a
        complete response that a recording will lack.

        Raises:
            ResponseFailedError: The response has failed, or has not grown for `idle_timeout_s`.
        """

        def limit() -> int:
            wanted = self.size_bytes if end < 0 else end - (not self.is_complete)
            return min(self.size_bytes, wanted)

        while True:
            await self._wait(
                lambda: self.is_complete or start < limit(),  # noqa: B023
                idle_timeout_s,
            )
            if start >= (stop := min(limit(), start + _IO_BATCH_BYTES)):
                return
            in_chunks = self.size_bytes - len(self.tail)
            if start >= in_chunks:
                parts = [bytes(self.tail[start - in_chunks : stop - in_chunks])]
            else:
                parts = await asyncio.to_thread(list, self.read_stored(start, min(stop, in_chunks)))
            for data in parts:
                start += len(data)
                yield data

    def read_stored(self, start: int, end: int) -> Iterator[bytes]:
        """Yield a part of the body from the stored chunks. Blocking and thread-safe."""
        for number in range(start // CHUNK_BYTES, -(-end // CHUNK_BYTES)):
            position = number * CHUNK_BYTES
            try:
                data = self._read_chunk(number)
            except OSError:
                data = None
            if data is None:
                self.has_failed = True
                raise ResponseFailedError
            yield data[max(0, start - position) : end - position]

    def _read_chunk(self, number: int) -> bytes | None:
        # The draft can become the blob at any moment.
        draft, names = self.draft, self.chunk_names
        if draft is not None and number < len(names):
            data = read_chunk(f"{draft.directory}/{names[number]}")
            if data is not None:
                return data
        return self._chunks.open(self.blob_id).read(number)


class ResponseStore:
    """An LRU cache of responses with a disk limit. Methods run on the event loop.

    If the store is full, it evicts the least recently used response of the project with the most
    data. Responses that are in use, or not yet saved in their recording, are not evicted. One
    project can use at most half of the store.

    Args:
        directory: The directory; created if necessary.
        limit_bytes: The disk space; None means a tenth of the disk.
    """

    def __init__(self, directory: Path, limit_bytes: int | None) -> None:
        self._chunks = ChunkStore(directory)
        disk = os.statvfs(directory)
        self.limit_bytes = limit_bytes or disk.f_blocks * disk.f_frsize // 10
        #: The responses by owner, and then by scope and key. The most recently used response is
        #: last.
        self._tables: dict[str, OrderedDict[tuple[str, str], CachedResponse]] = {}
        self._by_ticket: dict[str, CachedResponse] = {}
        self._used = Counter[str]()
        self._garbage = asyncio.Queue[CachedResponse]()

    async def recover(self) -> list[CachedResponse]:
        """Load and return the responses of earlier agent processes."""
        answers = await asyncio.to_thread(self._load)
        for answer in answers:
            self._set_counted_bytes(answer, self._size_of(answer.size_bytes))
            self._insert(answer)
        return [answer for answer in answers if answer.ref_count]

    def _load(self) -> list[CachedResponse]:
        self._chunks.recover()
        loaded = []
        for blob_id in self._chunks.ids():
            try:
                blob = self._chunks.open(blob_id)
                description = blob.read(blob.index.count - 1) or b""
                label, head = msgspec.json.decode(description, type=tuple[ResponseLabel, Head])
                written_s = os.stat(blob.path).st_mtime
            except (OSError, msgspec.MsgspecError):
                self._chunks.remove(self._chunks.discard(blob_id))
                continue
            answer = CachedResponse(label, self._chunks)
            answer.head, answer.blob_id, answer.size_bytes = head, blob_id, head.size
            answer.is_complete = True
            loaded.append((written_s, answer))
        return [answer for _, answer in sorted(loaded, key=lambda each: each[0])]

    async def remove_garbage(self) -> None:
        """Remove the data of responses that nobody needs, until cancelled."""
        while True:
            answer = await self._garbage.get()
            try:
                await asyncio.to_thread(self._remove_data, answer)
            except OSError as error:
                logger.warning("cannot remove a download", extra={"error": str(error)})

    def _remove_data(self, answer: CachedResponse) -> None:
        if answer.draft is not None:
            self._chunks.remove(answer.draft.directory)
        if answer.is_complete:
            self._chunks.remove(self._chunks.discard(answer.blob_id))

    # ── the table ──

    def find(self, scope: str, key: str) -> CachedResponse | None:
        """Return a response that is complete or arriving. This counts as a use."""
        table = self._tables.get(split_owner(scope)[0])
        if table is None or (answer := table.get((scope, key))) is None:
            return None
        table.move_to_end((scope, key))
        if answer.has_failed:
            self.drop(answer)
        return None if answer.has_failed else answer

    def by_ticket(self, ticket: str) -> CachedResponse | None:
        """Return the response with this ticket, if it is still referenced."""
        return self._by_ticket.get(ticket)

    def begin(self, label: ResponseLabel) -> CachedResponse:
        """Return a new response, which replaces any response with the same key."""
        answer = CachedResponse(label, self._chunks)
        self._insert(answer)
        return answer

    def restore(self, answer: CachedResponse, instead_of: CachedResponse) -> None:
        """Put a held response back into the table, if its replacement has failed."""
        if instead_of.has_failed and self.find(answer.label.scope, answer.label.key) is None:
            self._insert(answer)

    def _insert(self, answer: CachedResponse) -> None:
        label = answer.label
        self.acquire(answer)
        if (older := self.find(label.scope, label.key)) is not None:
            self.drop(older)
        self._tables.setdefault(answer.owner, OrderedDict())[label.scope, label.key] = answer

    def drop(self, answer: CachedResponse) -> None:
        """Remove a response from the table. Readers that hold a reference can continue."""
        table, key = self._tables.get(answer.owner), (answer.label.scope, answer.label.key)
        if table is not None and table.get(key) is answer:
            del table[key]
            if not table:
                del self._tables[answer.owner]
            self.release(answer)

    def acquire(self, answer: CachedResponse) -> None:
        """Add a reference to a response, which keeps its data until `release`."""
        answer.ref_count += 1
        self._by_ticket[answer.label.ticket] = answer

    def release(self, answer: CachedResponse) -> None:
        """Remove a reference that `acquire` has added."""
        answer.ref_count -= 1
        if not answer.ref_count:
            del self._by_ticket[answer.label.ticket]
            self._set_counted_bytes(answer, 0)
            if answer.draft is not None or answer.is_complete:
                self._garbage.put_nowait(answer)

    @contextlib.contextmanager
    def holding(self, answer: CachedResponse) -> Iterator[None]:
        """Keep the data of a response during the block."""
        self.acquire(answer)
        try:
            yield
        finally:
            self.release(answer)

    # ── writing ──

    def start(self, answer: CachedResponse, head: Head) -> None:
        """Set the head of a response. Raises NoRoomError."""
        if head.size > self.limit_bytes // 2:
            raise NoRoomError
        self._make_room(answer, 0)
        answer.head = head
        answer.notify()

    async def write(self, answer: CachedResponse, data: bytes) -> None:
        """Add to the body of a response that the caller holds.

        Raises:
            NoRoomError: There is no room, or the disk has failed.
        """
        self._make_room(answer, answer.size_bytes + len(data))
        answer.tail += data
        answer.size_bytes += len(data)
        answer.notify()
        if len(answer.tail) >= _IO_BATCH_BYTES:
            size = len(answer.tail) - len(answer.tail) % CHUNK_BYTES
            await self._in_thread(self._add_chunks, answer, bytes(answer.tail[:size]))
            del answer.tail[:size]

    async def finish(self, answer: CachedResponse) -> None:
        """Store a response whose body is complete. Raises the same errors as `write`."""
        head = replace(answer.head or Head(0, []), size=answer.size_bytes)
        description = msgspec.json.encode((answer.label, head))

        def keep(answer: CachedResponse, rest: bytes) -> None:
            draft = self._add_chunks(answer, rest)
            draft.add(description)
            answer.blob_id = draft.finish(head.size)
            self._chunks.keep(draft.directory, answer.blob_id)

        await self._in_thread(keep, answer, bytes(answer.tail))
        answer.head, answer.draft, answer.chunk_names, answer.tail = head, None, [], bytearray()
        answer.is_complete = True
        answer.notify()

    def fail(self, answer: CachedResponse) -> None:
        """Mark a response as failed and drop it, unless it is complete."""
        if not answer.is_complete:
            answer.has_failed = True
            answer.notify()
            self.drop(answer)

    async def _in_thread(
        self, work: Callable[[CachedResponse, bytes], object], answer: CachedResponse, data: bytes
    ) -> None:
        try:
            await join_thread(asyncio.get_running_loop().run_in_executor(None, work, answer, data))
        except OSError as error:
            logger.warning("cannot store a download", extra={"error": str(error)})
            raise NoRoomError from None

    def _add_chunks(self, answer: CachedResponse, data: bytes) -> Draft:
        draft = answer.draft = answer.draft or Draft(self._chunks)
        for start in range(0, len(data), CHUNK_BYTES):
            answer.chunk_names.append(draft.add(data[start : start + CHUNK_BYTES]))
        return draft

    # ── space accounting and eviction ──

    def _size_of(self, size_bytes: int) -> int:
        return max(size_bytes, self.limit_bytes // _RESPONSES_MAX, 1)

    def _set_counted_bytes(self, answer: CachedResponse, size_bytes: int) -> None:
        self._used[answer.owner] += size_bytes - answer.counted_bytes
        answer.counted_bytes = size_bytes
        if not self._used[answer.owner]:
            del self._used[answer.owner]

    def _make_room(self, answer: CachedResponse, size_bytes: int) -> None:
        """Account for the new size of a response, and evict others. Raises a NoRoomError."""
        more_bytes, owner = self._size_of(size_bytes) - answer.counted_bytes, answer.owner
        if more_bytes <= 0:
            return
        while self._used[owner] + more_bytes > self.limit_bytes // 2:
            if not self._evict(owner):
                raise NoRoomError
        disk = os.statvfs(self._chunks.directory)
        reserve = min(_RESERVE_BYTES, int(disk.f_blocks * disk.f_frsize * _RESERVE_FRACTION))
        is_disk_low = disk.f_bavail * disk.f_frsize < reserve
        # On a disk that is almost full, the store does not grow.
        limit_bytes = min(self.limit_bytes, self._used.total()) if is_disk_low else self.limit_bytes
        while self._used.total() + more_bytes > limit_bytes:
            larger = (it for it, size in self._used.most_common() if size >= self._used[owner])
            if not any(map(self._evict, larger)):
                raise NoRoomError
        self._set_counted_bytes(answer, answer.counted_bytes + more_bytes)

    def _evict(self, owner: str) -> bool:
        answers = self._tables[owner].values() if owner in self._tables else ()
        unused = next((each for each in answers if each.ref_count == 1 and each.is_complete), None)
        if unused is not None:
            self.drop(unused)
        return unused is not None
