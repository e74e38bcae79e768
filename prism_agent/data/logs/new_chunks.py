"""Brings the new chunks of a step into its log: a few into a segment, and many into packs.

The process that reads the step writes its packs, as drafts in the log's folder. They join the log
only when the step is complete, because a log cannot take back the data of a step that fails.
"""

import contextlib
import os
from collections import deque
from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from blake3 import blake3

from prism_agent.data.disks.disk_copy import check_reserve
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.replica import DRAFT
from prism_agent.data.logs.segment import Place, compress
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.data.workers.channel import ProtocolError
from prism_agent.data.workers.jobs import Descriptor, Grant, request
from prism_contract.limits import KIB, MIB
from prism_daemon_base.files import write_all

#: A pack ends after the chunk that passes this size. It then fits into one gRPC message.
_PACK_BYTES: Final = 7 * MIB // 2
#: Less than this goes into a segment, where it needs no file and no request of its own.
_INLINE_BYTES_MAX: Final = 256 * KIB
#: So much data is looked up in one call, and compressed by one thread.
_BATCH_BYTES: Final = 2 * MIB
#: The batches of one step that are compressed at a time, and the packs that are written.
_JOBS_MAX: Final = 3
#: Digests in one request, so that the agent answers quickly.
_DIGESTS_MAX: Final = 4096


class ChunkSink(Grant):
    """The calls with which one sandbox adds chunks to its log. They raise an OSError."""

    def __init__(self, log: LogWriter, stream: str) -> None:
        self._log = log
        self._stream = stream
        #: By the number of a draft: the places of its chunks.
        self._drafts: dict[int, dict[bytes, Place]] = {}
        #: Size of the chunks that no step has counted yet, also those of an attempt that failed.
        self.added_bytes = 0

    @request
    def open_draft(self, number: int, is_new: bool) -> Descriptor:
        """Create or open the file for a result of `sign_draft`."""
        if number not in self._drafts:
            raise ProtocolError("the sandbox has no such draft")
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL if is_new else os.O_RDONLY
        path = self._log.replica.directory / f"{number}{DRAFT}"
        return Descriptor(os.open(path, flags | os.O_CLOEXEC, 0o600))

    @request
    def find(self, digests: list[bytes]) -> list[tuple[bytes, Place]]:
        """Return those chunks that the log is known to have."""
        return self._log.find_chunks(self._stream, digests)

    def _check_room(self) -> None:
        try:
            check_reserve(self._log.replica.directory.parent)
        except OSError:
            self._log.lacks_room = True
            raise

    @request
    def append(self, chunks: list[tuple[bytes, bytes]]) -> list[Place]:
        """Append compressed chunks, given with their digests, to the open segment."""
        self._check_room()
        self.added_bytes += sum(len(it) for key, it in chunks if key not in self._log.known_chunks)
        return [self._log.append_chunk(*it) for it in chunks]

    @request
    def sign_draft(self, digest: bytes, sizes: list[tuple[bytes, int]]) -> tuple[int, bytes]:
        """Return the number and the footer for a pack, given its digest and its chunks."""
        self._check_room()
        number, footer = self._log.sign_pack(digest)
        self._drafts[number] = _places(number, sizes)
        return number, footer

    @request
    def add_drafts(self, numbers: list[int]) -> list[int]:
        """Add durable drafts to the log, except those with a known chunk. Return the added ones."""
        drafts = {it: self._drafts[it] for it in numbers if it in self._drafts}
        added = self._log.add_packs(self._stream, drafts)
        for number in added:
            self.added_bytes += sum(it.size for it in self._drafts.pop(number).values())
        return added

    def remove_drafts(self) -> None:
        """Remove the drafts that have not joined the log. Raises nothing."""
        while self._drafts:
            with contextlib.suppress(OSError):
                (self._log.replica.directory / f"{self._drafts.popitem()[0]}{DRAFT}").unlink()


class NewChunks:
    """The chunks of one step. Methods block, and raise an OSError. Call `close` at the end.

    Args:
        sink: The log.
        named: The chunks that earlier steps of the sandbox have stored.
        check: Called with the size of the new data so far. It may raise an error.
    """

    def __init__(
        self,
        sink: ChunkSink,
        named: Mapping[bytes, Place],
        check: Callable[[int], None],
    ) -> None:
        self._sink = sink
        self._named = named
        self._check = check
        self._threads = ThreadPoolExecutor(2 * _JOBS_MAX, "log-pack")
        self._seen: set[bytes] = set()
        self._new_bytes = 0
        # A chunk passes these stages in order.
        self._batch: dict[bytes, bytes] = {}
        self._batch_bytes = 0
        self._compressing: deque[Future[dict[bytes, bytes]]] = deque()
        self._compressed: dict[bytes, bytes] = {}
        self._compressed_bytes = 0
        self._writing: deque[Future[None]] = deque()
        self._drafts: dict[int, dict[bytes, Place]] = {}
        self._stored: dict[bytes, Place] = {}

    def close(self) -> None:
        """Wait until nothing writes drafts any more."""
        self._threads.shutdown(cancel_futures=True)

    def missing(self, digests: Collection[bytes]) -> list[bytes]:
        """Return those chunks that were not added, and that the log does not have."""
        others = [it for it in digests if it not in self._seen and it not in self._named]
        self._find(others)
        return [it for it in others if it not in self._stored]

    def add(self, digest: bytes, data: bytes) -> None:
        """Take a chunk that the step may need."""
        if digest in self._seen or digest in self._named:
            return
        self._seen.add(digest)
        self._batch[digest] = data
        self._batch_bytes += len(data)
        if self._batch_bytes >= _BATCH_BYTES:
            self._compressing.append(self._threads.submit(_compress, self._take_batch()))
            if len(self._compressing) > _JOBS_MAX:
                self._add_compressed(self._compressing.popleft().result())

    def store(self, digests: Collection[bytes]) -> dict[bytes, Place]:
        """Put these chunks into the log, and return their places. Forget the other chunks."""
        last = _compress(self._take_batch())
        while self._compressing:
            self._add_compressed(self._compressing.popleft().result())
        self._add_compressed(last)
        wanted = {it for it in digests if it not in self._named}
        # Another round follows only if another sandbox has stored some of the chunks meanwhile.
        while self._drafts or self._compressed_bytes > _INLINE_BYTES_MAX:
            self._find([it for it in wanted if it not in self._stored])
            self._keep_only(wanted.difference(self._stored))
            if self._compressed_bytes > _INLINE_BYTES_MAX:
                self._write_draft()
            self._wait_for_writes(0)
            for number in self._sink.add_drafts([*self._drafts]):
                self._stored.update(self._drafts.pop(number))
        if rest := {key: it for key, it in self._take_compressed().items() if key in wanted}:
            self._stored.update(zip(rest, self._sink.append([*rest.items()]), strict=True))
        self._seen.clear()
        return {it: self._named.get(it) or self._stored[it] for it in digests}

    def _find(self, digests: list[bytes]) -> None:
        for start in range(0, len(digests), _DIGESTS_MAX):
            self._stored.update(self._sink.find(digests[start : start + _DIGESTS_MAX]))

    def _take_batch(self) -> dict[bytes, bytes]:
        self._find([*self._batch])
        batch = {key: it for key, it in self._batch.items() if key not in self._stored}
        self._batch = {}
        self._batch_bytes = 0
        return batch

    def _take_compressed(self) -> dict[bytes, bytes]:
        chunks = self._compressed
        self._compressed = {}
        self._compressed_bytes = 0
        return chunks

    def _add_compressed(self, chunks: dict[bytes, bytes]) -> None:
        if chunks:
            self._new_bytes += sum(map(len, chunks.values()))
            self._check(self._new_bytes)
            self._fill(chunks)

    def _fill(self, chunks: dict[bytes, bytes]) -> None:
        for digest, data in chunks.items():
            self._compressed[digest] = data
            self._compressed_bytes += len(data)
            if self._compressed_bytes >= _PACK_BYTES:
                self._write_draft()

    def _write_draft(self) -> None:
        chunks = self._take_compressed()
        sizes = [(key, len(it)) for key, it in chunks.items()]
        hasher = blake3()
        for data in chunks.values():
            hasher.update(data)
        number, footer = self._sink.sign_draft(hasher.digest(), sizes)
        self._drafts[number] = _places(number, sizes)
        parts = [*chunks.values(), footer]
        file = self._sink.open_draft(number, True)
        try:
            writing = self._threads.submit(_write, file, parts)
        except BaseException:
            self.close()  # the write can be queued although no thread could start
            os.close(file)
            raise
        writing.add_done_callback(lambda _: os.close(file))
        self._writing.append(writing)
        self._wait_for_writes(_JOBS_MAX)

    def _wait_for_writes(self, left: int) -> None:
        while len(self._writing) > left:
            self._writing.popleft().result()

    def _keep_only(self, wanted: set[bytes]) -> None:
        """Replace the drafts that have other chunks too."""
        self._wait_for_writes(0)
        last = self._take_compressed()
        for number in [key for key, it in self._drafts.items() if not wanted.issuperset(it)]:
            check_allowance()
            if kept := [it for it in self._drafts.pop(number).items() if it[0] in wanted]:
                file = self._sink.open_draft(number, False)
                try:
                    self._fill({key: os.pread(file, it.size, it.offset) for key, it in kept})
                finally:
                    os.close(file)
        self._fill({key: it for key, it in last.items() if key in wanted})


def _places(number: int, sizes: list[tuple[bytes, int]]) -> dict[bytes, Place]:
    places = {}
    offset = 0
    for digest, size in sizes:
        places[digest] = Place(number, offset, size)
        offset += size
    return places


def _compress(chunks: dict[bytes, bytes]) -> dict[bytes, bytes]:
    return {digest: compress(data) for digest, data in chunks.items()}


def _write(file: int, parts: list[bytes]) -> None:
    for part in parts:
        write_all(file, part)
    os.fsync(file)
