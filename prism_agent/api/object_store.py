"""The service with which the leader tells this node to write to the object store."""

import contextlib
import logging
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import msgspec
from prism.agent.v1 import agent_pb2, agent_pb2_grpc

from prism_agent.api.requests import Context
from prism_agent.data.chunks.blob import Blob
from prism_agent.data.images.store import ImageStore
from prism_agent.data.object_store.bucket import Bucket, ObjectStoreError
from prism_agent.data.object_store.folders import FOLDER, Record
from prism_agent.data.object_store.upload import remove_folder, write_folder
from prism_agent.data.snapshots.snapshot import Snapshot, key_of, layers_digest
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.linux.node_size import pool_size
from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.threads import run_in_thread, start_in_thread

logger = logging.getLogger(__name__)

#: Folders that are written or removed at the same time.
_THREADS_MAX: Final = pool_size(4)


class ObjectStoreService(agent_pb2_grpc.ObjectStoreServiceServicer):
    """Writes and removes folders in the object store. The leader decides; this node keeps no state.

    Args:
        bucket: The object store; None means that this node has none.
        images: The images of this node.
        snapshots: The snapshots of this node.
    """

    def __init__(self, bucket: Bucket | None, images: ImageStore, snapshots: SnapshotStore) -> None:
        self._bucket = bucket
        self._images = images
        self._snapshots = snapshots
        self._threads = ThreadPoolExecutor(_THREADS_MAX, "object-store")

    async def WriteFolder(
        self, request: agent_pb2.WriteFolderRequest, context: Context
    ) -> agent_pb2.WriteFolderResponse:
        """Write an object to a folder. The image of a snapshot is written as a separate object."""
        bucket = self._require_bucket(request.store, (request.folder, *request.bases))
        if name := key_of(request.reference):
            needs = await self._write_snapshot(bucket, request, self._snapshots.find(name))
            return agent_pb2.WriteFolderResponse(needs=needs)
        image = self._images.find(request.reference)
        if image is None or image.content_digest != request.content_digest:
            raise NotFoundError("the node does not have the image", reason="IMAGE_NOT_FOUND")
        with self._images.keep(image):
            await self._images.complete(image)
            layers = [(each.blob, each.size_bytes) for each in self._images.record(image).layers]
            config = self._images.read_config(image)
            run = self._images.loader.run
            record = Record(reference=request.reference, config=config, layers=layers)
            blobs = [await run(self._images.fetcher.open, blob_id) for blob_id in dict(layers)]
            needs = await self._write(bucket, request, record, blobs)
        return agent_pb2.WriteFolderResponse(needs=needs)

    async def _write_snapshot(
        self, bucket: Bucket, request: agent_pb2.WriteFolderRequest, snapshot: Snapshot | None
    ) -> list[str]:
        missing = NotFoundError("the node does not have it", reason="SNAPSHOT_NOT_FOUND")
        if snapshot is None:
            raise missing
        layers = self._snapshots.layers
        with layers.content.lease(snapshot.blobs):
            if layers_digest(snapshot.blobs) != request.content_digest:
                raise missing
            await self._snapshots.fetch_missing_chunks(snapshot)
            blobs = [
                await layers.loader.run(layers.loader.fetcher.open, each) for each in snapshot.blobs
            ]
            record = Record(
                reference=request.reference,
                layers=[*snapshot.layers],
                snapshot=msgspec.to_builtins(snapshot),
            )
            return await self._write(bucket, request, record, blobs)

    async def _write(
        self,
        bucket: Bucket,
        request: agent_pb2.WriteFolderRequest,
        record: Record,
        blobs: list[Blob],
    ) -> list[str]:
        stop = threading.Event()
        folder = request.folder

        def write() -> list[str]:
            try:
                return write_folder(bucket, folder, record, blobs, request.bases, stop)
            except OSError as error:
                raise ObjectStoreError(f"the node cannot read the data: {error.strerror}") from None
            except ObjectStoreError as error:
                _log_store_error(error)
                raise
            finally:
                # The leader has abandoned this folder, and may have removed it before our last
                # write.
                with contextlib.suppress(ObjectStoreError):
                    if stop.is_set():
                        remove_folder(bucket, folder)

        return await run_in_thread(write, pool=self._threads, stop=stop.set)

    async def RemoveFolder(
        self, request: agent_pb2.RemoveFolderRequest, context: Context
    ) -> agent_pb2.RemoveFolderResponse:
        """Remove a folder that the leader has found to be unused."""
        bucket = self._require_bucket(request.store, (request.folder,))
        try:
            # The store can hang. Nothing uses the folder, so the thread is safe to abandon.
            await start_in_thread(remove_folder, bucket, request.folder, pool=self._threads)
        except ObjectStoreError as error:
            _log_store_error(error)
            raise
        return agent_pb2.RemoveFolderResponse()

    def _require_bucket(self, store: str, folders: Iterable[str]) -> Bucket:
        if self._bucket is None or self._bucket.name != store:
            raise ObjectStoreError("the node does not have this object store")
        if not all(map(FOLDER.fullmatch, folders)):
            raise InvalidArgumentError("folder: the name is invalid", field="folder")
        return self._bucket


def _log_store_error(error: ObjectStoreError) -> None:
    logger.warning("cannot use the object store", extra={"error": str(error.__cause__ or error)})
