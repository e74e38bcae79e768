"""Checks the quotas for the images and snapshots of projects.

The catalogue has what is saved, also on nodes that are away. Pulled images and the snapshots of
forks count too, and only their nodes know them. So the nodes are asked before something is added,
if the project has such a limit. A node also refuses what is larger than the rest of the quota.
Calls that add something at the same time can exceed it together. So the nodes are asked again
afterwards, and the call that finds too much removes what it has added. The others get their rows.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakValueDictionary

from prism.image.v1 import image_pb2, image_pb2_grpc
from prism.snapshot.v1 import snapshot_pb2, snapshot_pb2_grpc

from prism_contract.errors import PrismError
from prism_contract.image_names import SNAPSHOT, add_owner, parse_image, split_owner, without_owner
from prism_contract.limits import MIB
from prism_contract.names import HOST_IMAGE
from prism_control.api import records
from prism_control.api.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_nodes,
    call_agent,
    call_options,
    or_failure,
)
from prism_control.api.context import ApiContext, image_owner
from prism_control.api.projects.expected_images import ExpectedImages
from prism_control.api.records import NOT_THERE
from prism_control.state.catalogue import SavedRow
from prism_control.state.commands import Command, CreateSandbox
from prism_control.state.machine import Machine
from prism_control.state.model import NodeRow
from prism_control.state.project_handlers import format_amount, over_quota
from prism_control.state.projects import NO_QUOTA, Quota
from prism_control.state.recordings import uncounted

logger = logging.getLogger(__name__)

#: Timeout for the removal of something that exceeds the quota. Its files may be many.
_REMOVE_TIMEOUT_S: Final = 60.0


@dataclass(slots=True)
class Room:
    """The room in a project's quota for something new.

    Attributes:
        bytes_max: Its maximum size; 0: there is no limit.
        added: What was stored: images by their digests, snapshots by their names with the owner.
            The caller adds it.
        rows: Their rows, which the caller adds too. They are committed if the quota has room.
    """

    bytes_max: int = 0
    added: set[str] = field(default_factory=set)
    rows: list[SavedRow] = field(default_factory=list)


@dataclass(slots=True)
class StoredAmounts:
    """What nodes store for a project. Each image and snapshot counts once."""

    #: Size of each image by its digest. Those that all projects share do not count.
    images: dict[str, int] = field(default_factory=dict)
    #: Digest of the image for each of its complete references.
    references: dict[str, str] = field(default_factory=dict)
    #: Size of the data of each snapshot by its name with the owner.
    snapshots: dict[str, int] = field(default_factory=dict)
    #: Size of the removed snapshots whose memory machines still use. Each node counts its own.
    removed_bytes: int = 0

    @property
    def snapshot_bytes(self) -> int:
        """What counts for the size limit of snapshots."""
        return sum(self.snapshots.values()) + self.removed_bytes


class StoredQuota:
    """Checks the quotas for images and snapshots on a control node."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        #: Images and snapshots that are being added by calls to this control node, by project.
        self._new_images: Counter[str] = Counter()
        self._new_snapshots: Counter[str] = Counter()
        self._expected = ExpectedImages()
        #: By project: held while a call checks whether it has exceeded a size limit. Otherwise two
        #: calls could both remove what they have added, although there is room for one.
        self._checking: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        #: Checks that go on although their clients have cancelled the calls.
        self._checks: set[asyncio.Task[None]] = set()

    async def measure(
        self, machine: Machine, project: str, *, images: bool = True, snapshots: bool = True
    ) -> StoredAmounts:
        """Return what the catalogue has of a project, and what else the nodes that answer have."""
        owner, found = image_owner(machine, project), StoredAmounts()

        async def ask(node: NodeRow) -> None:
            channel, options = self._api.channel_to(node), call_options(AGENT_TIMEOUT_S)
            if images:
                list_images = image_pb2_grpc.ImageServiceStub(channel).ListImages
                image_call = list_images(image_pb2.ListImagesRequest(), **options)
                for image in (await call_agent(image_call, node.name)).images:
                    own = [
                        name for each, name in map(split_owner, image.references) if each == owner
                    ]
                    if own:
                        found.images[image.digest] = image.size_bytes
                        found.references |= dict.fromkeys(own, image.digest)
            if snapshots:
                list_snapshots = snapshot_pb2_grpc.SnapshotServiceStub(channel).ListSnapshots
                snapshot_call = list_snapshots(snapshot_pb2.ListSnapshotsRequest(), **options)
                answer = await call_agent(snapshot_call, node.name)
                found.removed_bytes += max(0, answer.removed_bytes.get(owner, 0))
                for each in answer.snapshots:
                    if each.name.rpartition("/")[0] == owner:
                        found.snapshots[each.name] = each.data_bytes

        await ask_nodes(machine, "", ask)
        for row in machine.catalogue.of_owner(owner):
            if row.origin:  # it counts when a node has it; until then, see `check_copy`
                continue
            if row.is_snapshot:
                found.snapshots[row.reference.removeprefix(SNAPSHOT)] = row.size_bytes
            else:
                found.images[row.id] = row.size_bytes
                found.references[str(parse_image(without_owner(row.reference)))] = row.id
        for digest in uncounted(found.references, machine.catalogue.of_owner(owner)):
            found.images.pop(digest, None)
        # The disk quota pays for the copies of saved sandboxes.
        for reference in machine.catalogue.paused_copies:
            found.snapshots.pop(reference.removeprefix(SNAPSHOT), None)
        return found

    @asynccontextmanager
    async def unlimited(self) -> AsyncIterator[Room]:
        """Yield the room for something that no quota limits. Its rows are committed afterwards."""
        room = Room()
        try:
            yield room
        finally:
            recorded = self._start_check(self._api.machine(), "", room.rows)
        await asyncio.shield(recorded)

    @asynccontextmanager
    async def image(self, machine: Machine, project: str, reference: str) -> AsyncIterator[Room]:
        """Let a project store another image during the block, and yield the room for it.

        Args:
            machine: The replicated state.
            project: The project.
            reference: The reference that the image gets; empty: that is not known. If the project
                has an image with it, the new one takes its place.

        Raises:
            QuotaExceededError: The quota has no room, or other calls have used it meanwhile.
        """
        quota = _quota_of(machine, project)
        if not quota.images and not quota.image_bytes:
            async with self.unlimited() as room:
                yield room
            return
        found = await self.measure(machine, project, snapshots=False)
        self._expected.update(machine, project)
        left, replaced = self._find_room(machine, project, reference, found)
        self._new_images[project] += not replaced
        room = Room(left)
        try:
            yield room
        finally:
            self._new_images[project] -= not replaced
            new = room.added - found.images.keys()
            checked = self._start_check(machine, project, room.rows, images=new)
        await asyncio.shield(checked)

    def _find_room(
        self, machine: Machine, project: str, reference: str, found: StoredAmounts
    ) -> tuple[int, str]:
        """Return the size limit for another image, and the digest of the image that it replaces.

        Raises:
            QuotaExceededError: The quota has no room.
        """
        quota = _quota_of(machine, project)
        replaced = found.references.get(str(parse_image(reference)) if reference else "", "")
        count = len(found.images) + self._new_images[project] + self._expected.count(project)
        if quota.images and count >= quota.images and not replaced:
            raise _full(project, count, quota.images, "images")
        used = sum(found.images.values())
        left = quota.image_bytes - used + found.images.get(replaced, 0)
        if quota.image_bytes and left <= 0:
            raise _full(project, used, quota.image_bytes, "images", is_size=True)
        return (left if quota.image_bytes else 0), replaced

    @asynccontextmanager
    async def snapshot(self, machine: Machine, project: str) -> AsyncIterator[Room]:
        """Let a project store another snapshot during the block, as `image` does for images."""
        quota = _quota_of(machine, project)
        if not quota.snapshots and not quota.snapshot_bytes:
            async with self.unlimited() as room:
                yield room
            return
        found = await self.measure(machine, project, images=False)
        count = len(found.snapshots) + self._new_snapshots[project]
        if quota.snapshots and count >= quota.snapshots:
            raise _full(project, count, quota.snapshots, "snapshots")
        used = found.snapshot_bytes
        if quota.snapshot_bytes and used >= quota.snapshot_bytes:
            raise _full(project, used, quota.snapshot_bytes, _snapshots(found), is_size=True)
        self._new_snapshots[project] += 1
        room = Room(quota.snapshot_bytes - used if quota.snapshot_bytes else 0)
        try:
            yield room
        finally:
            self._new_snapshots[project] -= 1
            new = room.added - found.snapshots.keys()
            checked = self._start_check(machine, project, room.rows, snapshots=new)
        await asyncio.shield(checked)

    async def check_copy(
        self,
        machine: Machine,
        project: str,
        key: str,
        size_bytes: int,
        others: Mapping[str, int],
        *,
        is_snapshot: bool,
        replaces: str = "",
    ) -> None:
        """Check that a project has room for an image or a snapshot from another region.

        Args:
            machine: The replicated state.
            project: The project.
            key: The digest of the image, or the name of the snapshot with its owner.
            size_bytes: Its size.
            others: The sizes of the others of its kind that are being copied, by their keys.
            is_snapshot: Whether it is a snapshot.
            replaces: The reference of the image whose place it takes; empty: none.

        Raises:
            QuotaExceededError: The quota has no room.
        """
        quota = _quota_of(machine, project)
        what, count_max, bytes_max = (
            ("snapshots", quota.snapshots, quota.snapshot_bytes)
            if is_snapshot
            else ("images", quota.images, quota.image_bytes)
        )
        if not count_max and not bytes_max:
            return
        found = await self.measure(machine, project, images=not is_snapshot, snapshots=is_snapshot)
        stored = found.snapshots if is_snapshot else found.images
        if key in stored:
            return
        if replaces:
            stored.pop(found.references.get(str(parse_image(replaces)), ""), None)
        sizes = [size for each, size in {**others, **stored}.items() if each != key]
        if count_max and len(sizes) >= count_max:
            raise _full(project, len(sizes), count_max, what)
        used = sum(sizes) + found.removed_bytes
        if bytes_max and used + size_bytes > bytes_max:
            text = (
                f"{format_amount(used)} of {format_amount(bytes_max)} of {what} in use, and "
                f"the copy from another region needs {-(-size_bytes // MIB)} MiB"
            )
            raise over_quota(project, text).error()

    def _start_check(
        self,
        machine: Machine,
        project: str,
        rows: Sequence[SavedRow],
        images: Collection[str] = (),
        snapshots: Collection[str] = (),
    ) -> asyncio.Task[None]:
        """Start to check and record what a call has added. A client that cancels cannot stop it."""

        async def check() -> None:
            await self._check_size(machine, project, rows, images, snapshots)
            await records.record_all(self._api, rows)

        task = asyncio.get_running_loop().create_task(check())
        self._checks.add(task)
        task.add_done_callback(self._finish_check)
        return task

    def _finish_check(self, task: asyncio.Task[None]) -> None:
        self._checks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.info("what a call has stored is not recorded: %s", error)

    async def _check_size(
        self,
        machine: Machine,
        project: str,
        rows: Sequence[SavedRow],
        images: Collection[str],
        snapshots: Collection[str],
    ) -> None:
        """Remove new images (by digest) or snapshots (by name) if they exceed the size limit.

        Raises:
            QuotaExceededError: They exceeded it, and were removed.
        """
        quota = _quota_of(machine, project)
        limit = quota.image_bytes if images else quota.snapshot_bytes
        if not limit or not (images or snapshots):
            return
        async with self._checking.setdefault(project, asyncio.Lock()):
            found = await self.measure(
                machine, project, images=bool(images), snapshots=bool(snapshots)
            )
            # An image that loses its last name to a new one makes room.
            names = {str(parse_image(without_owner(row.reference))) for row in rows if images}
            kept = {*images, *(key for name, key in found.references.items() if name not in names)}
            sizes = {key: size for key, size in found.images.items() if key in kept}
            used = sum(sizes.values()) if images else found.snapshot_bytes
            if used > limit:
                owner = image_owner(machine, project)
                await self._remove(machine, [add_owner(owner, each) for each in images], snapshots)
                what = "images" if images else _snapshots(found)
                raise _full(project, used, limit, what, is_size=True)

    async def _remove(
        self, machine: Machine, images: Iterable[str] = (), snapshots: Iterable[str] = ()
    ) -> None:
        """Remove images and snapshots, which are given with their owners, from all nodes."""

        async def remove(node: NodeRow) -> None:
            channel, options = self._api.channel_to(node), call_options(_REMOVE_TIMEOUT_S)
            calls: list[Awaitable[object]] = [
                image_pb2_grpc.ImageServiceStub(channel).DeleteImage(
                    image_pb2.DeleteImageRequest(image=each), **options
                )
                for each in images
            ]
            calls += (
                snapshot_pb2_grpc.SnapshotServiceStub(channel).DeleteSnapshot(
                    snapshot_pb2.DeleteSnapshotRequest(name=each), **options
                )
                for each in snapshots
            )
            for call in calls:
                failure = await or_failure(node, call_agent(call, node.name))
                if isinstance(failure, image_pb2.NodeFailure) and failure.reason not in NOT_THERE:
                    logger.warning("node %s still has too much: %s", node.name, failure.message)

        await ask_nodes(machine, "", remove)

    async def check_creates(
        self, items: Sequence[tuple[Command, int] | PrismError]
    ) -> Sequence[tuple[Command, int] | PrismError]:
        """Return commands on the leader, with an error in place of each that a quota forbids.

        The quota for images has to have room if no node has the image of a new sandbox.

        Args:
            items: Commands with their sizes, and errors of others.
        """
        machine = self._api.machine()
        refusals: dict[tuple[str, str], PrismError | None] = {}
        measured: dict[str, StoredAmounts] = {}
        found: list[tuple[Command, int] | PrismError] = []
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
            found.append(refusal or item)
        return found

    async def _check_pull(
        self, project: str, image: str, measured: dict[str, StoredAmounts]
    ) -> PrismError | None:
        """Return why a project may not pull an image for a sandbox; None if it may.

        Args:
            project: The project.
            image: The image.
            measured: What the nodes store for projects, as far as this call has asked them.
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
            if self._expected.has(machine, project, image):  # another call was faster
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


def _snapshots(found: StoredAmounts) -> str:
    """Return the word for snapshots in an error. No list shows those that were removed."""
    if not found.removed_bytes:
        return "snapshots"
    return f"snapshots ({format_amount(found.removed_bytes)} of them kept by running machines)"


def _full(project: str, used: int, limit: int, what: str, *, is_size: bool = False) -> PrismError:
    """Return the error if a quota has no room."""
    if is_size:
        text = f"{format_amount(used)} of {format_amount(limit)} of {what} in use"
    else:
        text = f"{used} of {limit} {what} in use"
    return over_quota(project, text).error()
