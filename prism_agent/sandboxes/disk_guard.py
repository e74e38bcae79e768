"""Keeps sandboxes from filling the node's disk, or its queue, so that others can still write."""

import asyncio
import contextlib
import logging
import os
import re
import stat
from collections import defaultdict
from pathlib import Path
from typing import Final

import psutil

from prism_agent.data.disks.disk import DISK
from prism_agent.data.disks.volumes import measure_volume
from prism_agent.linux import loop_device
from prism_agent.metrics import AgentMetrics
from prism_agent.runtime.guest import Footprint
from prism_agent.sandboxes.disk_pressure import (
    DiskHistory,
    SandboxDiskUsage,
    VolumeUse,
    reserve_bytes,
    stop_reason,
)
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.monitor import kill_immediately
from prism_agent.sandboxes.state import AgentState
from prism_contract.limits import MIB
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: The interval is short, because programs can write up to 2 GiB a second to the page cache.
_CHECK_INTERVAL_S: Final = 0.25
#: The fraction of the memory that the kernel lets programs fill with dirty pages.
_UNWRITTEN_SHARE: Final = 0.2
#: A slow disk writes this much in a second. With less dirty data, no sandbox needs to be checked.
_NODE_DIRTY_BYTES_MAX: Final = 256 * MIB
#: A sandbox with more unwritten data than this gets a short queue, until its next start.
_SANDBOX_DIRTY_BYTES_MAX: Final = 32 * MIB
#: The kernel begins to write seconds after a program, so this is often enough.
_QUEUE_INTERVAL_S: Final = 1.0


class DiskGuard:
    """Stops the sandboxes that fill the node's disk, one at a time.

    Args:
        state: The sandboxes on this node.
        metrics: The agent's metrics.
    """

    def __init__(self, state: AgentState, metrics: AgentMetrics) -> None:
        self._state = state
        self._metrics = metrics
        self._data = state.journal.path.parent
        self._history = DiskHistory()
        #: The space of each sandbox's files, from the last measurement.
        self._used_bytes: dict[str, int] = {}

    async def run(self) -> None:
        """Watch the disk until cancelled."""
        unwritten_max = _UNWRITTEN_SHARE * psutil.virtual_memory().total
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_queues())
            while True:
                await asyncio.sleep(_CHECK_INTERVAL_S)
                disk = psutil.disk_usage(str(self._data))
                if disk.free > reserve_bytes(disk.total) + unwritten_max:
                    self._history = DiskHistory()
                    continue
                measured = await run_in_thread(self._measure, self._state.footprints())
                if victim := self._history.record_and_choose_victim(
                    disk.total, disk.free, *measured
                ):
                    reason = stop_reason(victim[0], measured[0], disk.total)
                    # Stop the sandbox in a separate task, because its programs end only when all
                    # their dirty data is on the disk.
                    group.create_task(self._stop(*victim, reason))

    async def _watch_queues(self) -> None:
        while True:
            await asyncio.sleep(_QUEUE_INTERVAL_S)
            if _node_dirty_bytes() > _NODE_DIRTY_BYTES_MAX:
                await run_in_thread(self._shorten_queues, self._state.footprints())

    def _shorten_queues(self, guests: list[tuple[SandboxHandle, Footprint]]) -> None:
        for handle, footprint in guests:
            disk = self._state.journal.directory(handle.record.sandbox_id) / DISK
            with contextlib.suppress(OSError):  # it is ending
                if footprint.dirty_bytes() > _SANDBOX_DIRTY_BYTES_MAX:
                    loop_device.shorten_queue(disk)

    async def _stop(self, victim: SandboxDiskUsage, grown_bytes: int, reason: str) -> None:
        handle = self._state.handles.get(victim.sandbox_id)
        if handle is None or handle.end_reason or not self._state.runs_programs(victim.sandbox_id):
            return
        grown_mib = grown_bytes // MIB
        logger.warning(
            "stopping a sandbox, because the disk of the node is nearly full",
            extra={"sandbox": victim.sandbox_id, "grown_mib": grown_mib},
        )
        self._metrics.disk_pressure_stops.inc()
        message = (
            f"the disk of its node ran full, and it wrote {grown_mib} MiB within seconds: "
            "delete files or sandboxes that you do not need"
        )
        await kill_immediately(handle, reason, message)

    def _measure(
        self, guests: list[tuple[SandboxHandle, Footprint]]
    ) -> tuple[list[SandboxDiskUsage], list[VolumeUse]]:
        """Measure what sandboxes have on the disk of the node. Blocking."""
        disks = {each.record.sandbox_id: self._measure_disk(each, its) for each, its in guests}
        self._used_bytes = {key: sizes[0] for key, sizes in disks.items() if sizes}
        handles = [each for each, _ in guests if disks[each.record.sandbox_id]]
        volumes = self._measure_volumes(handles)
        volumes_of: defaultdict[str, list[VolumeUse]] = defaultdict(list)
        for volume in volumes:
            for sandbox_id in volume.writers:
                volumes_of[sandbox_id].append(volume)
        users = [
            self._describe(each, footprint, *disk, volumes_of[each.record.sandbox_id])
            for each, footprint in guests
            if (disk := disks[each.record.sandbox_id])
        ]
        return users, volumes

    def _measure_disk(self, handle: SandboxHandle, footprint: Footprint) -> tuple[int, int] | None:
        """Return the bytes used by a sandbox's files and by its disk file; None without a disk."""
        sandbox_id = handle.record.sandbox_id
        try:
            file = os.stat(f"{self._state.journal.directory(sandbox_id)}/{DISK}")
        except OSError:  # it was deleted
            return None
        if handle.running is None or not stat.S_ISREG(file.st_mode):
            return None  # an agent without root has no disks for sandboxes
        try:
            used_bytes = footprint.files_bytes()
        except OSError:  # it is ending, and the kernel still writes its data
            used_bytes = self._used_bytes.get(sandbox_id, 0)
        return used_bytes, file.st_blocks * 512

    def _measure_volumes(self, handles: list[SandboxHandle]) -> list[VolumeUse]:
        writers: defaultdict[str, set[str]] = defaultdict(set)
        for handle in handles:
            for mount in handle.spec.volumes:
                # Network volumes, which have an epoch, are on another disk.
                if not mount.read_only and not mount.epoch:
                    writers[mount.volume_id].add(handle.record.sandbox_id)
        volumes = []
        for volume_id, sandbox_ids in writers.items():
            with contextlib.suppress(OSError):  # it was removed
                stored, unwritten = measure_volume(self._data, volume_id)
                volumes.append(VolumeUse(volume_id, (*sandbox_ids,), stored + unwritten, unwritten))
        return volumes

    def _describe(
        self,
        handle: SandboxHandle,
        footprint: Footprint,
        files_bytes: int,
        stored_bytes: int,
        volumes: list[VolumeUse],
    ) -> SandboxDiskUsage:
        record = handle.record
        dirty_bytes = max(0, files_bytes - stored_bytes)
        if volumes:
            # A volume does not count data for space that a program has allocated in advance.
            counted = sum(each.dirty_bytes for each in volumes)
            in_memory = footprint.dirty_bytes()
            dirty_bytes = max(dirty_bytes, in_memory - counted)
        shares = any(len(each.writers) > 1 for each in volumes)
        return SandboxDiskUsage(
            sandbox_id=record.sandbox_id,
            priority=handle.spec.priority,
            used_bytes=stored_bytes + dirty_bytes + footprint.output_bytes(),
            dirty_bytes=dirty_bytes,
            project=self._state.project_of(record.sandbox_id),
            written_bytes=footprint.written_bytes() if shares else 0,
            has_api_writes=bool(handle.connections.file_calls),
        )


def _node_dirty_bytes() -> int:
    sizes_kib = re.findall(rb"\n(?:Dirty|Writeback): +(\d+)", Path("/proc/meminfo").read_bytes())
    return 1024 * sum(map(int, sizes_kib))
