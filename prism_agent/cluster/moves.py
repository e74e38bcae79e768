"""Copies volumes and stopped sandboxes from and to this node.

A disk is copied file by file, and the target writes the files to a new disk. Only the disk of a
virtual machine, which no node may mount, is copied block by block.

Received data goes to its final path at once, but belongs to this node only when the leader has
committed the move. Otherwise the agent removes it, like all data that the leader does not list.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from msgspec.structs import replace
from prism.agent.v1 import agent_pb2

from prism_agent.cluster.assignments import to_wanted
from prism_agent.data.chunks.blob import Blob
from prism_agent.data.chunks.disks import DiskBlob, index_disk, receive_disk
from prism_agent.data.chunks.fetcher import DataUnavailableError, Source
from prism_agent.data.chunks.store import ID
from prism_agent.data.disks.block_map import map_bytes, map_of
from prism_agent.data.disks.disk import check_foreign, is_guest_disk, wait_until_released
from prism_agent.data.disks.disk_copy import check_reserve, check_space
from prism_agent.data.disks.saved_machine import OVERHEAD_BYTES_MAX, machine_of, pages_of
from prism_agent.data.disks.volumes import Volumes
from prism_agent.data.images.image import Image, OwnedName
from prism_agent.data.images.manifests import digest_of
from prism_agent.data.images.offers import Offer
from prism_agent.data.images.store import ImageStore
from prism_agent.data.replicas.cluster_images import ClusterImages
from prism_agent.data.snapshots.budget import MEMORY_BYTES_MAX
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.data.snapshots.transfer import FilesBlob, index_files, lists_files, receive_files
from prism_agent.network import connection_log
from prism_agent.network.proxy.authority import read_authority, write_authority
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.handle import parse_spec
from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.storage.directory import DataDirectory, sync_path
from prism_agent.storage.file_remover import remove_tree
from prism_agent.storage.journal import is_safe_id
from prism_agent.storage.record import Record
from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_contract.image_names import add_owner, split_owner
from prism_contract.limits import DISK_BYTES_DEFAULT, SNAPSHOT_LAYERS_MAX
from prism_contract.names import HOST_IMAGE
from prism_contract.threads import run_in_thread
from prism_daemon_base.files import sync_directory
from prism_daemon_base.notifier import Notifier

#: A node does not know the projects of volumes, so their moves count as a project of their own.
_VOLUMES: Final = "(volumes)"
#: How long a call for a move waits until the session announces the move. The call can come first.
_ANNOUNCE_TIMEOUT_S: Final = 10.0
#: A move can take hours, so moves have threads of their own.
_threads: Final = ThreadPoolExecutor(4, "move")
#: The files that move with the disk of a sandbox, by their fields in `OfferedDisk`.
_FILES_BESIDE_DISK: Final = {"map_blob": map_of, "pages_blob": pages_of, "machine_blob": machine_of}
_Result = TypeVar("_Result")


@dataclass(slots=True)
class _Move:
    """A move from or to this node that the leader has announced."""

    #: Set when the move has ended, or one of its calls was cancelled.
    stop: threading.Event = field(default_factory=threading.Event)
    #: The disks and layers that the target node may read, by blob id.
    offered: dict[str, Blob] = field(default_factory=dict)
    #: Ids of the sandboxes that have arrived on this node with the move.
    received_ids: list[str] = field(default_factory=list)

    async def run(self, work: Callable[..., _Result], *arguments: object) -> _Result:
        """Run a function in a thread. Even a cancelled call waits until the function has ended."""
        return await run_in_thread(work, *arguments, pool=_threads, stop=self.stop.set)


class Moves:
    """The moves from and to this node.

    Args:
        data: The agent's data directory.
        sandboxes: The sandboxes of this node.
        volumes: The volumes of this node.
        store: The container images of this node.
        layers: The snapshot layers of this node.
        cluster: Finds images of all kinds, and connects to other nodes.
        connections: The connection logs of the sandboxes.
    """

    def __init__(
        self,
        data: DataDirectory,
        sandboxes: SandboxManager,
        volumes: Volumes,
        store: ImageStore,
        layers: SnapshotLayers,
        cluster: ClusterImages,
        connections: connection_log.ConnectionLogs,
    ) -> None:
        #: Temporary directory for disks that are being received.
        self._directory = data.path / "moves"
        self._sandboxes = sandboxes
        self._volumes = volumes
        self._store = store
        self._layers = layers
        self._cluster = cluster
        self._connections = connections
        self._moves: dict[str, _Move] = {}
        self._changed = Notifier()

    def recover(self) -> None:
        """Remove the incomplete disks that an earlier agent process has left. Blocking."""
        remove_tree(self._directory)

    def update(self, move_ids: Collection[str], cancelled_ids: Collection[str]) -> None:
        """Apply the leader's list of moves. Before a new session, call this with empty lists."""
        for move_id in self._moves.keys() - move_ids:
            move = self._moves.pop(move_id)
            move.stop.set()
            if move_id in cancelled_ids:
                self._sandboxes.give_up(move.received_ids)
        for move_id in move_ids:
            self._moves.setdefault(move_id, _Move())
        self._changed.notify()

    def find_disk(self, move_id: str, blob_id: str) -> Blob | None:
        """Return a disk or a layer that this node offers."""
        move = self._moves.get(move_id)
        return None if move is None else move.offered.get(blob_id)

    @contextlib.asynccontextmanager
    async def _announced_move(self, move_id: str, ids: Iterable[str]) -> AsyncIterator[_Move]:
        """Wait until the leader has announced a move, and yield it.

        An OSError in the block becomes a WrongStateError.
        """
        if not all(map(is_safe_id, (move_id, *ids))):
            raise InvalidArgumentError("the move has an invalid id")
        try:
            async with asyncio.timeout(_ANNOUNCE_TIMEOUT_S):
                while move_id not in self._moves:
                    await self._changed.wait()
        except TimeoutError:
            raise WrongStateError("the node has no session with the leader") from None
        try:
            yield self._moves[move_id]
        except OSError as error:
            raise WrongStateError(error.strerror or str(error)) from None

    # ── the source ──

    async def offer(self, request: agent_pb2.OfferMoveRequest) -> agent_pb2.OfferMoveResponse:
        """Compute the digests of some disks, and let another node read them.

        Raises:
            PrismError: A sandbox is not stopped, or a disk or an image cannot be read.
        """
        offer = agent_pb2.OfferMoveResponse()
        images = dict[str, Image]()
        records: dict[str, Record] = {}
        ids = (*request.sandbox_ids, *request.volume_ids)
        async with (
            self._announced_move(request.move_id, ids) as move,
            contextlib.AsyncExitStack() as stack,
        ):
            await self._complete_layers(request.sandbox_ids)
            disks = {key: self._volumes.path(key) for key in request.volume_ids}
            for key in request.sandbox_ids:
                # The lock blocks file calls, which would mount the disks and so change them.
                record, disks[key] = await stack.enter_async_context(
                    self._sandboxes.access.hold_stopped(key)
                )
                records[key] = record
                offer.disks[key].image = record.image
                offer.disks[key].layers.extend(record.layers)
                offer.disks[key].began_with_disk = record.began_with_disk
                if (recorder := self._sandboxes.histories.find(key)) is not None:
                    # The history of a saved machine has no end yet. This node will add one.
                    kept_numbers = 0 if recorder.writer.has_ended else 1
                    offer.disks[key].next_step = recorder.writer.next_number + kept_numbers
                for blob_id in record.layers:
                    move.offered[blob_id] = await move.run(self._layers.chunks.open, blob_id)
                if record.has_memory:
                    offer.disks[key].authority = read_authority(disks[key].parent)
                owner = split_owner(parse_spec(record.wanted.spec).image)[0]
                if (image := self._cluster.load(record.image, owner)) is None:
                    raise WrongStateError(f"the image of sandbox {record.wanted.name} was removed")
                images[key] = image
                for blob_field, path_of in _FILES_BESIDE_DISK.items():
                    is_needed = record.has_memory or path_of is map_of
                    if is_needed and path_of(disks[key]).exists():
                        blob = await move.run(index_disk, path_of(disks[key]), move.stop)
                        move.offered[blob.id] = blob
                        setattr(offer.disks[key], blob_field, blob.id)
                # A node with a full disk must still get rid of its sandboxes.
                with contextlib.suppress(OSError):
                    if (log := await self._connections.gather(key)) is not None:
                        blob = await move.run(index_disk, log, move.stop)
                        move.offered[blob.id] = blob
                        offer.disks[key].connections_blob = blob.id
            for key, path in disks.items():
                offer.disks[key].blob = ""
                if path.exists():
                    below = records.get(key), images.get(key)
                    disk = await move.run(self._index, key, path, *below, move)
                    move.offered[disk.id] = disk
                    offer.disks[key].blob = disk.id
            await stack.aclose()
            for image in {it.digest: it for it in images.values()}.values():
                offer.host_directories.extend(image.directories)
                if image.digest:
                    await self._store.complete(image)
                    blobs = (layer.blob for layer in self._store.record(image).layers)
                    offer.images.add(config=self._store.read_config(image), layer_blobs=blobs)
        return offer

    async def _complete_layers(self, sandbox_ids: Iterable[str]) -> None:
        """Fetch the layers of sandboxes, outside their locks, because sources can be slow."""
        for key in sandbox_ids:
            async with self._sandboxes.access.hold_stopped(key) as (record, _):
                blobs = record.layers
                project = record.wanted.project
            await self._layers.loader.complete(blobs, project)

    def _index(
        self, key: str, path: Path, record: Record | None, image: Image | None, move: _Move
    ) -> Blob:
        """Return a disk as a blob. `record` is None for a volume."""
        if record is None:
            # If a sandbox needs the volume, it cancels the move and mounts the volume at once.
            mount = partial(self._volumes.mount, key, 0)
            blob = index_files(path, None, move.stop, _VOLUMES, mount)
        elif is_guest_disk(path):
            wait_until_released(path)
            return index_disk(path, move.stop)
        else:
            base = self._layers.levels, record.layers, image
            blob = index_files(path, base, move.stop, record.wanted.project)
        file_lists = (
            each for each in (blob, *move.offered.values()) if isinstance(each, FilesBlob)
        )
        if sum(each.memory_bytes for each in file_lists) > MEMORY_BYTES_MAX:
            raise WrongStateError("the disks that must move together have too many files")
        return blob

    # ── the target ──

    async def receive(self, request: agent_pb2.ReceiveMoveRequest) -> None:
        """Fetch the disks and images of a move, and return when they are durable.

        Raises:
            PrismError: The data cannot be read, stored or used here, or the move has ended.
        """
        records = [_record(each, request.offer) for each in request.sandboxes]
        owners = {each.sandbox_id: each for each in records}
        sizes = {it.sandbox_id: _disk_bytes(it) for it in records} | dict(request.volume_bytes)
        staging = self._directory / request.move_id
        announced = self._announced_move(request.move_id, sizes)
        async with announced as move, contextlib.AsyncExitStack() as stack:
            self._check_no_earlier_copy(records, request.volume_bytes)
            for record in records:
                await self._fetch_image(request, record, stack)
                await self._fetch_layers(request, record, stack)
            staging.mkdir(mode=0o700, parents=True)
            stack.push_async_callback(move.run, remove_tree, staging)
            sources = self._cluster.sources_of_move(request.move_id, request.source)
            for key, limit in sizes.items():
                if blob_id := request.offer.disks[key].blob:
                    destination = staging / key, limit, owners.get(key)
                    await move.run(self._fetch_disk, blob_id, sources, move.stop, *destination)
                for blob_field in _FILES_BESIDE_DISK:
                    if key in owners and (blob_id := getattr(request.offer.disks[key], blob_field)):
                        path = _staged_file(staging, key, blob_field)
                        bytes_max = max(map_bytes(limit), _saved_bytes_max(owners[key]))
                        await move.run(
                            self._fetch_raw_file, blob_id, path, sources, move.stop, bytes_max
                        )
                if blob_id := request.offer.disks[key].connections_blob:
                    log = _staged_log(staging, key)
                    log_limit = connection_log.FILE_BYTES_MAX
                    await move.run(
                        self._fetch_raw_file, blob_id, log, sources, move.stop, log_limit
                    )
            # No `await` from here to the last record. The leader's next list must see either all of
            # the move's data, or a move that will add nothing more.
            if move.stop.is_set():
                raise WrongStateError("the move was cancelled")
            self._check_no_earlier_copy(records, request.volume_bytes)
            directories = self._put_in_place(
                move, staging, records, request.volume_bytes, request.offer
            )
            for each in directories:
                await move.run(sync_directory, each)
            await move.run(self._sandboxes.sync_journal)

    def _check_no_earlier_copy(self, records: Iterable[Record], volume_ids: Iterable[str]) -> None:
        known = self._sandboxes.reconciler.sandboxes
        if any(each.sandbox_id in known for each in records) or any(
            self._volumes.path(key).exists() for key in volume_ids
        ):
            raise WrongStateError("the node still removes an earlier copy")

    async def _fetch_image(
        self,
        request: agent_pb2.ReceiveMoveRequest,
        record: Record,
        stack: contextlib.AsyncExitStack,
    ) -> None:
        """Fetch the whole image of a sandbox, and pin it until `stack` is closed."""
        reference = parse_spec(record.wanted.spec).image
        offer = request.offer
        if record.image in ("", HOST_IMAGE):
            host = self._cluster.find(HOST_IMAGE)
            is_same = host is not None and [*host.directories] == offer.host_directories
            if offer.disks[record.sandbox_id].blob and not is_same:
                raise WrongStateError(
                    f"sandbox {record.wanted.name} has the image `host`, and the two nodes have "
                    "different system directories"
                )
            return
        offered = next((it for it in offer.images if digest_of(it.config) == record.image), None)
        if offered is None:
            raise WrongStateError(f"the source has no image for sandbox {record.wanted.name}")
        owner = split_owner(reference)[0]
        if (image := self._store.load(record.image, owner)) is not None:
            stack.enter_context(self._store.keep(image))
            with contextlib.suppress(DataUnavailableError):
                await self._store.persist(image)
                return
        # The image needs a reference only while it arrives.
        name = OwnedName.parse(add_owner(owner, f"moving:{request.move_id}"))
        sources = self._cluster.sources_of_move(request.move_id, request.source, record.image)
        layers = Offer([*offered.layer_blobs], sources, "", is_far=True)
        try:
            image = await self._store.adopt(name, offered.config, layers, False, lambda _: None)
        finally:
            for each in layers.blobs:
                # The source node will soon remove its copy.
                self._store.offers.forget(each)
        stack.enter_context(self._store.keep(image))
        await self._store.remove(name.reference)
        await self._store.persist(image)

    async def _fetch_layers(
        self,
        request: agent_pb2.ReceiveMoveRequest,
        record: Record,
        stack: contextlib.AsyncExitStack,
    ) -> None:
        """Fetch the layers below a sandbox's disk, and pin them until `stack` is closed."""
        if not (blobs := record.layers):
            return
        if len(blobs) > SNAPSHOT_LAYERS_MAX or not all(map(ID.fullmatch, blobs)):
            raise WrongStateError("the source sends wrong data: the layers are invalid")
        if problem := self._layers.files.unpack_reason:
            raise WrongStateError(f"the node cannot mount the layers of a snapshot: {problem}")
        sources = self._cluster.sources_of_move(request.move_id, request.source)
        stack.enter_context(self._layers.content.lease(blobs))
        with self._layers.loader.offered(blobs, sources):
            await self._layers.loader.complete(blobs, record.wanted.project)
        await self._layers.content.records.sync()

    def _fetch_disk(
        self,
        blob_id: str,
        sources: Sequence[Source],
        stop: threading.Event,
        path: Path,
        size_bytes: int,
        record: Record | None,
    ) -> None:
        """Fetch the disk of a sandbox, or of a volume if `record` is None."""
        fetcher = self._store.fetcher
        index = fetcher.read_index(blob_id, sources)
        if record is None or lists_files(index):
            disks = None if record is None else self._layers.disks
            owner = _VOLUMES if record is None else record.wanted.project
            receive_files(fetcher, index, sources, stop, path, size_bytes, disks=disks, owner=owner)
            sync_path(path)
        else:
            self._fetch_raw_file(
                blob_id, path, sources, stop, size_bytes + _saved_bytes_max(record)
            )
            check_foreign(path)

    def _fetch_raw_file(
        self,
        blob_id: str,
        path: Path,
        sources: Sequence[Source],
        stop: threading.Event,
        size_bytes_max: int,
    ) -> None:
        fetcher = self._store.fetcher
        try:
            blob = DiskBlob(path, fetcher.read_index(blob_id, sources))
        except ValueError as error:
            raise WrongStateError(f"the source sends wrong data: {error}") from None
        if blob.index.device_bytes > size_bytes_max:
            raise WrongStateError("the source sends a file that is larger than its limit")
        check_space(path.parent, blob.index.size_bytes)
        receive_disk(fetcher, blob, sources, stop, on_progress=partial(check_reserve, path.parent))
        sync_path(path)

    def _put_in_place(
        self,
        move: _Move,
        staging: Path,
        records: Iterable[Record],
        volume_ids: Iterable[str],
        offer: agent_pb2.OfferMoveResponse,
    ) -> set[Path]:
        """Move the received disks to their final paths, and return the changed directories."""
        paths = []
        for key in volume_ids:
            if (staging / key).exists():
                paths.append(self._volumes.path(key))
                paths[-1].parent.mkdir(mode=0o700, exist_ok=True)
                (staging / key).rename(paths[-1])
        for record in records:
            paths.append(self._sandboxes.add_stopped(record, staging / record.sandbox_id))
            move.received_ids.append(record.sandbox_id)
            if authority := offer.disks[record.sandbox_id].authority:
                write_authority(paths[-1].parent, authority)
            for blob_field, path_of in _FILES_BESIDE_DISK.items():
                if (staged := _staged_file(staging, record.sandbox_id, blob_field)).exists():
                    staged.rename(path_of(paths[-1]))
            if (log := _staged_log(staging, record.sandbox_id)).exists():
                log.rename(paths[-1].with_name(connection_log.FILE))
        return {each for path in paths for each in path.parents[:2]}


def _staged_log(staging: Path, sandbox_id: str) -> Path:
    """Return the temporary path of a connection log. Ids have no dot, so it is unique."""
    return staging / f"{sandbox_id}.{connection_log.FILE}"


def _staged_file(staging: Path, sandbox_id: str, blob_field: str) -> Path:
    """Return the temporary path of a file beside a disk. `find_saved` finds a machine there."""
    return staging / f"{sandbox_id}.{blob_field.removesuffix('_blob')}"


def _disk_bytes(record: Record) -> int:
    return parse_spec(record.wanted.spec).limits.disk_bytes or DISK_BYTES_DEFAULT


def _saved_bytes_max(record: Record) -> int:
    """Return the maximum size that saved memory adds to the files of a sandbox."""
    memory_bytes = parse_spec(record.wanted.spec).limits.memory_bytes
    return memory_bytes + OVERHEAD_BYTES_MAX if record.wanted.resumes else 0


def _record(sandbox: agent_pb2.MovedSandbox, offer: agent_pb2.OfferMoveResponse) -> Record:
    """Return the record of a sandbox on its new node.

    The assignment comes from the leader; the source node is trusted only to describe the files.
    """
    # The deadline can change during the move. The first assignment after the move sets it.
    wanted = replace(to_wanted(sandbox.assignment), expire_time_s=0.0)
    image = offer.disks[wanted.sandbox_id].image
    return Record(
        wanted,
        Phase.STOPPED,
        wanted.epoch,
        runtime=sandbox.runtime,
        phase_time_s=time.time(),
        image=image,
        layers=tuple(offer.disks[wanted.sandbox_id].layers),
        began_with_disk=offer.disks[wanted.sandbox_id].began_with_disk,
        next_step=offer.disks[wanted.sandbox_id].next_step,
        moved_s=time.time(),
    )
