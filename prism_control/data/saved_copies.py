"""The leader's task that copies each saved sandbox, as a snapshot.

The snapshot is then replicated to a second node or the object store, like any other snapshot.
"""

import asyncio
import logging
import time
from typing import Final

from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import PrismError
from prism_contract.image_names import paused_copy_name
from prism_contract.limits import MIB
from prism_control.calls.agent_answers import WrongAnswerError
from prism_control.calls.context import ApiContext, commit
from prism_control.data import records
from prism_control.data.snapshots.saving import save_disk
from prism_control.scheduler.saved_copies import needing_copy
from prism_control.state.model import SandboxRow
from prism_control.state.saved_copies import PutCopy

logger = logging.getLogger(__name__)

#: Time between two searches for saved sandboxes that need a copy.
_INTERVAL_S: Final = 1.0
#: Maximum concurrent copies, at most one on each node. They share the disks with sandboxes.
_COPIES_MAX: Final = 8
#: A copy gets this time, plus one second for each MiB of the sandbox's disk and memory.
_COPY_TIMEOUT_S: Final = 600.0
#: Delay before the copy of the same sandbox is tried again.
_RETRY_S: Final = 30.0


class SavedCopies:
    """Creates the copies of saved sandboxes. Each new leader creates a new instance."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        #: By the id of a sandbox: the monotonic time until which it gets no copy.
        self._retry_s: dict[str, float] = {}

    async def run(self) -> None:
        """Work until cancelled."""
        #: By node id.
        copying: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                await asyncio.sleep(_INTERVAL_S)
                now_s = time.monotonic()
                self._retry_s = {key: at for key, at in self._retry_s.items() if at > now_s}
                copying = {key: task for key, task in copying.items() if not task.done()}
                for row in needing_copy(self._api.machine(), self._api.clock.now_ms()):
                    is_free = row.node_id not in copying and len(copying) < _COPIES_MAX
                    if is_free and row.id not in self._retry_s:
                        copying[row.node_id] = group.create_task(self._try_copy(row))

    async def _try_copy(self, row: SandboxRow) -> None:
        try:
            await self._copy(row)
        except PrismError as error:
            latest = self._api.machine().sandbox_by_id(row.id)
            if latest is not None and latest.revision == row.revision:
                # The sandbox is unchanged, so the copy did not fail because of a resume.
                self._retry_s[row.id] = time.monotonic() + _RETRY_S
                logger.warning("saved sandbox %s could not be copied: %s", row.id, error)

    async def _copy(self, row: SandboxRow) -> None:
        """Take a snapshot of a saved sandbox. Only the pin of the sandbox keeps the snapshot."""
        api = self._api
        node = self._api.machine().find_node(row.node_id)
        request = snapshot_pb2.CreateSnapshotRequest(
            name=paused_copy_name(row.name), kind=snapshot_pb2.SNAPSHOT_KIND_PAUSED
        )
        timeout_s = _COPY_TIMEOUT_S + (row.spec.disk_bytes + row.spec.memory_bytes) / MIB
        async with records.leased(api, row.id) as lease:
            snapshot, save = await save_disk(api, lease, row, request, timeout_s)
            if snapshot.memory_format != row.memory_format:
                raise WrongAnswerError(f"node {node.name} has saved a different snapshot")
            copy = PutCopy(row.id, row.epoch, save)
            await commit(api, copy, records.size_of(save))
        api.memory.new_rows.add(save.rows[0].reference)
