"""Imports images and snapshots of other regions into the catalogue.

An imported object gets its row first. Then one node fetches its data, and all other nodes get the
data from that node.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Final
from weakref import WeakValueDictionary

from msgspec.structs import replace
from prism.image.v1 import image_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import (
    AlreadyExistsError,
    CopyInProgressError,
    NotFoundError,
    PrismError,
    RegionUnreachableError,
    WrongStateError,
)
from prism_contract.image_names import (
    SHARED,
    SNAPSHOT,
    split_owner,
    without_owner,
)
from prism_control.calls.context import ApiContext
from prism_control.data import records
from prism_control.data.copies import sources
from prism_control.data.copies.regions import OtherRegions, Search, Sender
from prism_control.data.quota import StoredQuota
from prism_control.regions.image_names import is_saved_in
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.objects import FinishSave, Kind, SavedRow

#: How long other nodes wait until the node that has received an object reports it. That takes up to
#: 5 s, but a node with very many objects does not report all of them.
_REPORT_TIMEOUT_S: Final = 30.0


@dataclass(slots=True)
class _Transfer:
    """A transfer of an object's data from another region to one node.

    Attributes:
        needed_by: Ids of the sandboxes and pulls on the node that wait for it. The transfer is over
            when none of them waits any more, so it needs no timer.
        arrived_s: When the node was first found to have all the data, in the time of the loop.
    """

    node_id: str
    sender: Sender
    total_bytes: int
    needed_by: list[str]
    done_bytes: int = 0
    arrived_s: float | None = None

    def in_progress(self) -> CopyInProgressError:
        """Return the error for other nodes that need the object. It contains the progress."""
        done_bytes = min(self.done_bytes, self.total_bytes)
        return CopyInProgressError(
            f"another node gets it from the region {self.sender.region}",
            metadata={"done_bytes": str(done_bytes), "total_bytes": str(self.total_bytes)},
        )


class RegionImports:
    """Resolves names in other regions, and tracks the transfers from there.

    Args:
        api: This control node.
        quota: Checks the quotas of projects.
        regions: Calls the other regions.
        waits: Takes a node id, and the id of a sandbox or a pull. Returns whether the sandbox or
            pull still waits for data on that node.
    """

    def __init__(
        self,
        api: ApiContext,
        quota: StoredQuota,
        regions: OtherRegions,
        waits: Callable[[str, str], bool],
    ) -> None:
        self._api = api
        self._quota = quota
        self._regions = regions
        self._waits = waits
        #: By name: a lock that is held while the name is bound, so that concurrent nodes get the
        #: same object.
        self._name_locks = WeakValueDictionary[str, asyncio.Lock]()
        #: The last transfer of each object, by reference. Those of removed objects are dropped when
        #: the next transfer begins.
        self._transfers: dict[str, _Transfer] = {}

    # ── names ──

    async def look_up(self, name: str, node: NodeRow, *, waits_for_slow_regions: bool) -> str:
        """Bind a name to the latest image or snapshot that other regions have under it, if any.

        Args:
            name: The short name, with its owner.
            node: The node that will probably get the data.
            waits_for_slow_regions: See `OtherRegions.search`.

        Returns:
            The `note` of the search.

        Raises:
            WrongStateError: This region has a copy of another snapshot with this name.
            RegionUnreachableError: The name must not be looked up in a registry, because a region
                that has such an image cannot send it now.
            PrismError: The project's quota is full, or its data may not be in this region.
        """
        machine = self._api.machine()
        is_saved = is_saved_in(machine, self._regions.to_ask(machine, split_owner(name)[0]), name)
        waits = waits_for_slow_regions or is_saved
        search = await self._search(name, "", waits_for_slow_regions=waits)
        if search.found is None:
            if is_saved and search.note and not self._api.machine().catalogue.resolve(name):
                raise RegionUnreachableError(
                    f"image {without_owner(name)} was saved in another region: {search.note}"
                )
            return search.note
        found = search.found[0]
        region = search.found[1].region
        async with self._name_locks.setdefault(name, asyncio.Lock()):
            existing = self._api.machine().catalogue.named(name)
            if existing is not None and (
                not existing.origin or existing.content == _content(found)
            ):
                return ""
            if existing is not None and existing.is_snapshot:
                raise WrongStateError(
                    f"snapshot {existing.plain_name}: the region {region} has another one with "
                    f"this name now: first remove the copy with `prismctl --region "
                    f"{self._api.region()} snapshot rm {existing.plain_name}`"
                )
            async with records.leased(self._api) as lease:
                save = self._save_command(lease, name, found, node, region)
                # This region may have created its own object with this name meanwhile.
                with contextlib.suppress(AlreadyExistsError):
                    await self._quota.record(save)
        return ""

    def _save_command(
        self,
        lease: str,
        name: str,
        found: pb.FindImageResponse | snapshot_pb2.Snapshot,
        node: NodeRow,
        region: str,
    ) -> FinishSave:
        if isinstance(found, snapshot_pb2.Snapshot):
            found.origin = region
            if found.kind != snapshot_pb2.SNAPSHOT_KIND_TEMPLATE:
                # The snapshot belongs to no sandbox of this region.
                found.ClearField("kind")
            return records.snapshot_save(self._api, lease, name, found, node)
        image = pb.Image(size_bytes=sum(found.layer_sizes))
        image.digest, image.content_digest = _content(found)
        row = records.image_row(self._api, lease, name, image, node)
        return FinishSave(lease, (replace(row, copies=1, origin=region),))

    async def _search(self, name: str, digest: str, *, waits_for_slow_regions: bool) -> Search:
        (owner, plain) = split_owner(name)
        machine = self._api.machine()
        request: pb.FindImageRequest | snapshot_pb2.GetSnapshotRequest
        if plain.startswith(SNAPSHOT):
            method = "GetSnapshot"
            plain = plain.removeprefix(SNAPSHOT)
            request = snapshot_pb2.GetSnapshotRequest(name=plain, for_copy=True)
        else:
            method = "FindImage"
            request = pb.FindImageRequest(image=plain, digest=digest, shared=owner == SHARED)
        return await self._regions.search(
            machine, owner, method, request, waits_for_slow_regions=waits_for_slow_regions
        )

    # ── data ──

    def origin_of(self, row: SavedRow) -> str:
        """Return the region that an object, or a snapshot based on it, is from; empty for none."""
        family = row, *self._api.machine().catalogue.children(row)
        return next((each.origin for each in family if each.origin), "")

    def is_arriving(self, reference: str) -> bool:
        """Return whether a node is getting an object from another region."""
        if (transfer := self._transfers.get(reference)) is None:
            return False
        node = self._api.machine().node(transfer.node_id)
        is_ready = node is not None and node.state is NodeState.READY
        return is_ready and any(self._waits(transfer.node_id, key) for key in transfer.needed_by)

    async def check_arrived(self, row: SavedRow, reader: NodeRow) -> None:
        """Raise CopyInProgressError if another node is still fetching the object."""
        if (transfer := self._transfer_to_other_node(row, reader)) is not None:
            node = self._api.machine().find_node(transfer.node_id)
            try:
                await sources.check_node_has_object(self._api, row, node)
            except PrismError:
                raise transfer.in_progress() from None

    def _transfer_to_other_node(self, row: SavedRow, reader: NodeRow) -> _Transfer | None:
        transfer = self._transfers[row.reference] if self.is_arriving(row.reference) else None
        return None if transfer is None or transfer.node_id == reader.id else transfer

    async def begin(
        self, row: SavedRow, reader: NodeRow, needed_by: list[str]
    ) -> pb.FindImageResponse | None:
        """Let a node fetch an object from another region. Return None if it is a local object.

        Raises:
            CopyInProgressError: Another node is already fetching the object.
            PrismError: No region has it any more, or it may not be copied.
        """
        if not (origin := self.origin_of(row)):
            return None
        search = await self._search(row.name, row.id, waits_for_slow_regions=True)
        if search.found is None or _content(search.found[0]) != row.content:
            nodes = records.holders(self._api.machine(), row)
            if row.origin and not search.note and all(it.state is NodeState.LOST for it in nodes):
                # Remove the name, so that the next sandbox looks it up again.
                with contextlib.suppress(NotFoundError):
                    await records.remove_names(self._api, [row])
            kind = "snapshot" if row.is_snapshot else "image"
            raise WrongStateError(
                f"{kind} {row.plain_name}: the copy from the region {origin} has failed: "
                f"{search.note or 'it was removed or replaced there'}",
                reason=f"{kind.upper()}_FAILED",
            )
        await self._check_needs_transfer(row, reader)
        found, sender = search.found
        rows = self._api.machine().catalogue.rows
        self._transfers = {key: it for key, it in self._transfers.items() if key in rows}
        self._transfers[row.reference] = _Transfer(reader.id, sender, row.size_bytes, needed_by)
        answer = (
            sources.describe_snapshot(row)
            if row.is_snapshot
            else sources.without_leader_fields(found)
        )
        answer.sender = sender.region
        answer.is_cache = row.kind is Kind.BUILD_CACHE
        return answer

    async def _check_needs_transfer(self, row: SavedRow, reader: NodeRow) -> None:
        """Raise CopyInProgressError if another node fetches the object, or has just received it.

        The caller has found no replica. But a node reports its objects later than the start of its
        sandboxes, and a transfer can end while the other region is asked.
        """
        last = self._transfers.get(row.reference)
        if last is None or last.node_id == reader.id:
            return
        if self.is_arriving(row.reference) or await self._has_just_arrived(row, last):
            raise last.in_progress()
        if (latest := self._transfers.get(row.reference, last)) is not last:  # begun meanwhile
            raise latest.in_progress()

    async def _has_just_arrived(self, row: SavedRow, transfer: _Transfer) -> bool:
        node = self._api.machine().node(transfer.node_id)
        if node is None or node.state is not NodeState.READY:
            return False
        try:
            found, _ = await sources.check_node_has_object(self._api, row, node)
        except PrismError:
            return False
        if not found.is_complete:
            return False
        now_s = asyncio.get_running_loop().time()
        if transfer.arrived_s is None:
            transfer.arrived_s = now_s
        return now_s - transfer.arrived_s < _REPORT_TIMEOUT_S

    def read(self, row: SavedRow, request: pb.ReadChunksRequest) -> AsyncIterator[bytes] | None:
        """Return the encoded chunks from another region; None if the reader has no transfer."""
        if not self.is_arriving(row.reference):
            return None
        transfer = self._transfers[row.reference]
        remote_request = pb.ReadChunksRequest(
            image=without_owner(row.name),
            digest="" if row.is_snapshot else row.id,
            shared=row.owner == SHARED,
            blob=request.blob,
            chunks=request.chunks,
        )

        async def counted() -> AsyncIterator[bytes]:
            async for response in self._regions.read(transfer.sender, "ReadChunks", remote_request):
                transfer.done_bytes += len(response)
                yield response

        return counted() if transfer.node_id == request.node_id else None


def _content(found: pb.FindImageResponse | snapshot_pb2.Snapshot) -> tuple[str, str]:
    """Return the `SavedRow.content` of an image or snapshot from another region."""
    key = found.id if isinstance(found, snapshot_pb2.Snapshot) else sources.digest_of(found)
    return key, found.content_digest
