"""HTTP responses in the node's content store: the body is a blob, and the head is its record."""

import asyncio
import contextlib
import errno
import logging
import secrets
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Iterator
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from prism_agent.data.chunks.blob import CHUNK_BYTES, blake3_digest, read_chunk
from prism_agent.data.chunks.store import ChunkStore, Draft
from prism_agent.data.content.database import Record
from prism_agent.data.content.leases import Lease
from prism_agent.data.content.store import ContentStore
from prism_agent.network.proxy.store_link import Head
from prism_agent.turns import run_for
from prism_contract.downloads import Downloads, Mode
from prism_contract.image_names import project_of_owner, split_owner
from prism_contract.threads import run_in_thread, start_in_thread

logger = logging.getLogger(__name__)

#: The kind of record for a response that may be evicted.
_CACHED: Final = "download"
#: The kind of record for a response that its recording still lacks.
_UNSAVED: Final = "unsaved download"
#: The part of the store that the open responses of a project can take. Programs in sandboxes decide
#: how long a response stays open, and must not take the space for their project's snapshots.
_OPEN_FRACTION: Final = 1 / 8
#: Maximum open responses of a project. Each takes memory.
_OPEN_MAX: Final = 25_000
#: Each chunk begins with a secret salt of its project. So projects share no chunk, and neither the
#: speed of a download nor an eviction tells whether another project has the same data.
_SALT_BYTES: Final = 16
#: The part of a response that fits into one chunk.
_PART_BYTES: Final = CHUNK_BYTES - _SALT_BYTES
#: The number of bytes that a thread reads or writes at a time.
_IO_BATCH_BYTES: Final = 4 * _PART_BYTES
#: Characters of the digest that names a response. Its ticket begins with this name.
_NAME_LENGTH: Final = 32


class NoRoomError(Exception):
    """The store has no room for more of a project's responses."""


class ResponseFailedError(Exception):
    """A response will never be complete, has stalled, or cannot be read."""


class ResponseLabel(msgspec.Struct, frozen=True):
    """Identifies a stored response. The field names are part of the file format.

    Attributes:
        sandbox_id: The sandbox that first requested the response on this node.
        ticket: `_name_of` the request, and a random token. Whoever knows it can read the response.
    """

    scope: str
    key: str
    sandbox_id: str
    ticket: str


def _name_of(scope: str, key: str) -> str:
    return blake3_digest(f"{key} {scope}".encode())[:_NAME_LENGTH]


class CachedResponse:
    """A response that is on this node, or is arriving. Readers can follow it while it grows."""

    def __init__(self, label: ResponseLabel, chunks: ChunkStore) -> None:
        self.label = label
        self.owner = split_owner(label.scope)[0]
        self.is_for_recording = label.scope != Downloads(Mode.CACHE, owner=self.owner).scope
        self.name = label.ticket[:_NAME_LENGTH]
        #: The kind and the name of its record. An unsaved response must not replace another one.
        self.record = (_UNSAVED, label.ticket) if self.is_for_recording else (_CACHED, self.name)
        #: The status and headers. None until the host has responded.
        self.head: Head | None = None
        self.is_complete = False
        self.has_failed = False
        #: Whether the response has failed because it must not be stored.
        self.is_uncacheable = False
        #: The number of body bytes that can be read so far.
        self.size_bytes = 0
        #: While it is open: the size that counts for its project, and the number of its holders.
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
            if end < 0:
                return self.size_bytes
            wanted = end if self.is_complete else end - 1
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
                stored = self.read_stored(start, min(stop, in_chunks))
                parts = await run_for(project_of_owner(self.owner), partial(list[bytes], stored))
            for data in parts:
                start += len(data)
                yield data

    def read_stored(self, start: int, end: int) -> Iterator[bytes]:
        """Yield a part of the body from the stored chunks. Blocking and thread-safe."""
        for number in range(start // _PART_BYTES, -(-end // _PART_BYTES)):
            position = number * _PART_BYTES - _SALT_BYTES
            try:
                data = self._read_chunk(number)
            except OSError:
                data = None
            if data is None:
                self.has_failed = True
                raise ResponseFailedError
            yield data[max(_SALT_BYTES, start - position) : end - position]

    def _read_chunk(self, number: int) -> bytes | None:
        # The draft can become the blob at any moment.
        draft = self.draft
        names = self.chunk_names
        if draft is not None and number < len(names):
            data = read_chunk(f"{draft.directory}/{names[number]}")
            if data is not None:
                return data
        return self._chunks.open(self.blob_id).read(number)


class ResponseCache:
    """Finds and writes responses. Methods run on the event loop.

    A response is *open* while somebody holds it: its writer, a reader, or its recording. It is then
    in memory, and has a lease. Other responses are only records, which the collector may evict. So
    hold a response that a method has returned before the next `await`.
    """

    def __init__(self, content: ContentStore) -> None:
        self._content = content
        self._records = content.records
        #: The open responses and their leases, by ticket.
        self._open: dict[str, tuple[CachedResponse, Lease]] = {}
        #: By name: the result of the last `begin`, while it is open. It hides an older record.
        self._latest: dict[str, CachedResponse] = {}
        self._open_bytes = Counter[str]()
        self._open_bytes_max = int(content.accounts.limit_bytes * _OPEN_FRACTION)
        self._secret = secrets.token_bytes()

    # ── finding ──

    async def recover(self) -> list[CachedResponse]:
        """Return the responses that earlier agent processes have not saved in their recordings."""
        records = await run_in_thread(self._records.load, _UNSAVED)
        return [*filter(None, map(self._from_record, records))]

    def find(self, scope: str, key: str) -> CachedResponse | None:
        """Return a response that is complete or arriving. This counts as a use."""
        answer = self._latest.get(name := _name_of(scope, key)) or self._load(name)
        if answer is None or (answer.label.scope, answer.label.key) != (scope, key):
            return None
        self._records.touch(*answer.record)
        return None if answer.has_failed else answer

    def by_ticket(self, ticket: str) -> CachedResponse | None:
        """Return the response with this ticket, if this node still has it."""
        if ticket in self._open:
            return self._open[ticket][0]
        answer = self._load(ticket[:_NAME_LENGTH])
        is_right = answer and secrets.compare_digest(answer.label.ticket.encode(), ticket.encode())
        return answer if is_right else None

    def _load(self, name: str) -> CachedResponse | None:
        """Return a cached response, if its project has room to open it."""
        answer = self._read_record(_CACHED, name)
        return answer if answer and self._fits(answer, answer.size_bytes) else None

    def _read_record(self, kind: str, name: str) -> CachedResponse | None:
        with contextlib.suppress(OSError):
            if (record := self._records.get(kind, name)) is not None:
                return self._from_record(record)
        return None

    def _from_record(self, record: Record) -> CachedResponse | None:
        try:
            label, head = msgspec.json.decode(record.body, type=tuple[ResponseLabel, Head])
        except ValueError:
            self._records.delete(record.kind, record.name)
            return None
        if label.ticket in self._open:
            return self._open[label.ticket][0]
        answer = CachedResponse(label, self._content.chunks)
        answer.head = head
        answer.blob_id = record.blobs[0]
        answer.size_bytes = head.size
        answer.is_complete = True
        return answer

    # ── holding ──

    def acquire(self, answer: CachedResponse) -> None:
        """Keep the data of a response until `release`."""
        answer.ref_count += 1
        if answer.ref_count == 1:
            lease = self._content.lease(filter(None, [answer.blob_id]), owner=answer.owner)
            self._open[answer.label.ticket] = answer, lease
            self._content.accounts.charge(lease, answer.size_bytes)
            self._count(answer, self._size_of(answer.size_bytes))

    def release(self, answer: CachedResponse) -> None:
        """Undo `acquire`."""
        answer.ref_count -= 1
        if answer.ref_count:
            return
        if answer.has_failed or answer.is_for_recording:
            self.drop(answer)
        self._hide(answer)
        self._count(answer, 0)
        self._open.pop(answer.label.ticket)[1].close()
        if answer.draft is not None:
            remove = self._content.chunks.remove
            directory = answer.draft.directory
            start_in_thread(remove, directory)

    @contextlib.contextmanager
    def holding(self, answer: CachedResponse) -> Iterator[None]:
        """Keep the data of a response during the block."""
        self.acquire(answer)
        try:
            yield
        finally:
            self.release(answer)

    def drop(self, answer: CachedResponse) -> None:
        """Let no further request find a held response. Its holders can continue."""
        self._hide(answer)
        is_needed = answer.is_for_recording and answer.ref_count
        if not is_needed and self._read_record(*answer.record) is answer:
            with contextlib.suppress(OSError):
                self._records.delete(*answer.record)

    async def commit_drops(self) -> None:
        """Keep `recover` from returning the responses that were dropped and released so far."""
        with contextlib.suppress(OSError):  # the store tries again
            await self._records.commit()

    def _hide(self, answer: CachedResponse) -> None:
        if self._latest.get(answer.name) is answer:
            del self._latest[answer.name]

    def _size_of(self, size_bytes: int) -> int:
        return max(size_bytes, self._open_bytes_max // _OPEN_MAX)

    def _fits(self, answer: CachedResponse, size_bytes: int) -> bool:
        more_bytes = self._size_of(size_bytes) - answer.counted_bytes
        return self._open_bytes[answer.owner] + more_bytes <= self._open_bytes_max

    def _count(self, answer: CachedResponse, size_bytes: int) -> None:
        self._open_bytes[answer.owner] += size_bytes - answer.counted_bytes
        answer.counted_bytes = size_bytes
        if not self._open_bytes[answer.owner]:
            del self._open_bytes[answer.owner]

    # ── writing ──

    def begin(self, scope: str, key: str, sandbox_id: str) -> CachedResponse:
        """Return a new response. Unless it fails, it replaces the response with the same key."""
        label = ResponseLabel(scope, key, sandbox_id, _name_of(scope, key) + secrets.token_hex(16))
        answer = CachedResponse(label, self._content.chunks)
        self._latest[answer.name] = answer
        return answer

    async def start(self, answer: CachedResponse, head: Head) -> None:
        """Set the head of a held response. Raises a NoRoomError, as `write` and `finish` do."""
        if not self._fits(answer, head.size):
            raise NoRoomError
        with _as_no_room():
            await self._content.collector.make_room(0)
        answer.head = head
        answer.notify()

    async def write(self, answer: CachedResponse, data: bytes) -> None:
        """Add to the body of a response."""
        if not self._fits(answer, size_bytes := answer.size_bytes + len(data)):
            raise NoRoomError
        self._count(answer, self._size_of(size_bytes))
        answer.tail += data
        answer.size_bytes = size_bytes
        answer.notify()
        if len(answer.tail) >= _IO_BATCH_BYTES:
            size = len(answer.tail) - len(answer.tail) % _PART_BYTES
            await self._store(answer, bytes(answer.tail[:size]), is_last=False)
            del answer.tail[:size]

    async def finish(self, answer: CachedResponse) -> None:
        """Store a response whose body is complete, so that it survives a crash of the agent."""
        head = replace(answer.head or Head(0, []), size=answer.size_bytes)
        await self._store(answer, bytes(answer.tail), is_last=True)
        if answer.is_for_recording or self._latest.get(answer.name) is answer:
            body = msgspec.json.encode((answer.label, head))
            cached_bytes = None if answer.is_for_recording else head.size + len(body)
            kind, name = answer.record
            blobs = (answer.blob_id,)
            record = Record(
                kind=kind,
                name=name,
                body=body,
                blobs=blobs,
                owner=answer.owner,
                cached_bytes=cached_bytes,
                used_s=time.time(),
            )
            with _as_no_room():
                self._records.put(record, sync_in_s=None)
                await self._records.commit()
        answer.head = head
        answer.draft = None
        answer.chunk_names = []
        answer.tail = bytearray()
        answer.is_complete = True
        answer.notify()

    def fail(self, answer: CachedResponse) -> None:
        """Mark a held response as failed and drop it, unless it is complete."""
        if not answer.is_complete:
            answer.has_failed = True
            answer.notify()
            self.drop(answer)

    async def _store(self, answer: CachedResponse, data: bytes, *, is_last: bool) -> None:
        chunks = self._content.chunks
        lease = self._open[answer.label.ticket][1]
        salt = bytes.fromhex(blake3_digest(self._secret + answer.owner.encode()))[:_SALT_BYTES]

        def write() -> None:
            draft = answer.draft = answer.draft or Draft(chunks)
            for start in range(0, len(data) or 1, _PART_BYTES):  # a blob needs a chunk
                answer.chunk_names.append(draft.add(salt + data[start : start + _PART_BYTES]))
            if is_last:
                answer.blob_id = draft.finish(draft.size_bytes)
                lease.hold(answer.blob_id)
                chunks.keep(draft.directory, answer.blob_id)

        with _as_no_room():
            await self._content.grow(lease, answer.size_bytes)
            await run_for(project_of_owner(answer.owner), write)


@contextlib.contextmanager
def _as_no_room() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            logger.warning("cannot store a download", extra={"error": str(error)})
        raise NoRoomError from None
