"""The services from which other nodes get the images of this node."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeAlias

import grpc.aio
import zstandard
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_agent.chunks.blob import Blob
from prism_agent.images.store import ImageStore
from prism_agent.snapshots.messages import timestamp
from prism_common.errors import InvalidArgumentError, NotFoundError
from prism_common.image_names import without_owner
from prism_common.limits import CHUNK_BYTES_MAX
from prism_common.names import shorten

_Context: TypeAlias = grpc.aio.ServicerContext[Any, Any]

#: The fastest level of zstd that makes programs a third as large. It compresses 400 MB a second.
_LEVEL: Final = 1
#: Threads that read and compress chunks. Many nodes at once must not take those of the agent.
_THREADS_MAX: Final = 4
#: Chunks in one request, and those that one thread reads at a time.
_CHUNKS_MAX, _STEP_CHUNKS = 4096, 4


class ImageTransferService(
    image_pb2_grpc.ImageTransferServiceServicer, image_pb2_grpc.ChunkServiceServicer
):
    """Describes the images of this node to control nodes, and sends their chunks to other nodes.

    Args:
        store: The images.
        node_name: The node's name.
    """

    def __init__(self, store: ImageStore, node_name: str) -> None:
        self._store = store
        self._node_name = node_name
        #: Returns a disk that this node offers, by the ids of the move and of the blob.
        self.find_moving: Callable[[str, str], Blob | None] = lambda *_: None
        self._threads = ThreadPoolExecutor(_THREADS_MAX, "chunk-sender")

    async def FindImage(
        self, request: image_pb2.FindImageRequest, context: _Context
    ) -> image_pb2.FindImageResponse:
        """Return the configuration of an image, and its layers."""
        image = (
            self._store.load(request.digest) if request.digest else self._store.find(request.image)
        )
        origin = None if image is None else self._store.origin(image, request.image)
        if image is None or (request.local_only and origin is None):
            raise self._not_here(f"image {shorten(without_owner(request.image))}")
        record, named = self._store.record(image), self._store.get(request.image)
        return image_pb2.FindImageResponse(
            config=self._store.read_config(image),
            content_digest=record.content_digest,
            layer_sizes=[each.size_bytes for each in record.layers],
            layer_blobs=[each.blob for each in record.layers],
            is_complete=record.is_complete,
            create_time=timestamp(record.created_s),
            is_local=origin is not None,
            origin=origin or "",
            lacks_reference=named is None or named.image.digest != image.digest,
        )

    async def ReadChunks(
        self, request: image_pb2.ReadChunksRequest, context: _Context
    ) -> AsyncIterator[image_pb2.ReadChunksResponse]:
        """Send the index of a blob, or those of some chunks that are here."""
        numbers, loop = request.chunks, asyncio.get_running_loop()
        with contextlib.ExitStack() as kept:
            blob = await self._open(request, kept)
            # The answer must not tell whether this node has something to one who does not know
            # its data.
            if blob is None or blob.id != request.blob:
                raise self._not_here("the data")
            if len(numbers) > _CHUNKS_MAX or any(each >= blob.index.count for each in numbers):
                raise InvalidArgumentError("chunks: the blob has no such chunks", field="chunks")
            for start in range(0, 0 if numbers else len(blob.index.data), CHUNK_BYTES_MAX):
                yield await loop.run_in_executor(self._threads, _read_index, blob, start)
            for start in range(0, len(numbers), _STEP_CHUNKS):
                step = numbers[start : start + _STEP_CHUNKS]
                for each in await loop.run_in_executor(self._threads, _read_chunks, blob, step):
                    yield each

    async def _open(
        self, request: image_pb2.ReadChunksRequest, kept: contextlib.ExitStack
    ) -> Blob | None:
        run = functools.partial(asyncio.get_running_loop().run_in_executor, self._threads)
        if request.move_id and not request.digest:
            return self.find_moving(request.move_id, request.blob)
        image = self._store.load(request.digest)
        if image is not None and request.blob in self._store.record(image).blobs:
            kept.enter_context(self._store.keep(image))
            with contextlib.suppress(FileNotFoundError):
                return await run(self._store.chunks.open, request.blob)
        return None

    def _not_here(self, what: str) -> NotFoundError:
        return NotFoundError(f"{what} is not on node {self._node_name}", reason="IMAGE_NOT_FOUND")


def _read_index(blob: Blob, start: int) -> image_pb2.ReadChunksResponse:
    data = zstandard.compress(blob.index.data[start : start + CHUNK_BYTES_MAX], _LEVEL)
    return image_pb2.ReadChunksResponse(data=data, first_reads=() if start else blob.first_reads())


def _read_chunks(blob: Blob, numbers: Sequence[int]) -> list[image_pb2.ReadChunksResponse]:
    compressor, responses = zstandard.ZstdCompressor(_LEVEL), []
    for number in numbers:
        with contextlib.suppress(OSError):  # the other node asks another source
            if (data := blob.read(number)) is not None:
                data = compressor.compress(data)
                responses.append(image_pb2.ReadChunksResponse(chunk=number, data=data))
    return responses
