"""The services from which other nodes get the images and snapshots of this node."""

import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import zstandard
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.api.requests import Context
from prism_agent.data.chunks.blob import Blob
from prism_agent.data.chunks.fetcher import SourceError
from prism_agent.data.chunks.store import ID
from prism_agent.data.images.manifests import digest_of
from prism_agent.data.images.records import content_digest
from prism_agent.data.images.store import ImageStore
from prism_agent.data.images.transfers import storing
from prism_agent.data.object_store.bucket import Bucket, ObjectStoreError
from prism_agent.data.object_store.folders import FOLDER, StoreSource, read_record
from prism_agent.data.snapshots.messages import timestamp
from prism_agent.data.snapshots.snapshot import key_of
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.linux.node_size import pool_size
from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.image_names import split_owner, without_owner
from prism_contract.limits import AMOUNT_MAX, CHUNK_BYTES_MAX
from prism_contract.names import shorten
from prism_contract.threads import start_in_thread

#: The fastest zstd level that compresses programs to a third of their size. It handles 400 MB/s.
_ZSTD_LEVEL: Final = 1
#: Threads that read and compress chunks. The pool is separate, so that requests from many nodes
#: cannot use up the agent's other threads.
_THREADS_MAX: Final = pool_size(4)
#: A request that asks for more is refused.
_CHUNKS_MAX: Final = 4096
#: How much one thread reads at a time.
_BATCH_CHUNKS: Final = 4
#: Object store folders whose tables are cached.
_FOLDERS_MAX: Final = 8
#: Larger than a local batch, because each request to the object store costs a round trip.
_OBJECT_STORE_BATCH_CHUNKS: Final = 32


class ImageTransferService(
    image_pb2_grpc.ImageTransferServiceServicer, image_pb2_grpc.ChunkServiceServicer
):
    """Describes the images of this node to control nodes, and sends their chunks to other nodes.

    Args:
        store: The images.
        snapshots: The snapshots.
        bucket: The object store, which this node reads for nodes without access to it; None means
            that this node has no object store.
        node_name: The node's name.
    """

    def __init__(
        self, store: ImageStore, snapshots: SnapshotStore, bucket: Bucket | None, node_name: str
    ) -> None:
        self._store = store
        self._snapshots = snapshots
        self._bucket = bucket
        self._store_source = functools.lru_cache(_FOLDERS_MAX)(StoreSource)
        self._node_name = node_name
        #: Returns a disk that this node offers, by the ids of the move and of the blob.
        self.find_moving: Callable[[str, str], Blob | None] = lambda *_: None
        #: These threads only read, so a cancelled call can abandon them.
        self._threads = ThreadPoolExecutor(_THREADS_MAX, "chunk-sender")

    async def FindImage(
        self, request: image_pb2.FindImageRequest, context: Context
    ) -> image_pb2.FindImageResponse:
        """Return the configuration of an image, and its layers."""
        if request.stored_folder:
            return await self._find_stored(request.stored_folder)
        if request.digest:
            image = self._store.load(request.digest, split_owner(request.image)[0])
        else:
            image = self._store.find(request.image)
        if image is None:
            raise self._not_found(f"image {shorten(without_owner(request.image))}")
        record = self._store.record(image)
        return image_pb2.FindImageResponse(
            config=self._store.read_config(image),
            content_digest=record.content_digest,
            layer_sizes=[each.size_bytes for each in record.layers],
            layer_blobs=[each.blob for each in record.layers],
            is_complete=self._store.is_intact(record),
            create_time=timestamp(record.created_s),
        )

    async def ReportForgery(
        self, request: image_pb2.ReportForgeryRequest, context: Context
    ) -> image_pb2.ReportForgeryResponse:
        """Verify an image in the background, because another node has reported it as forged."""
        self._store.suspect(request.content_digest)
        return image_pb2.ReportForgeryResponse()

    async def ReadChunks(
        self, request: image_pb2.ReadChunksRequest, context: Context
    ) -> AsyncIterator[image_pb2.ReadChunksResponse]:
        """Send the index of a blob, or those of the requested chunks that this node has."""
        if len(request.chunks) > _CHUNKS_MAX:
            raise InvalidArgumentError("chunks: there are too many", field="chunks")
        if request.stored_folder:
            async for each in self._read_stored(request):
                yield each
            return
        numbers = request.chunks
        with contextlib.ExitStack() as pins:
            blob = await self._open(request, pins)
            # The blob id is a digest of the content. A caller that does not know the id must not
            # learn whether this node has the data.
            if blob is None or blob.id != request.blob:
                raise self._not_found("the data")
            if any(each >= blob.index.count for each in numbers):
                raise InvalidArgumentError("chunks: the blob has no such chunks", field="chunks")
            if request.fetch_missing and request.digest:
                with storing("data"):
                    await self._store.loader.run(self._store.fetcher.fetch, blob, numbers)
            for start in range(0, 0 if numbers else len(blob.index.data), CHUNK_BYTES_MAX):
                yield await start_in_thread(_read_index, blob, start, pool=self._threads)
            for start in range(0, len(numbers), _BATCH_CHUNKS):
                batch = numbers[start : start + _BATCH_CHUNKS]
                for each in await start_in_thread(_read_chunks, blob, batch, pool=self._threads):
                    yield each

    async def _open(
        self, request: image_pb2.ReadChunksRequest, pins: contextlib.ExitStack
    ) -> Blob | None:
        if request.move_id and not request.digest:
            return self.find_moving(request.move_id, request.blob)
        if (snapshot := self._snapshots.find(key_of(request.image))) is not None:
            is_known = request.blob in snapshot.blobs
        else:
            image = self._store.load(request.digest, None)  # knowing the blob id is the permission
            is_known = image is not None and request.blob in self._store.record(image).blobs
            if image is not None:
                pins.enter_context(self._store.keep(image))
        if is_known:
            pins.enter_context(self._store.content.lease([request.blob]))
            with contextlib.suppress(FileNotFoundError):
                return await start_in_thread(
                    self._store.chunks.open, request.blob, pool=self._threads
                )
        return None

    # ── for nodes and regions without the object store ──

    def _require_bucket(self, folder: str) -> Bucket:
        if self._bucket is None or not FOLDER.fullmatch(folder):
            raise self._not_found("the data")
        return self._bucket

    async def _find_stored(self, folder: str) -> image_pb2.FindImageResponse:
        record = await self._store.loader.run(read_record, self._require_bucket(folder), folder)
        if not all(0 <= size <= AMOUNT_MAX for _, size in record.layers):
            raise ObjectStoreError("it sends wrong data")
        blobs = [blob for blob, _ in record.layers]
        return image_pb2.FindImageResponse(
            config=record.config,
            content_digest=content_digest(digest_of(record.config), blobs),
            layer_sizes=[size for _, size in record.layers],
            layer_blobs=blobs,
            is_complete=True,
        )

    async def _read_stored(
        self, request: image_pb2.ReadChunksRequest
    ) -> AsyncIterator[image_pb2.ReadChunksResponse]:
        if not ID.fullmatch(request.blob):
            raise self._not_found("the data")
        source = self._store_source(
            self._require_bucket(request.stored_folder), request.stored_folder
        )
        run = self._store.loader.run
        numbers = request.chunks
        try:
            if not numbers:
                index, first_reads = await run(source.read_index, request.blob)
                for start in range(0, len(index), CHUNK_BYTES_MAX):
                    yield await run(_part_of_index, index, () if start else first_reads, start)
            for start in range(0, len(numbers), _OBJECT_STORE_BATCH_CHUNKS):
                batch = numbers[start : start + _OBJECT_STORE_BATCH_CHUNKS]
                frames: list[tuple[int, bytes]]
                frames = await run(list, source.read_frames(request.blob, batch))
                for number, frame in frames:
                    yield image_pb2.ReadChunksResponse(chunk=number, data=frame)
        except SourceError as error:
            raise ObjectStoreError(f"{source.name}: {error}") from None

    def _not_found(self, what: str) -> NotFoundError:
        return NotFoundError(f"{what} is not on node {self._node_name}", reason="IMAGE_NOT_FOUND")


def _read_index(blob: Blob, start: int) -> image_pb2.ReadChunksResponse:
    return _part_of_index(blob.index.data, () if start else blob.first_reads(), start)


def _part_of_index(
    index: bytes | memoryview, first_reads: Sequence[int], start: int
) -> image_pb2.ReadChunksResponse:
    data = zstandard.compress(index[start : start + CHUNK_BYTES_MAX], _ZSTD_LEVEL)
    return image_pb2.ReadChunksResponse(data=data, first_reads=first_reads)


def _read_chunks(blob: Blob, numbers: Sequence[int]) -> list[image_pb2.ReadChunksResponse]:
    compressor = zstandard.ZstdCompressor(_ZSTD_LEVEL)
    responses = []
    for number in numbers:
        with contextlib.suppress(OSError):  # the other node asks another source
            if (data := blob.read(number)) is not None:
                data = compressor.compress(data)
                responses.append(image_pb2.ReadChunksResponse(chunk=number, data=data))
    return responses
