"""Checks the quotas for the images and snapshots of projects.

A check reads the counters of `state.amounts` on the leader, and calls no node. A node also refuses
data that is larger than the remaining quota.

Concurrent calls could exceed the quota together. So each call is checked again before its commit,
under a lock. A pull has no commit: if it exceeds the quota, its image is removed afterwards.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from prism_contract.errors import PrismError, QuotaExceededError
from prism_contract.image_names import (
    SHARED,
    SNAPSHOT,
    add_owner,
    project_of_owner,
    split_owner,
)
from prism_contract.names import HOST_IMAGE
from prism_control.calls.agent_calls import (
    ask_nodes,
)
from prism_control.calls.context import ApiContext, commit, image_owner
from prism_control.data import records
from prism_control.data.expected_images import ExpectedImages
from prism_control.state.amounts import Amounts
from prism_control.state.commands import Command, CreateSandbox
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import FinishSave, SavedRow
from prism_control.state.project_handlers import format_amount, over_quota
from prism_control.state.projects import NO_QUOTA, Quota

logger = logging.getLogger(__name__)


@dataclass(slots=True)
class RemainingQuota:
    """The remaining quota of a project for a new image or snapshot.

    Attributes:
        bytes_max: The maximum size of the new image or snapshot; 0 if there is no limit.
        pulled: The sizes of the images that nodes have pulled, by their digests.
    """

    bytes_max: int = 0
    pulled: dict[str, int] = field(default_factory=dict)


def stored_amounts(
    api: ApiContext,
    project: str,
    new: Sequence[SavedRow] = (),
    pulled: Mapping[str, int] | None = None,
) -> Amounts:
    """Return what a project stores; see `AmountCounters.of_owner`. Works only on the leader."""
    owner = image_owner(machine := api.machine(), project)
    return machine.catalogue.amounts.of_owner(
        owner, new, pulled, api.memory.log_bytes.get(owner, 0)
    )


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

    async def _check_soon(self, check: Callable[[], object]) -> None:
        """Raise the error of a check, unless the next reports of the nodes make room.

        Nodes report the space that a removal has freed a moment later.
        """

        def passes(_machine: Machine) -> bool:
            with suppress(QuotaExceededError):
                check()
                return True
            return False

        await records.wait_for_report(self._api, passes)
        check()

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
        self._expected.update(machine, project)
        await self._check_soon(lambda: self._find_room(project, reference))
        bytes_left, replaced = self._find_room(project, reference)
        before_bytes = stored_amounts(self._api, project).image_bytes
        self._new_images[project] += not replaced
        room = RemainingQuota(bytes_left)
        try:
            yield room
        finally:
            self._new_images[project] -= not (replaced or room.pulled)
            # A client that cancels its call cannot stop the check.
            check = self._check_pulled(project, room.pulled, before_bytes, not replaced)
            check_task = asyncio.get_running_loop().create_task(check)
            self._checks.add(check_task)
            check_task.add_done_callback(self._finish_check)
        await asyncio.shield(check_task)

    def _find_room(self, project: str, reference: str) -> tuple[int, bool]:
        """Return the size limit for another image, and whether it replaces an image.

        Raises:
            QuotaExceededError: The quota has no room.
        """
        machine, stored = self._api.machine(), stored_amounts(self._api, project)
        quota, name = (
            _quota_of(machine, project),
            add_owner(image_owner(machine, project), reference),
        )
        replaced_bytes = machine.catalogue.amounts.size_of_image(name)
        replaced = replaced_bytes is not None
        count = stored.images + self._new_images[project] + self._expected.count(project)
        if quota.images and count >= quota.images and not replaced:
            raise _quota_error(project, count, quota.images, "images")
        used = stored.image_bytes
        bytes_left = quota.image_bytes - used + (replaced_bytes or 0)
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
        await self._check_soon(lambda: self._check_snapshot_bytes(project, more_bytes=1))
        stored = stored_amounts(self._api, project)
        count = stored.snapshots + self._new_snapshots[project]
        if quota.snapshots and count >= quota.snapshots:
            raise _quota_error(project, count, quota.snapshots, "snapshots")
        used = stored.snapshot_bytes
        self._new_snapshots[project] += 1
        room = RemainingQuota(quota.snapshot_bytes - used if quota.snapshot_bytes else 0)
        try:
            yield room
        finally:
            self._new_snapshots[project] -= 1

    def _check_snapshot_bytes(
        self, project: str, new: Sequence[SavedRow] = (), more_bytes: int = 0, note: str = ""
    ) -> None:
        """Raise a QuotaExceededError if new snapshots or more bytes exceed the size limit."""
        if limit := _quota_of(self._api.machine(), project).snapshot_bytes:
            stored = stored_amounts(self._api, project, new)
            if stored.snapshot_bytes + more_bytes > limit:
                what = _describe_snapshots(stored)
                raise _quota_error(
                    project, stored.snapshot_bytes, limit, what, is_size=True, note=note
                )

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
        if snapshots:  # the node may find that it shares more data than its row shows
            await self._check_soon(lambda: self._check_snapshot_bytes(project, new))
        async with self._project_locks.setdefault(project, asyncio.Lock()):
            stored = stored_amounts(self._api, project, new)
            if snapshots and 0 < quota.snapshots < stored.snapshots:
                raise _quota_error(project, stored.snapshots - 1, quota.snapshots, "snapshots")
            if snapshots:
                self._check_snapshot_bytes(project, new)
            # The method `image` has checked the count for the first image, unless that image is
            # from another region.
            must_check_count = len(save.rows) > 1 or (first.origin and not first.is_snapshot)
            if images and must_check_count and 0 < quota.images < stored.images:
                raise _quota_error(project, stored.images - 1, quota.images, "images")
            if images and 0 < quota.image_bytes < stored.image_bytes:
                raise _quota_error(
                    project, stored.image_bytes, quota.image_bytes, "images", is_size=True
                )
            yield

    def _finish_check(self, task: asyncio.Task[None]) -> None:
        self._checks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.info("the quota check of a pulled image has failed: %s", error)

    async def _check_pulled(
        self, project: str, pulled: Mapping[str, int], before_bytes: int, is_reserved: bool
    ) -> None:
        """Wait until pulled images count. Remove them from all nodes if they exceed the size limit.

        Args:
            project: The project.
            pulled: As in `RemainingQuota`.
            before_bytes: The size of the project's images before the pull.
            is_reserved: Whether the pull counts in `_new_images` until it is reported.

        Raises:
            QuotaExceededError: They exceeded it, and were removed.
        """
        if not pulled:
            return
        api, machine = self._api, self._api.machine()
        limit, owner = _quota_of(machine, project).image_bytes, image_owner(machine, project)

        def are_counted(machine: Machine) -> list[bool]:
            return [machine.catalogue.amounts.has_image(owner, each) for each in pulled]

        async def remove(node: NodeRow) -> None:
            for digest in pulled:
                await records.drop_copy(api, node, add_owner(owner, digest))

        await records.wait_for_report(api, lambda it: all(are_counted(it)))
        self._new_images[project] -= is_reserved
        async with self._project_locks.setdefault(project, asyncio.Lock()):
            used = stored_amounts(api, project, pulled=pulled).image_bytes
            if limit and used > max(limit, before_bytes):
                for each in (await ask_nodes(machine, "", remove))[1]:
                    logger.warning("node %s still has too much: %s", each.node_name, each.message)
                await records.wait_for_report(api, lambda it: not any(are_counted(it)))
                raise _quota_error(project, used, limit, "images", is_size=True)

    def check_creates(
        self, items: Sequence[tuple[Command, int] | PrismError]
    ) -> Sequence[tuple[Command, int] | PrismError]:
        """Return the commands, with an error in place of each create that exceeds a quota.

        This runs on the leader. If no node has the image of a new sandbox, the image quota must
        have room for it. A history needs room in the quota of snapshots.

        Args:
            items: Commands with their sizes, and the errors of invalid requests.
        """
        machine = self._api.machine()
        refusals: dict[tuple[str, str], PrismError | None] = {}
        updated: set[str] = set()
        results: list[tuple[Command, int] | PrismError] = []
        for item in items:
            refusal = None
            if isinstance(item, tuple) and isinstance(create := item[0], CreateSandbox):
                key = create.project, create.spec.image
                refusal = self._check_history(create)
                if refusal is None and key not in refusals:
                    refusals[key] = self._check_pull(*key, updated)
                refusal = refusal or refusals[key]
                if refusal is None:
                    self._expected.record_create(*key, create.sandbox_id)
                # A repeated request gets the answer to the first one.
                if refusal and machine.is_answered(create.request_id, create.project):
                    refusal = None
            results.append(refusal or item)
        return results

    def _check_history(self, create: CreateSandbox) -> PrismError | None:
        """Return why the steps of a new sandbox could have no files; None if they can."""
        try:
            if create.spec.history_ms:
                note = ", so a history could keep no files"
                self._check_snapshot_bytes(create.project, more_bytes=1, note=note)
        except QuotaExceededError as error:
            return error
        return None

    def _check_pull(self, project: str, image: str, updated: set[str]) -> PrismError | None:
        """Return why a project may not pull an image for a sandbox; None if it may.

        Args:
            project: The project.
            image: The image.
            updated: The projects whose expected images this call has updated.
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
        if project not in updated:
            updated.add(project)
            self._expected.update(machine, project)
        try:
            self._find_room(project, split_owner(image)[1])
        except PrismError as error:
            return error
        self._expected.add(project, image)
        return None


def _quota_of(machine: Machine, project: str) -> Quota:
    row = machine.project(project)
    return NO_QUOTA if row is None else row.quota


def _describe_snapshots(stored: Amounts) -> str:
    """Return the word "snapshots" for an error, with the sizes that no list of snapshots shows."""
    if stored.history_bytes:
        return f"snapshots ({format_amount(stored.history_bytes)} of them in histories)"
    if not stored.removed_bytes:
        return "snapshots"
    return (
        f"snapshots ({format_amount(stored.removed_bytes)} of them removed, but kept by sandboxes)"
    )


def _quota_error(
    project: str, used: int, limit: int, what: str, *, is_size: bool = False, note: str = ""
) -> PrismError:
    """Return the error if a quota has no room."""
    if is_size:
        text = f"{format_amount(used)} of {format_amount(limit)} of {what} in use"
    else:
        text = f"{used} of {limit} {what} in use"
    return over_quota(project, text + note).error()
