"""The service for the snapshots of this node."""

import contextlib
import time
from collections.abc import AsyncIterator

from prism.snapshot.v1 import snapshot_pb2, snapshot_pb2_grpc

from prism_agent.api.pages import cut_page
from prism_agent.api.requests import Context
from prism_agent.data.images.source import ImageSource
from prism_agent.data.snapshots.messages import to_proto
from prism_agent.data.snapshots.snapshot import (
    Snapshot,
    SnapshotNotFoundError,
    SourceDisk,
    explain,
    key_of,
    plain_name,
)
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.sandboxes.access import SandboxAccess
from prism_agent.sandboxes.handle import parse_spec
from prism_agent.storage.record import Record
from prism_contract.errors import WrongStateError
from prism_contract.image_names import add_owner, split_owner
from prism_contract.names import HOST_IMAGE, generate_id, shorten


@contextlib.asynccontextmanager
async def hold_files(
    sandboxes: SandboxAccess, store: SnapshotStore, sandbox_id: str, *, for_files: bool = False
) -> AsyncIterator[tuple[Record, SourceDisk]]:
    """Fetch all layers below a sandbox's disk, then hold it with `SandboxAccess.hold_disk`.

    A new snapshot is therefore complete on its node, and does not depend on the snapshot from which
    the sandbox was created.
    """
    while True:
        async with sandboxes.hold_disk(sandbox_id, for_files=for_files) as (record, disk):
            if store.layers.loader.has_all(layers := record.layers):
                yield record, disk
                return
        # Fetch outside the lock. Otherwise a stop of the sandbox would wait for other nodes.
        try:
            await store.layers.loader.complete(layers, record.wanted.project)
        except OSError as error:
            raise explain(parse_spec(record.wanted.spec).image, error) from None


def new_snapshot(
    images: ImageSource, request: snapshot_pb2.CreateSnapshotRequest, record: Record
) -> Snapshot:
    """Return the record of a snapshot of a sandbox, without its data. Raises a PrismError."""
    snapshot_id = generate_id("snap")
    spec = parse_spec(record.wanted.spec)
    owner, plain = split_owner(spec.image)
    image = images.load(record.image, owner)
    if image is None:
        raise WrongStateError(f"image {plain} of the sandbox was removed from its node")
    lifetime_s = request.ttl.ToNanoseconds() / 1e9
    now_s = time.time()
    return Snapshot(
        id=snapshot_id,
        name=request.name or snapshot_id,
        kind=request.kind,
        image=add_owner(owner, image.reference) if key_of(spec.image) else spec.image or HOST_IMAGE,
        image_bytes=image.size_bytes,
        image_digest=image.digest,
        image_content_digest=image.content_digest,
        host_directories=tuple(image.directories),
        disk_bytes=0,
        data_bytes=0,
        sandbox_id=record.sandbox_id,
        sandbox_name=record.wanted.name,
        parent=key_of(record.wanted.pin or spec.image),
        create_time_s=now_s,
        expire_time_s=now_s + lifetime_s if lifetime_s else 0.0,
        spec=record.wanted.spec,
    )


class SnapshotService(snapshot_pb2_grpc.SnapshotServiceServicer):
    """Serves the snapshots of this node to control nodes, which check the requests of clients.

    Args:
        store: The snapshots.
        sandboxes: The sandboxes of this node.
        images: The images of this node.
        node: The node's id and name.
    """

    def __init__(
        self,
        store: SnapshotStore,
        sandboxes: SandboxAccess,
        images: ImageSource,
        node: tuple[str, str],
    ) -> None:
        self._store = store
        self._sandboxes = sandboxes
        self._images = images
        self._node_id, self._node_name = node

    async def CreateSnapshot(
        self, request: snapshot_pb2.CreateSnapshotRequest, context: Context
    ) -> snapshot_pb2.Snapshot:
        """Save the files of a sandbox."""
        programs = await self._sandboxes.find_programs(request.sandbox)
        with_memory = not request.without_memory and (
            request.require_memory or await self._sandboxes.needs_memory(request.sandbox)
        )
        async with hold_files(self._sandboxes, self._store, request.sandbox) as (record, disk):
            snapshot = new_snapshot(self._images, request, record)
            history = self._sandboxes.histories.find(request.sandbox)
            last_step = 0 if history is None else history.writer.next_number - 1
            saved = await self._store.save(
                snapshot,
                disk,
                request.data_bytes_max,
                with_memory=with_memory,
            )
            proto = self._to_proto(saved)
            proto.programs.extend(programs)
            proto.spec.parent.step = last_step  # the leader adds the sandbox
            return proto

    async def ListSnapshots(
        self, request: snapshot_pb2.ListSnapshotsRequest, context: Context
    ) -> snapshot_pb2.ListSnapshotsResponse:
        """Return a page of the snapshots of this node, the newest first."""
        page, token = cut_page(self._store.all(), request.page_token)
        snapshots = [self._to_proto(each) for each in page]
        for snapshot in snapshots:
            snapshot.ClearField("spec")
        return snapshot_pb2.ListSnapshotsResponse(snapshots=snapshots, next_page_token=token)

    async def GetSnapshot(
        self, request: snapshot_pb2.GetSnapshotRequest, context: Context
    ) -> snapshot_pb2.Snapshot:
        """Return one snapshot."""
        return self._to_proto(self._find(request.name))

    async def DeleteSnapshot(
        self, request: snapshot_pb2.DeleteSnapshotRequest, context: Context
    ) -> snapshot_pb2.DeleteSnapshotResponse:
        """Remove a snapshot from this node."""
        await self._store.delete(self._find(request.name))
        return snapshot_pb2.DeleteSnapshotResponse(node_names=[self._node_name])

    def _find(self, name: str) -> Snapshot:
        snapshot = self._store.find(name)
        if snapshot is None:
            raise _not_found(name, f"on node {self._node_name}")
        return snapshot

    def _to_proto(self, snapshot: Snapshot) -> snapshot_pb2.Snapshot:
        proto = to_proto(snapshot)
        if self._store.is_intact(snapshot):
            proto.copies.add(node_id=self._node_id, node_name=self._node_name)
        return proto


def _not_found(name: str, where: str) -> SnapshotNotFoundError:
    return SnapshotNotFoundError(
        f"snapshot {shorten(plain_name(name))} is not {where}", field="name"
    )
