"""Checks the quotas for the images and snapshots of projects.

The catalogue lists the objects, also those on unreachable nodes. Pulled images count too, and only
their nodes know them. So if the project has such a limit, the nodes are asked before an image or a
snapshot is added. A node also refuses data that is larger than the remaining quota.

Concurrent calls could exceed the quota together. So each call is checked again before its commit,
under a lock. A pull has no commit: if it exceeds the quota, its image is removed afterwards.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from prism.image.v1 import image_pb2, image_pb2_grpc
from prism.snapshot.v1 import snapshot_pb2, snapshot_pb2_grpc

from prism_contract.errors import PrismError
from prism_contract.image_names import (
    SHARED,
    SNAPSHOT,
    add_owner,
    parse_image,
    project_of_owner,
    split_owner,
)
from prism_contract.names import HOST_IMAGE
from prism_control.api import records
from prism_control.api.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_nodes,
    call_agent,
    call_options,
)
from prism_control.api.context import ApiContext, commit, image_owner
from prism_control.api.histories.readers import readers_of, summarize_on
from prism_control.api.projects.expected_images import ExpectedImages
from prism_control.state.catalogue import Status
from prism_control.state.commands import Command, CreateSandbox
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import FinishSave, Kind, SavedRow
from prism_control.state.project_handlers import format_amount, over_quota
from prism_control.state.projects import NO_QUOTA, Quota
from prism_control.state.recordings import uncounted

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class RemainingQuota:
    """The remaining quota of a project for a new image or snapshot.

    Attributes:
        bytes_max: The maximum size of the new image or snapshot; 0 if there is no limit.
        pulled: The digests of the images that nodes have pulled. The caller adds them.
    """

    bytes_max: int = 0
    pulled: set[str] = field(default_factory=set)


@dataclass(slots=True)
class StoredAmounts:
    """The data that nodes store for a project. Each image and snapshot counts once."""

    #: Size of each image by its digest. Those that all projects share do not count.
    images: dict[str, int] = field(default_factory=dict)
    #: Digest of the image for each of its complete references.
    references: dict[str, str] = field(default_factory=dict)
    #: Size of the new data of each snapshot by its name with the owner.
    snapshots: dict[str, int] = field(default_factory=dict)
    #: Size of the removed snapshots that sandboxes still use.
    removed_bytes: int = 0
    #: Size of the new data of histories.
    history_bytes: int = 0
    #: Size of each image that has no name but is still used, by its digest.
    unnamed: dict[str, int] = field(default_factory=dict)

    #: The size of each snapshot's new data as nodes have measured it, by reference without
    #: `snapshot://`.
    measured: dict[str, int] = field(default_factory=dict)
    #: The `content_digest` of each snapshot that was counted, and the ids of their layers.
    _counted: set[str] = field(default_factory=set)

    def _new_bytes(self, row: SavedRow) -> int:
        """Return the size of a snapshot, without the data that earlier ones are known to have."""
        snapshot = snapshot_pb2.Snapshot.FromString(row.details)
        measured = self.measured.get(row.reference.removeprefix(SNAPSHOT), row.size_bytes)
        size_bytes = min(row.size_bytes, max(0, measured))
        if not snapshot.has_disk and snapshot.layers:
            new = (each for each in snapshot.layers if each.blob not in self._counted)
            size_bytes = min(size_bytes, sum(max(0, each.size_bytes) for each in new))
        if snapshot.added_to and snapshot.added_to in self._counted:
            size_bytes = min(size_bytes, max(0, snapshot.added_bytes))
        self._counted.update((row.content_digest, *(each.blob for each in snapshot.layers)))
        return size_bytes

    def add(self, row: SavedRow) -> None:
        """Count an object; add the oldest first. Unnamed objects count only for the size limits."""
        # A paused sandbox counts towards the disk quota instead.
        if row.kind is Kind.PAUSED:
            return
        if row.kind is Kind.STEP:
            # While it has its name, the log of its history has the same data.
            self.history_bytes += self._new_bytes(row) * (not row.is_named)
        elif row.is_snapshot and row.is_named:
            self.snapshots[row.name.removeprefix(SNAPSHOT)] = self._new_bytes(row)
        elif row.is_snapshot:
            self.removed_bytes += self._new_bytes(row)
        elif row.is_named:
            self.images[row.id] = row.size_bytes
            self.references[str(parse_image(row.plain_name))] = row.id
        else:
            self.unnamed[row.id] = row.size_bytes

    @property
    def image_bytes(self) -> int:
        """The bytes that count towards the size limit of images."""
        return sum((self.unnamed | self.images).values())

    @property
    def snapshot_bytes(self) -> int:
        """The bytes that count towards the size limit of snapshots."""
        return sum(self.snapshots.values()) + self.removed_bytes + self.history_bytes


class StoredQuota:
    """Checks the quotas for images and snapshots on a control node."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        #: Images and snapshots that are being added by calls to this control node, by project.
        self._new_images: Counter[str] = Counter()
        self._new_snapshots: Counter[str] = Counter()
        self._expected = ExpectedImages()
        #: By project: a lock that is held while a call checks the limits again, and commits.
        self._project_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        #: Checks that continue although their clients have cancelled the calls.
        self._checks: set[asyncio.Task[None]] = set()

    async def measure(
        self,
        machine: Machine,
        project: str,
        *,
        images: bool = True,
        snapshots: bool = True,
        new: Sequence[SavedRow] = (),
    ) -> StoredAmounts:
        """Measure a project's images and snapshots, in the catalogue and on reachable nodes.

        Objects in `new` count as if they were committed. An image that they replace makes room.
        """
        catalogue = machine.catalogue
        owner, stored = image_owner(machine, project), StoredAmounts()

        rows, kept_bytes = [*catalogue.of_owner(owner), *new], [0]
        counted_rows = (row for row in rows if row.is_snapshot and row.kind is not Kind.PAUSED)
        request = snapshot_pb2.ListSnapshotsRequest(
            measured_owner=owner,
            measured=[row.reference.removeprefix(SNAPSHOT) for row in counted_rows if snapshots],
        )

        logs = machine.histories.logs
        busy = map(logs.rows.__getitem__, sorted(logs.busy) if snapshots else ())
        open_logs = [it for it in busy if it.owner == owner and it.holders and not it.is_complete]
        stored.history_bytes = logs.complete_bytes[owner] + sum(it.size_bytes for it in open_logs)
        measurers = {it.id: [node.id for node in readers_of(machine, it)[:1]] for it in open_logs}

        async def ask(node: NodeRow) -> None:
            for log in (it for it in open_logs if node.id in measurers[it.id]):
                size_bytes = (await summarize_on(self._api, node, log, ())).size_bytes
                stored.history_bytes += max(0, size_bytes - log.size_bytes)
            channel, options = self._api.channel_to(node), call_options(AGENT_TIMEOUT_S)
            if images:
                list_images = image_pb2_grpc.ImageServiceStub(channel).ListImages
                image_call = list_images(image_pb2.ListImagesRequest(), **options)
                for image in (await call_agent(image_call, node.name)).images:
                    others = (each for each in image.references if each not in catalogue.rows)
                    names = map(split_owner, filter(None, map(catalogue.name_of, others)))
                    own = [name for each, name in names if each == owner]
                    if own:
                        stored.images[image.digest] = image.size_bytes
                        stored.references |= dict.fromkeys(own, image.digest)
            if snapshots:
                list_snapshots = snapshot_pb2_grpc.SnapshotServiceStub(channel).ListSnapshots
                answer = await call_agent(list_snapshots(request, **options), node.name)
                kept_bytes.append(answer.kept_bytes)
                # A node that lacks some of the earlier snapshots reports too large a size.
                for name, size_bytes in answer.new_bytes.items():
                    stored.measured[name] = min(size_bytes, stored.measured.get(name, size_bytes))
                for each in answer.snapshots:
                    is_unknown = catalogue.status(SNAPSHOT + each.name) is Status.UNKNOWN
                    if is_unknown and each.name.rpartition("/")[0] == owner:
                        stored.snapshots[each.name] = each.data_bytes

        await ask_nodes(machine, "", ask)
        # The forks on several nodes keep the same data.
        stored.removed_bytes += max(kept_bytes)
        rows = [*catalogue.of_owner(owner), *new]
        excluded = uncounted(rows)
        for row in rows:
            if row.reference not in excluded:
                stored.add(row)
        if new:
            named = set(stored.references.values())
            stored.images = {key: size for key, size in stored.images.items() if key in named}
        return stored

    @asynccontextmanager
    async def image(
        self, machine: Machine, project: str, reference: str
    ) -> AsyncIterator[RemainingQuota]:
        """Reserve quota for one more image during the block, and yield the remaining room.

        Args:
            machine: The replicated state.
            project: The project.
            reference: The reference that the image gets; empty if it is not known. If the
                project has an image with this reference, the new image replaces it.

        Raises:
            QuotaExceededError: The quota has no room, or other calls have used it meanwhile.
        """
        quota = _quota_of(machine, project)
        if not quota.images and not quota.image_bytes:
            yield RemainingQuota()
            return
        stored = await self.measure(machine, project, snapshots=False)
        self._expected.update(machine, project)
        bytes_left, replaced = self._find_room(machine, project, reference, stored)
        self._new_images[project] += not replaced
        room = RemainingQuota(bytes_left)
        try:
            yield room
        finally:
            self._new_images[project] -= not replaced
            # A client that cancels its call cannot stop the check.
            check = self._check_pulled(project, room.pulled - stored.images.keys())
            check_task = asyncio.get_running_loop().create_task(check)
            self._checks.add(check_task)
            check_task.add_done_callback(self._finish_check)
        await asyncio.shield(check_task)

    def _find_room(
        self, machine: Machine, project: str, reference: str, stored: StoredAmounts
    ) -> tuple[int, str]:
        """Return the size limit for another image, and the digest of the image that it replaces.

        Raises:
            QuotaExceededError: The quota has no room.
        """
        quota = _quota_of(machine, project)
        replaced = stored.references.get(str(parse_image(reference)) if reference else "", "")
        count = len(stored.images) + self._new_images[project] + self._expected.count(project)
        if quota.images and count >= quota.images and not replaced:
            raise _quota_error(project, count, quota.images, "images")
        used = stored.image_bytes
        bytes_left = quota.image_bytes - used + stored.images.get(replaced, 0)
        if quota.image_bytes and bytes_left <= 0:
            raise _quota_error(project, used, quota.image_bytes, "images", is_size=True)
        return (bytes_left if quota.image_bytes else 0), replaced

    @asynccontextmanager
    async def snapshot(self, machine: Machine, project: str) -> AsyncIterator[RemainingQuota]:
        """Reserve quota for one more snapshot during the block, as `image` does for images."""
        quota = _quota_of(machine, project)
        if not quota.snapshots and not quota.snapshot_bytes:
            yield RemainingQuota()
            return
        stored = await self.measure(machine, project, images=False)
        count = len(stored.snapshots) + self._new_snapshots[project]
        if quota.snapshots and count >= quota.snapshots:
            raise _quota_error(project, count, quota.snapshots, "snapshots")
        used = stored.snapshot_bytes
        if quota.snapshot_bytes and used >= quota.snapshot_bytes:
            raise _quota_error(
                project, used, quota.snapshot_bytes, _describe_snapshots(stored), is_size=True
            )
        self._new_snapshots[project] += 1
        room = RemainingQuota(quota.snapshot_bytes - used if quota.snapshot_bytes else 0)
        try:
            yield room
        finally:
            self._new_snapshots[project] -= 1

    async def record(self, save: FinishSave) -> None:
        """Commit new objects, if the quota of their project has room.

        Raises:
            PrismError: They were refused, or not committed.
        """
        async with self.admitting(save):
            await commit(self._api, save, records.size_of(save))
        await records.announce(self._api, save.rows)

    @asynccontextmanager
    async def admitting(self, save: FinishSave) -> AsyncIterator[None]:
        """Check that new objects fit, and admit no others of their project during the block.

        Raises:
            QuotaExceededError: They do not fit.
        """
        first, machine = save.rows[0], self._api.machine()
        project = project_of_owner(first.owner)
        quota = NO_QUOTA if first.owner == SHARED else _quota_of(machine, project)
        # The image of a snapshot is new only if it comes from another region.
        new = [*save.rows, *([save.base] if save.base and first.origin else [])]
        images = not new[-1].is_snapshot and bool(quota.images or quota.image_bytes)
        snapshots = first.is_snapshot and bool(quota.snapshots or quota.snapshot_bytes)
        if not (images or snapshots):
            yield
            return
        async with self._project_locks.setdefault(project, asyncio.Lock()):
            stored = await self.measure(
                machine, project, images=images, snapshots=snapshots, new=new
            )
            if snapshots and 0 < quota.snapshots < len(stored.snapshots):
                raise _quota_error(project, len(stored.snapshots) - 1, quota.snapshots, "snapshots")
            if snapshots and 0 < quota.snapshot_bytes < (used := stored.snapshot_bytes):
                raise _quota_error(
                    project, used, quota.snapshot_bytes, _describe_snapshots(stored), is_size=True
                )
            # The method `image` has checked the count for the first image, unless that image is
            # from another region.
            must_check_count = len(save.rows) > 1 or (first.origin and not first.is_snapshot)
            if images and must_check_count and 0 < quota.images < len(stored.images):
                raise _quota_error(project, len(stored.images) - 1, quota.images, "images")
            if images and 0 < quota.image_bytes < stored.image_bytes:
                raise _quota_error(
                    project, stored.image_bytes, quota.image_bytes, "images", is_size=True
                )
            yield

    def _finish_check(self, task: asyncio.Task[None]) -> None:
        self._checks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.info("the quota check of a pulled image has failed: %s", error)

    async def _check_pulled(self, project: str, digests: Collection[str]) -> None:
        """Remove pulled images from all nodes if they exceed the size limit.

        Raises:
            QuotaExceededError: They exceeded it, and were removed.
        """
        machine = self._api.machine()
        limit, owner = _quota_of(machine, project).image_bytes, image_owner(machine, project)
        if not limit or not digests:
            return

        async def remove(node: NodeRow) -> None:
            for digest in digests:
                await records.drop_copy(self._api, node, add_owner(owner, digest))

        async with self._project_locks.setdefault(project, asyncio.Lock()):
            used = (await self.measure(machine, project, snapshots=False)).image_bytes
            if used > limit:
                for each in (await ask_nodes(machine, "", remove))[1]:
                    logger.warning("node %s still has too much: %s", each.node_name, each.message)
                raise _quota_error(project, used, limit, "images", is_size=True)

    async def check_creates(
        self, items: Sequence[tuple[Command, int] | PrismError]
    ) -> Sequence[tuple[Command, int] | PrismError]:
        """Return the commands, with an error in place of each create that exceeds a quota.

        This runs on the leader. If no node has the image of a new sandbox, the image quota must
        have room for it.

        Args:
            items: Commands with their sizes, and the errors of invalid requests.
        """
        machine = self._api.machine()
        refusals: dict[tuple[str, str], PrismError | None] = {}
        measured: dict[str, StoredAmounts] = {}
        results: list[tuple[Command, int] | PrismError] = []
        for item in items:
            refusal = None
            if isinstance(item, tuple) and isinstance(create := item[0], CreateSandbox):
                key = create.project, create.spec.image
                if key not in refusals:
                    refusals[key] = await self._check_pull(*key, measured)
                refusal = refusals[key]
                if refusal is None:
                    self._expected.record_create(*key, create.sandbox_id)
                # A repeated request gets the answer to the first one.
                if refusal and machine.is_answered(create.request_id, create.project):
                    refusal = None
            results.append(refusal or item)
        return results

    async def _check_pull(
        self, project: str, image: str, measured: dict[str, StoredAmounts]
    ) -> PrismError | None:
        """Return why a project may not pull an image for a sandbox; None if it may.

        Args:
            project: The project.
            image: The image.
            measured: A cache of the amounts that this call has measured, by project.
        """
        machine = self._api.machine()
        quota = _quota_of(machine, project)
        if not (quota.images or quota.image_bytes):
            return None
        if image in ("", HOST_IMAGE) or image.startswith(SNAPSHOT):
            return None
        if self._expected.is_on_node(machine, image):
            self._expected.discard(project, image)
            return None
        if self._expected.has(machine, project, image):
            return None
        if project not in measured:
            measured[project] = await self.measure(machine, project, snapshots=False)
            self._expected.update(machine, project)
            # A concurrent call may have added the image meanwhile.
            if self._expected.has(machine, project, image):
                return None
        try:
            self._find_room(machine, project, split_owner(image)[1], measured[project])
        except PrismError as error:
            return error
        self._expected.add(project, image)
        return None


def _quota_of(machine: Machine, project: str) -> Quota:
    row = machine.project(project)
    return NO_QUOTA if row is None else row.quota


def _describe_snapshots(stored: StoredAmounts) -> str:
    """Return the word "snapshots" for an error, with the sizes that no list of snapshots shows."""
    if stored.history_bytes:
        return f"snapshots ({format_amount(stored.history_bytes)} of them in histories)"
    if not stored.removed_bytes:
        return "snapshots"
    return (
        f"snapshots ({format_amount(stored.removed_bytes)} of them removed, but kept by sandboxes)"
    )


def _quota_error(
    project: str, used: int, limit: int, what: str, *, is_size: bool = False
) -> PrismError:
    """Return the error if a quota has no room."""
    if is_size:
        text = f"{format_amount(used)} of {format_amount(limit)} of {what} in use"
    else:
        text = f"{used} of {limit} {what} in use"
    return over_quota(project, text).error()
