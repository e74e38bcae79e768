"""Checks the quotas for the images and snapshots of projects.

A check reads the counters of `state.amounts` on the leader, and calls no node. A node also refuses
data that is larger than the remaining quota.

Saves reserve nothing: `StoredQuota.admit` checks and commits them one at a time for each project.
A pull has no commit: if it exceeds the size limit, its image is removed afterwards.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TypeVar
from weakref import WeakValueDictionary

from prism_contract.errors import PrismError, QuotaExceededError
from prism_contract.image_names import (
    SHARED,
    SNAPSHOT,
    add_owner,
    project_of_owner,
    short_name,
    split_owner,
)
from prism_contract.names import HOST_IMAGE
from prism_control.calls.agent_calls import ask_nodes
from prism_control.calls.context import ApiContext, commit, image_owner
from prism_control.data import records
from prism_control.data.expected_images import ExpectedImages, is_stored
from prism_control.state.amounts import Amounts
from prism_control.state.commands import Command, CreateSandbox
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import FinishSave, SavedRow
from prism_control.state.project_handlers import format_amount, over_quota
from prism_control.state.projects import NO_QUOTA, Quota
from prism_control.state.results import Result

logger = logging.getLogger(__name__)

_Value = TypeVar("_Value")


@dataclass(slots=True)
class RemainingQuota:
    """The remaining quota of a project for a pull.

    Attributes:
        bytes_max: The maximum size of the image; 0 if there is no limit.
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
        self._expected = ExpectedImages()
        #: By project: a lock that is held while a call checks the limits again, and commits.
        self._project_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        #: By project: the objects that the holder of the lock is committing.
        self._admitted: dict[str, Sequence[SavedRow]] = {}
        #: Work that continues although its client has cancelled the call.
        self._tasks: set[asyncio.Task[object]] = set()

    async def room_for_image(self, project: str, reference: str) -> int:
        """Return the maximum size of one more image; 0 if there is no limit.

        Args:
            project: The project.
            reference: The reference that the image gets; empty if it is not known. If the
                project has an image with this reference, the new image replaces it.

        Raises:
            QuotaExceededError: The quota has no room.
        """
        api = self._api
        if not _limits_images(_quota_of(api.machine(), project)):
            return 0
        name = short_name(add_owner(image_owner(api.machine(), project), reference))
        return await self._check_soon(
            lambda: self._find_room(
                project, name, self._expected.of_project(api.machine(), project)
            )
        )

    async def room_for_snapshot(self, project: str) -> int:
        """Like `room_for_image`, for a snapshot."""
        if not _limits_snapshots(_quota_of(self._api.machine(), project)):
            return 0
        await self._check_soon(lambda: self._check_snapshot_bytes(project, more_bytes=1))
        quota = _quota_of(self._api.machine(), project)
        stored = stored_amounts(self._api, project)
        if 0 < quota.snapshots <= stored.snapshots:
            raise _quota_error(project, stored.snapshots, quota.snapshots, "snapshots")
        return quota.snapshot_bytes - stored.snapshot_bytes if quota.snapshot_bytes else 0

    async def record(self, save: FinishSave) -> None:
        """Commit and announce new objects, if the quota of their project has room."""
        await self.admit(save, save, records.size_of(save))
        await records.announce(self._api, save.rows)

    async def admit(self, save: FinishSave, command: Command, size: int) -> Result:
        """Commit a command that contains `save`, if the new objects fit into the quota.

        Raises:
            PrismError: They do not fit, or the command was refused or not committed.
        """
        first = save.rows[0]
        project = project_of_owner(first.owner)
        quota = NO_QUOTA if first.owner == SHARED else _quota_of(self._api.machine(), project)
        # The image of a snapshot is new only if it comes from another region.
        new = [*save.rows, *([save.base] if save.base and first.origin else [])]
        images = not new[-1].is_snapshot and _limits_images(quota)
        snapshots = first.is_snapshot and _limits_snapshots(quota)
        if not (images or snapshots):
            return await commit(self._api, command, size)
        if snapshots:  # the node may find that it shares more data than its row shows
            await self._check_soon(lambda: self._check_snapshot_bytes(project, new))

        async def check_and_commit() -> Result:
            async with self._project_locks.setdefault(project, asyncio.Lock()):
                if snapshots:
                    self._check_new_snapshots(project, new)
                if images:
                    self._check_new_images(project, new)
                self._admitted[project] = new
                try:
                    return await commit(self._api, command, size)
                finally:
                    del self._admitted[project]

        return await asyncio.shield(self._detach(check_and_commit()))

    @asynccontextmanager
    async def pulling(self, project: str, name: str) -> AsyncIterator[RemainingQuota]:
        """Count a short name with its owner as an image, while the block pulls it.

        Raises:
            QuotaExceededError: The quota has no room, or other calls have used it meanwhile.
        """
        room = RemainingQuota(await self.room_for_image(project, split_owner(name)[1]))
        if not _limits_images(_quota_of(self._api.machine(), project)):
            yield room
            return
        before_bytes = stored_amounts(self._api, project).image_bytes
        expecting = ExitStack()
        expecting.enter_context(self._expected.pulling(project, name))
        try:
            yield room
        finally:
            check = self._detach(self._check_pulled(project, room.pulled, before_bytes))
            check.add_done_callback(lambda _: expecting.close())
        await asyncio.shield(check)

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
        results = list(items)
        expected: dict[str, set[str]] = {}
        for position, item in enumerate(items):
            if isinstance(item, tuple) and isinstance(create := item[0], CreateSandbox):
                try:
                    self._check_create(machine, create, expected)
                except QuotaExceededError as error:
                    # A repeated request gets the answer to the first one.
                    if not machine.is_answered(create.request_id, create.project):
                        results[position] = error
        return results

    def _check_create(
        self, machine: Machine, create: CreateSandbox, expected: dict[str, set[str]]
    ) -> None:
        """Check one create. `expected` caches the expected images of projects for a batch."""
        project = create.project
        image = create.spec.image
        if create.spec.history_ms:
            note = ", so a history could keep no files"
            self._check_snapshot_bytes(project, more_bytes=1, note=note)
        if (
            image in ("", HOST_IMAGE)
            or image.startswith(SNAPSHOT)
            or not _limits_images(_quota_of(machine, project))
            or is_stored(machine, image := short_name(image))
        ):
            return
        if not self._expected.has(machine, project, image):
            if project not in expected:
                expected[project] = self._expected.of_project(machine, project)
            self._find_room(project, image, expected[project])
            expected[project].add(image)
        self._expected.record_create(project, image, create.sandbox_id)

    def _find_room(self, project: str, name: str, expected: set[str]) -> int:
        """Do `room_for_image` for a short name with its owner, without waiting."""
        machine = self._api.machine()
        quota = _quota_of(machine, project)
        stored = stored_amounts(self._api, project, self._admitted.get(project, ()))
        replaced_bytes = machine.catalogue.amounts.size_of_image(name)
        others = len(expected) - 1 if name in expected else len(expected)
        count = stored.images + others
        if 0 < quota.images <= count and replaced_bytes is None:
            raise _quota_error(project, count, quota.images, "images")
        used = stored.image_bytes
        bytes_left = quota.image_bytes - used + (replaced_bytes or 0)
        if quota.image_bytes and bytes_left <= 0:
            raise _quota_error(project, used, quota.image_bytes, "images", is_size=True)
        return bytes_left if quota.image_bytes else 0

    def _check_new_images(self, project: str, new: Sequence[SavedRow]) -> None:
        machine = self._api.machine()
        quota = _quota_of(machine, project)
        stored = stored_amounts(self._api, project, new)
        expected = self._expected.of_project(machine, project) - {row.name for row in new}
        count = stored.images + len(expected)
        # A project whose limit was lowered may still replace its images.
        if 0 < quota.images < count and stored.images > stored_amounts(self._api, project).images:
            raise _quota_error(project, count - 1, quota.images, "images")
        if 0 < quota.image_bytes < stored.image_bytes:
            raise _quota_error(
                project, stored.image_bytes, quota.image_bytes, "images", is_size=True
            )

    def _check_new_snapshots(self, project: str, new: Sequence[SavedRow]) -> None:
        count = stored_amounts(self._api, project, new).snapshots
        if 0 < (limit := _quota_of(self._api.machine(), project).snapshots) < count:
            raise _quota_error(project, count - 1, limit, "snapshots")
        self._check_snapshot_bytes(project, new)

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

    async def _check_pulled(
        self, project: str, pulled: Mapping[str, int], before_bytes: int
    ) -> None:
        """Wait until pulled images count. Remove them from all nodes if they exceed the size limit.

        Args:
            project: The project.
            pulled: As in `RemainingQuota`.
            before_bytes: The size of the project's images before the pull.

        Raises:
            QuotaExceededError: They exceeded it, and were removed.
        """
        if not pulled:
            return
        api = self._api
        machine = self._api.machine()
        limit = _quota_of(machine, project).image_bytes
        owner = image_owner(machine, project)

        def are_counted(machine: Machine) -> list[bool]:
            return [machine.catalogue.amounts.has_image(owner, each) for each in pulled]

        async def remove(node: NodeRow) -> None:
            for digest in pulled:
                await records.drop_copy(api, node, add_owner(owner, digest))

        await records.wait_for_report(api, lambda it: all(are_counted(it)))
        async with self._project_locks.setdefault(project, asyncio.Lock()):
            used = stored_amounts(api, project, pulled=pulled).image_bytes
            if limit and used > max(limit, before_bytes):
                for each in (await ask_nodes(machine, "", remove))[1]:
                    logger.warning("node %s still has too much: %s", each.node_name, each.message)
                await records.wait_for_report(api, lambda it: not any(are_counted(it)))
                raise _quota_error(project, used, limit, "images", is_size=True)

    async def _check_soon(self, check: Callable[[], _Value]) -> _Value:
        """Return the result of a check. If it fails, first wait for the next reports of the nodes.

        Nodes report the space that a removal has freed a moment later.
        """

        def passes(_machine: Machine) -> bool:
            with suppress(QuotaExceededError):
                check()
                return True
            return False

        await records.wait_for_report(self._api, passes)
        return check()

    def _detach(self, work: Coroutine[object, None, _Value]) -> asyncio.Task[_Value]:
        """Start work in its own task, so that a client cannot stop it halfway by cancelling."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finish_task)
        return task

    def _finish_task(self, task: asyncio.Task[object]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.info("a new image or snapshot was refused: %s", error)


def _limits_images(quota: Quota) -> bool:
    return bool(quota.images or quota.image_bytes)


def _limits_snapshots(quota: Quota) -> bool:
    return bool(quota.snapshots or quota.snapshot_bytes)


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
