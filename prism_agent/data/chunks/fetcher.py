"""Fetches the chunks that this node does not have.

The fetcher runs only in threads, and never needs the agent's event loop. Otherwise it could
deadlock: code on that loop, or in its threads, can read a sandbox's file and so wait for a chunk.
"""

import contextlib
import logging
import os
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol, Self

from prism_agent.data.chunks.blob import Blob, blake3_digest, read_failure, record_read_failure
from prism_agent.data.chunks.files import remove_anything
from prism_agent.data.chunks.server import MESSAGE, SOCKET
from prism_agent.data.chunks.store import ID, ChunkStore
from prism_contract.causes import DATA_UNAVAILABLE
from prism_contract.errors import PrismError, WrongStateError

logger = logging.getLogger(__name__)

#: Threads for each blob. So a blob with slow sources does not delay other blobs.
_WORKERS_MAX: Final = 4
#: How many of the wanted chunks a thread takes for one request.
_ON_DEMAND_BATCH_CHUNKS: Final = 16
#: Chunks in one request of `read_content`. A larger request would delay on-demand reads.
_BULK_CHUNKS: Final = 32
#: After all sources of a blob have failed for a program, reads fail immediately for this long. The
#: kernel retries each read, which would otherwise double the wait.
_FAIL_FAST_S: Final = 2.0
#: Timeout for a sequential source, which could otherwise send slowly forever.
_STREAM_TIMEOUT_S: Final = 45.0


class DataUnavailableError(WrongStateError):
    """No source has a chunk."""

    reason = DATA_UNAVAILABLE


class SourceError(Exception):
    """A source cannot be used now. The message says why, for users."""


class Source(Protocol):
    """A place that may have the chunks of a blob. Nothing that it sends is trusted."""

    #: For messages, such as "node n1"; and for metrics, such as "neighbour".
    name: str
    kind: str
    #: Whether the source can only stream the whole blob from the start, not single chunks.
    is_sequential: bool

    @property
    def has_failed(self) -> bool:
        """Whether the source failed recently, so that other sources should be tried first."""

    def read_index(self, blob_id: str) -> tuple[bytes, Sequence[int]]:
        """Return the index of a blob, and the chunk numbers to prefetch. Raises a SourceError."""

    def read(
        self, blob: Blob, numbers: Sequence[int]
    ) -> Generator[tuple[int, bytes, int], None, None]:
        """Yield (number, data, bytes transferred) for each requested chunk that the source has.

        Raises:
            SourceError: The source failed or timed out.
        """


@dataclass(slots=True)
class _BlobFetch:
    """The state of the fetches in progress for one blob."""

    #: Chunks that a thread is requesting from the sources now.
    claimed: set[int] = field(default_factory=set)
    #: Chunks for which the chunk server waits, and that no worker has taken yet.
    wanted: list[tuple[int, socket.socket]] = field(default_factory=list)
    workers: int = 0
    #: Receives one entry when the transfer from a sequential source ends: the error, or "".
    stream_result: list[str | None] | None = None


class Fetcher:
    """Fetches chunks. Methods block. Within a `with` block, it also serves the chunk servers.

    Args:
        store: Stores the chunks.
        sources: Returns the sources of a blob, the best first. The next source is taken from the
            iterator only if the earlier sources have failed.
    """

    def __init__(self, store: ChunkStore, sources: Callable[[str], Iterable[Source]]) -> None:
        self._store = store
        store.repair = self._repair
        self._sources = sources
        #: Guards all fields. Notified when a chunk has arrived, or a fetch has ended.
        self._changed = threading.Condition()
        self._fetches: dict[str, _BlobFetch] = {}
        self._failures: dict[str, tuple[float, str]] = {}
        self._sockets: set[socket.socket] = set()
        self.is_closed = False
        #: Bytes received over the network, by kind of source.
        self.received_bytes = Counter[str]()
        #: Total time that programs have waited for chunks, and the number of failed reads.
        self.waited_s = 0.0
        self.failed_reads = 0
        #: The values for `last_failure`, also kept in memory because a full disk cannot store them.
        self._failed_reads: dict[str, tuple[float, str]] = {}
        #: Called in any thread with the id of a blob and the reason, before a read fails.
        self.on_failure: Callable[[str, str], None] = lambda _blob, _reason: None
        #: Called in any thread before a fetch for a blob. Raises an OSError if there is no room.
        self.ensure_space: Callable[[str], None] = lambda _: None
        #: Called in any thread before a program's read is served. May block during startup.
        self.wait_for_sources: Callable[[], None] = lambda: None

    def __enter__(self) -> Self:
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        # A socket path is limited to 107 bytes. The /proc/self/fd path is always short enough.
        directory = os.open(self._store.directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            remove_anything(f"{self._store.directory}/{SOCKET}")
            listener.bind(f"/proc/self/fd/{directory}/{SOCKET}")
            listener.listen()
        except OSError:
            listener.close()
            raise
        finally:
            os.close(directory)
        self._serve_socket(listener, self._accept)
        return self

    def __exit__(self, *_: object) -> None:
        """Stop. Pending reads resume when the next agent process has started."""
        with self._changed:
            self.is_closed = True
            for each in self._sockets:
                with contextlib.suppress(OSError):
                    each.shutdown(socket.SHUT_RDWR)
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._sockets)

    # ── blobs ──

    def open(self, blob_id: str) -> Blob:
        """Return a blob, and get its index first if necessary.

        Raises:
            DataUnavailableError: No source has the index.
            OSError: It cannot be stored.
        """
        with contextlib.suppress(FileNotFoundError):
            return self._store.open(blob_id)
        problems = []
        for source in self._sources(blob_id):
            try:
                return self._store.add_index(blob_id, *source.read_index(blob_id))
            except (SourceError, ValueError) as error:
                problems.append(f"{source.name}: {error}")
        raise _unavailable(problems)

    def open_for_mount(self, blob_id: str) -> Blob:
        """Open a blob as `open` does, and also fetch the metadata of its file system.

        After that, listing or opening a file never waits for the network.
        """
        blob = self.open(blob_id)
        self.fetch(blob, range(blob.index.content_chunks, blob.index.count))
        return blob

    def fetch(self, blob: Blob, numbers: Iterable[int]) -> None:
        """Fetch the given chunks, unless they are stored locally.

        Raises:
            DataUnavailableError: One of the chunks is not available from any source.
            OSError: A chunk cannot be stored.
        """
        missing = [
            number
            for number in numbers
            if not blob.has(number) and not self._store.link_chunk(blob, number)
        ]
        while missing:
            with self._claiming(blob.id, missing) as claimed_numbers:
                if claimed_numbers := [
                    number for number in claimed_numbers if not blob.has(number)
                ]:
                    self._ask_sources(blob, claimed_numbers)
            missing = [number for number in missing if not blob.has(number)]

    def _repair(self, blob_ids: Iterable[str]) -> None:
        for blob_id in blob_ids:
            with contextlib.suppress(PrismError, OSError):  # the caller's next read fails
                missing = (blob := self.open(blob_id)).missing()
                for start in range(0, len(missing), _BULK_CHUNKS):
                    self.fetch(blob, missing[start : start + _BULK_CHUNKS])

    def read_content(self, blob: Blob) -> Generator[bytes, None, None]:
        """Yield the content of a blob. Raises the same errors as `fetch`."""
        count = blob.index.content_chunks
        for number in range(count):
            while (data := blob.read(number)) is None:
                self.fetch(blob, range(number, min(number + _BULK_CHUNKS, count)))
            yield data

    def last_failure(self, blob_id: str) -> tuple[float, str]:
        """Return the time and the reason of the last failed read of a blob; time 0: none.

        This includes reads that timed out or failed in a chunk server. This method does not block.
        """
        recorded = read_failure(f"{self._store.directory}/blobs/{blob_id}")
        return max(recorded, self._failed_reads.get(blob_id, recorded))

    def try_again(self, blob_id: str) -> None:
        """Let the next read of a blob retry its sources, even if they have just failed."""
        self._failures.pop(blob_id, None)

    def forget(self, blob_id: str) -> None:
        """Forget the failures of a blob that was removed."""
        self._failures.pop(blob_id, None)
        self._failed_reads.pop(blob_id, None)

    def count_received(
        self, kind: str, parts: Generator[bytes, None, None]
    ) -> Generator[bytes, None, None]:
        """Yield data that was downloaded outside the fetcher, and count it in `received_bytes`."""
        with contextlib.closing(parts):
            for data in parts:
                with self._changed:
                    self.received_bytes[kind] += len(data)
                yield data

    # ── blobs whose chunks do not enter the store ──

    def read_index(self, blob_id: str, sources: Iterable[Source]) -> bytes:
        """Fetch the index of a blob, and verify it against the blob's id.

        Raises:
            DataUnavailableError: No source has it.
        """
        problems = []
        for source in sources:
            try:
                if blake3_digest(data := source.read_index(blob_id)[0]) == blob_id:
                    return data
                problems.append(f"{source.name}: it sends wrong data")
            except SourceError as error:
                problems.append(f"{source.name}: {error}")
        raise _unavailable(problems)

    def read_chunks(
        self,
        blob: Blob,
        numbers: Sequence[int],
        sources: Iterable[Source],
        take: Callable[[int, bytes], None],
    ) -> None:
        """Fetch and verify chunks, and call `take` with the number and the data of each.

        Raises:
            DataUnavailableError: One of the chunks is not available from any source.
        """
        remaining = dict.fromkeys(numbers)
        problems = []

        def keep(blob: Blob, number: int, data: bytes) -> None:
            index = blob.index
            if len(data) != index.size(number) or blake3_digest(data) != index.name(number):
                raise ValueError("the data has another digest")
            take(number, data)
            remaining.pop(number, None)

        for source in sorted(sources, key=lambda each: each.has_failed):
            if remaining and not self.is_closed:
                problem = self._receive(source, blob, [*remaining], keep)
                problems.append(f"{source.name}: {problem or 'it does not have the data'}")
        if remaining:
            raise _unavailable(problems)

    # ── sources ──

    @contextlib.contextmanager
    def _claiming(self, blob_id: str, numbers: list[int]) -> Iterator[list[int]]:
        """Claim the chunks that no other thread is fetching. If none is left, wait for a change."""
        with self._changed:
            work = self._fetches.setdefault(blob_id, _BlobFetch())
            claimed_numbers = [number for number in numbers if number not in work.claimed]
            work.claimed.update(claimed_numbers)
            if not claimed_numbers:
                self._changed.wait()
        try:
            yield claimed_numbers
        finally:
            if claimed_numbers:
                with self._changed:
                    work.claimed.difference_update(claimed_numbers)
                    self._remove_if_idle(blob_id)

    def _remove_if_idle(self, blob_id: str) -> None:
        work = self._fetches.get(blob_id)
        if work is not None and not (
            work.claimed or work.workers or work.stream_result is not None
        ):
            del self._fetches[blob_id]
        self._changed.notify_all()

    def _ask_sources(self, blob: Blob, numbers: list[int]) -> None:
        failed_s, message = self._failures.get(blob.id, (float("-inf"), ""))
        if time.monotonic() - failed_s < _FAIL_FAST_S:
            raise DataUnavailableError(message)
        self._failures.pop(blob.id, None)
        self.ensure_space(blob.id)
        problems = []
        received = set[int]()

        def keep(blob: Blob, number: int, data: bytes) -> None:
            self._store.add_chunk(blob, number, data)
            received.add(number)  # if it is evicted at once, that is not the fault of the source

        for source in self._sources(blob.id):
            if self.is_closed:
                break
            if source.is_sequential and min(numbers) >= blob.index.content_chunks:
                continue  # it would send the whole content, but it has no metadata
            if source.is_sequential:
                problem = self._wait_for_stream(source, blob, numbers)
            else:
                problem = self._receive(source, blob, numbers, keep)
            if not (numbers := [it for it in numbers if it not in received and not blob.has(it)]):
                return
            problems.append(f"{source.name}: {problem or 'it does not have the data'}")
        error = _unavailable(problems)
        if self._fetches[blob.id].workers:  # a failure of background work must not fail a program
            self._failures[blob.id] = (time.monotonic(), error.message)
        raise error

    def _receive(
        self,
        source: Source,
        blob: Blob,
        numbers: Sequence[int],
        keep: Callable[[Blob, int, bytes], None] | None = None,
    ) -> str | None:
        """Store the chunks that a source sends. Return the error text; None on success."""
        try:
            with contextlib.closing(source.read(blob, numbers)) as chunks:
                for number, data, received_bytes in chunks:
                    (keep or self._store.add_chunk)(blob, number, data)
                    with self._changed:
                        self.received_bytes[source.kind] += received_bytes
                        self._changed.notify_all()
                        if self.is_closed:
                            break
        except SourceError as error:
            return str(error)
        except (ValueError, IndexError):
            logger.warning("a source sends wrong data", extra={"source": source.name})
            return "it sends wrong data"
        return None

    def _wait_for_stream(self, source: Source, blob: Blob, numbers: Sequence[int]) -> str | None:
        """Wait for chunks from a sequential source. Return the error text; None on success.

        All threads share one transfer, which continues after this call returns.
        """

        def receive(result: list[str | None]) -> None:
            problem: str | None = "the transfer has failed"
            try:
                problem = self._receive(source, blob, ())
            except OSError as error:
                problem = f"the node cannot store the data: {error.strerror}"
            finally:
                with self._changed:
                    result.append(problem)
                    work.stream_result = None
                    self._remove_if_idle(blob.id)

        with self._changed:
            work = self._fetches[blob.id]
            if (result := work.stream_result) is None:
                result = work.stream_result = []
                _start_thread(receive, result)
            if not self._changed.wait_for(
                lambda: result or all(map(blob.has, numbers)), _STREAM_TIMEOUT_S
            ):
                return "it is too slow"
        return result[0] if result else None

    # ── chunk servers ──

    def _serve_socket(self, each: socket.socket, serve: Callable[[socket.socket], None]) -> None:
        def run() -> None:
            try:
                with contextlib.suppress(OSError):
                    if not self.is_closed:
                        serve(each)
            finally:
                with self._changed:
                    each.close()
                    self._sockets.remove(each)
                    self._changed.notify_all()

        with self._changed:
            self._sockets.add(each)
        _start_thread(run)

    def _accept(self, listener: socket.socket) -> None:
        while not self.is_closed:
            try:
                self._serve_socket(listener.accept()[0], self._read_requests)
            except OSError:  # such as: too many open files
                with self._changed:
                    self._changed.wait_for(lambda: self.is_closed, _FAIL_FAST_S)

    def _read_requests(self, server: socket.socket) -> None:
        while message := server.recv(MESSAGE.size):
            name, number, _ = MESSAGE.unpack(message.ljust(MESSAGE.size))
            # The name becomes part of a path, and the server may have been taken over.
            if not ID.fullmatch(name.decode(errors="replace")):
                return
            with self._changed:
                work = self._fetches.setdefault(name.decode(), _BlobFetch())
                work.wanted.append((number, server))
                if work.workers < _WORKERS_MAX:
                    work.workers += 1
                    _start_thread(self._run_worker, name.decode(), work)

    def _run_worker(self, blob_id: str, work: _BlobFetch) -> None:
        """Fetch the chunks that programs are waiting for, until the queue is empty."""
        while True:
            with self._changed:
                batch = work.wanted[:_ON_DEMAND_BATCH_CHUNKS]
                work.wanted = work.wanted[_ON_DEMAND_BATCH_CHUNKS:]
                if not batch:
                    work.workers -= 1
                    self._remove_if_idle(blob_id)
                    return
            began_s = time.monotonic()
            blob = None
            problem = None
            try:
                self.wait_for_sources()
                blob = self._store.open(blob_id)
                self.fetch(blob, [number for number, _ in batch])
            except PrismError as error:
                problem = error.message
            except OSError as error:
                problem = f"the node cannot store the data: {error.strerror}"
            except Exception:  # a source can send anything, and the worker must continue
                logger.exception("cannot fetch data")
                problem = "see the log of prism-agent on the node"
            if self.is_closed:
                continue  # the next agent process is asked again
            with self._changed:
                self.waited_s += time.monotonic() - began_s
                if problem:
                    self.failed_reads += 1
            if problem:
                record_read_failure(f"{self._store.directory}/blobs/{blob_id}", problem)
                self._failed_reads[blob_id] = time.time(), problem
                self.on_failure(blob_id, problem)
            for number, server in batch:
                # The server asks again for a chunk that was evicted meanwhile.
                is_here = blob is not None and (not problem or blob.has(number))
                with contextlib.suppress(OSError):
                    server.send(MESSAGE.pack(blob_id.encode(), number, is_here))


def _start_thread(work: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, name="chunks", daemon=True).start()


def _unavailable(problems: list[str]) -> DataUnavailableError:
    return DataUnavailableError(
        f"no source has the data ({'; '.join(dict.fromkeys(problems)) or 'none is known'})"
    )
