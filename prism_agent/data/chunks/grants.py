"""The chunk store in a worker. It reads blobs and fills drafts; the agent adds and removes them."""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated, Self, TypeAlias

from msgspec import Meta

from prism_agent.data.chunks.blob import Blob
from prism_agent.data.chunks.store import ID, ChunkStore
from prism_agent.data.workers.channel import ProtocolError
from prism_agent.data.workers.jobs import Descriptor, Form, Grant, block_request, form_of, request
from prism_contract.limits import MIB

#: The id of a blob or the name of a chunk, in a message of a worker. It becomes part of a path.
Id: TypeAlias = Annotated[str, Meta(pattern=rf"\A{ID.pattern}\Z")]


class StoreAccess(Grant):
    """Lets a job read blobs, and get their damaged chunks again."""

    def __init__(self, chunks: ChunkStore) -> None:
        self._chunks = chunks

    @request
    def open(self) -> Descriptor:
        """Return the directory of the store."""
        return Descriptor(os.open(self._chunks.directory, os.O_RDONLY | os.O_DIRECTORY))

    @request
    def repair(self, blob_ids: list[Id]) -> None:
        """Call `ChunkStore.repair`."""
        self._chunks.repair(blob_ids)


class NewBlob(Grant):
    """Lets a job add a blob to the store. `hold` is a `Lease.hold`."""

    def __init__(self, chunks: ChunkStore, hold: Callable[[str], None]) -> None:
        self._chunks = chunks
        self._hold = hold
        #: The directory of the draft. A worker cannot name another one.
        self._directory: str | None = None

    @request
    def hold(self, blob_id: Id) -> None:
        """Pin the new blob."""
        self._hold(blob_id)

    @block_request
    @contextlib.contextmanager
    def drafting(self) -> Iterator[str]:
        """Call `ChunkStore.drafting`. The result is relative to the store."""
        try:
            with self._chunks.drafting() as self._directory:
                yield os.path.relpath(self._directory, self._chunks.directory)
        finally:
            self._directory = None

    @request
    def count(self, size_bytes: int) -> None:
        """Call `ChunkStore.count`."""
        self._chunks.count(size_bytes)

    @request
    def remove_chunk(self, name: Id) -> None:
        """Remove a chunk from the draft."""
        self._chunks.remove_chunk(self._draft(), name)

    @request
    def keep(self, blob_id: Id) -> None:
        """Turn the draft into a blob."""
        self._chunks.keep(self._draft(), blob_id)

    def _draft(self) -> str:
        if self._directory is None:
            raise ProtocolError("the job has no draft")
        return self._directory


@form_of(ChunkStore)
class _StoreForm(Form):
    directory: Path
    access: StoreAccess

    @classmethod
    def of(cls, chunks: ChunkStore) -> Self:
        return cls(chunks.directory, StoreAccess(chunks))

    def build(self) -> ChunkStore:
        return _store_of_worker(self.directory)


class _WorkerStore(ChunkStore):
    """Only a job that was granted `NewBlob` may write. `_used_bytes` is not reported yet."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._new_blob = NewBlob.stub()
        self.repair = lambda blob_ids: StoreAccess.stub().repair([*blob_ids])
        # It caches no index, because it does not learn of removals.
        self._open = functools.lru_cache(0)(Blob)

    @contextlib.contextmanager
    def drafting(self) -> Iterator[str]:
        with self._new_blob.drafting() as directory:
            try:
                yield f"{self.directory}/{directory}"
            finally:
                self._report_size()

    def count(self, size_bytes: int) -> None:
        super().count(size_bytes)
        if self._used_bytes >= MIB:
            self._report_size()

    def _report_size(self) -> None:
        with self._lock:
            size_bytes = self._used_bytes
            self._used_bytes = 0
        if size_bytes:
            self._new_blob.count(size_bytes)

    def remove_chunk(self, directory: str, name: str) -> None:
        self._new_blob.remove_chunk(name)

    def keep(self, directory: str, blob_id: str) -> None:
        self._new_blob.keep(blob_id)


@functools.cache
def _store_of_worker(_directory_of_agent: Path) -> ChunkStore:
    return _WorkerStore(Path(f"/proc/self/fd/{StoreAccess.stub().open()}"))
