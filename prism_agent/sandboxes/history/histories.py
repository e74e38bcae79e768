"""The histories of all sandboxes on this node, and the schedule for committing them.

Invariant: a stop or a deletion of a sandbox ends only when the catalogue has its last step, or has
refused it. So a node that seems empty never has the only record of a history.
"""

import asyncio
import itertools
import time
from collections.abc import Callable, Mapping
from typing import Final

from prism_agent.data.images.source import ImageSource
from prism_agent.data.snapshots.layers import SnapshotLayers
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.recorder import Recorder
from prism_agent.sandboxes.state import AgentState
from prism_agent.secret_store import SecretStore
from prism_contract.limits import DUE_HISTORIES_MAX
from prism_daemon_base.notifier import KeyedNotifier

#: New steps of all sandboxes are committed to the catalogue together, at this interval.
_COMMIT_INTERVAL_S: Final = 2.0
#: The interval for a sandbox that is not restored after the loss of its node.
_SLOW_COMMIT_INTERVAL_S: Final = 10.0


class Histories:
    """Has a recorder for each sandbox with a history.

    Args:
        state: The sandboxes on this node.
        layers: Stores the files of steps.
        images: The images of this node.
        secrets: The values that no step may contain.
    """

    def __init__(
        self, state: AgentState, layers: SnapshotLayers, images: ImageSource, secrets: SecretStore
    ) -> None:
        self.state, self.layers, self.images, self.secrets = state, layers, images, secrets
        self.quota_left: dict[str, int] = {}
        #: Called to send a heartbeat with the due histories now.
        self.on_due: Callable[[], None] = lambda: None
        #: The remaining quotas as the leader last sent them.
        self._reported_quota_left: dict[str, int] = {}
        #: The recorders. This dictionary and the following ones are keyed by sandbox ID.
        self._recorders: dict[str, Recorder] = {}
        #: The histories with uncommitted steps, and the monotonic time at which each is due.
        self._unsaved: dict[str, float] = {}
        #: Ordered sets: the histories that were due at the last tick, and those for which a caller
        #: waits.
        self._due: dict[str, None] = {}
        self._urgent: dict[str, None] = {}
        self._confirmed = KeyedNotifier()
        self._has_unsaved = asyncio.Event()
        self._has_leader = True
        self._group: asyncio.TaskGroup | None = None
        #: Recorders that got work before `run` began.
        self._pending_recorders: list[Recorder] = []

    def add(self, handle: SandboxHandle) -> None:
        """Record the steps of a sandbox from now on, if its spec says so."""
        if handle.spec.HasField("history"):
            recorder = self._recorders[handle.record.sandbox_id] = Recorder(self, handle)
            if recorder.serial:
                self.mark_unsaved(recorder)

    def remove(self, sandbox_id: str) -> None:
        """Forget a sandbox that is deleted."""
        if self._recorders.pop(sandbox_id, None) is not None:
            self._forget_steps(sandbox_id)

    def find(self, sandbox_id: str) -> Recorder | None:
        """Return the recorder of a sandbox; None if it has no history."""
        return self._recorders.get(sandbox_id)

    def blobs_in_use(self) -> dict[str, tuple[str, ...]]:
        """Return the blobs of each history, under keys that differ from disk keys. Thread-safe."""
        return {f"{key}/history": each.blobs for key, each in self._recorders.copy().items()}

    async def run(self) -> None:
        """Run the recorders' tasks, and find the histories that are due, until cancelled."""
        async with asyncio.TaskGroup() as self._group:
            while self._pending_recorders:
                self.wake(self._pending_recorders.pop())
            while await self._has_unsaved.wait():
                await asyncio.sleep(_COMMIT_INTERVAL_S)
                now_s = time.monotonic()
                due = {key: None for key, at_s in self._unsaved.items() if at_s <= now_s}
                if due.keys() - self._due.keys():
                    self.on_due()
                self._due = due
                if not self._unsaved:
                    self._has_unsaved.clear()

    # ── for recorders ──

    def wake(self, recorder: Recorder) -> None:
        """Start a task that runs `Recorder.work`."""
        if self._group is None:
            self._pending_recorders.append(recorder)
        else:
            self._group.create_task(recorder.work())

    def mark_unsaved(self, recorder: Recorder) -> None:
        """Schedule a commit of a recorder's new steps to the catalogue."""
        is_soon = recorder.restores_on_node_loss or not recorder.saved_serial
        at_s = time.monotonic() + (0 if is_soon else _SLOW_COMMIT_INTERVAL_S - _COMMIT_INTERVAL_S)
        self._unsaved.setdefault(recorder.handle.record.sandbox_id, at_s)
        self._has_unsaved.set()

    # ── for the leader ──

    def due(self) -> tuple[list[str], list[str]]:
        """Return the urgent histories and the other due ones, for a heartbeat."""
        urgent, others = (
            itertools.islice(it, DUE_HISTORIES_MAX) for it in (self._urgent, self._due)
        )
        return [*urgent], [*others]

    def set_quota_left(self, projects: set[str], quota_left: Mapping[str, int]) -> None:
        """Update the remaining quota of projects.

        A project that is not in the mapping has no limit.
        """
        for project in projects - quota_left.keys():
            self.quota_left.pop(project, None)
            self._reported_quota_left.pop(project, None)
        for project, room_bytes in quota_left.items():
            # If the leader repeats a value, keep the local value, because this node may have used
            # some of the quota in the meantime.
            if self._reported_quota_left.get(project) != room_bytes:
                self.quota_left[project] = self._reported_quota_left[project] = room_bytes

    def confirm(self, refusals: Mapping[str, str]) -> None:
        """Apply `ConfirmHistoriesRequest.refusals`. An empty text means an accepted history."""
        for key, refusal in refusals.items():
            if (recorder := self._recorders.get(key)) is not None:
                # A refusal also covers the steps that were not offered yet.
                serial = recorder.serial if refusal else recorder.offered_serial
                recorder.saved_serial, recorder.refusal = serial, refusal
                self._forget_steps(key)
                if serial < recorder.serial:
                    self.mark_unsaved(recorder)
        if self._urgent:
            self.on_due()

    def offer_again(self) -> None:
        """Commit all histories again, because the control plane has lost writes."""
        for recorder in self._recorders.values():
            if recorder.serial:
                recorder.serial += 1
                self.mark_unsaved(recorder)

    def _forget_steps(self, sandbox_id: str) -> None:
        for table in (self._unsaved, self._due, self._urgent):
            table.pop(sandbox_id, None)
        self._confirmed.notify(sandbox_id)

    async def flush(self, recorder: Recorder) -> None:
        """Wait until the catalogue has the steps that have ended, or has refused them."""
        key = recorder.handle.record.sandbox_id
        await recorder.wait_until_stored()
        serial = recorder.serial
        while recorder.saved_serial < serial and self._has_leader and self.find(key) is recorder:
            self._urgent[key] = None
            self.on_due()
            await self._confirmed.wait(key)

    def give_up(self) -> None:
        """Stop waiting for the leader in `flush`, because the agent stops."""
        self._has_leader = False
        for key in self._recorders:
            self._confirmed.notify(key)
