"""Decides which sandbox to stop when the node's disk is nearly full. Does no I/O."""

from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Final

from prism_contract.limits import GIB, MIB

#: Reason of a sandbox that was stopped because the disk of its node ran full.
NODE_DISK_PRESSURE: Final = "NODE_DISK_PRESSURE"
#: Sandboxes can be stopped when the free space is below the reserve. The reserve is 2% of the disk,
#: but at most this size. New sandboxes need more than twice as much free space.
_RESERVE_BYTES: Final = 2 * GIB
#: The number of measurements in the sliding window, which covers 10 s.
_MEASUREMENTS_MAX: Final = 40
#: A sandbox is stopped only if the projects that cause the shortage have grown by this fraction of
#: the remaining space within the window.
_GROWTH_SHARE: Final = 0.25
#: A sandbox is never stopped if it has grown by less than this: stopping it would not help.
_GROWTH_BYTES_MIN: Final = MIB
#: The same if it has grown by less than this fraction of the largest growth.
_GROWTH_SHARE_MIN: Final = 0.1
#: A project causes the shortage when it has taken this fraction of the reserve. Sandboxes of other
#: projects are never stopped, however little space is left.
_PROJECT_RESERVE_FRACTION_MIN: Final = 0.1


@dataclass(frozen=True, slots=True)
class SandboxDiskUsage:
    """A sandbox that could be stopped.

    Attributes:
        sandbox_id: The sandbox's id.
        priority: The sandbox's priority.
        used_bytes: Space that its own disk and the output of its execs take.
        dirty_bytes: The part of `used_bytes` that is dirty data in memory.
        project: The sandbox's project.
        written_bytes: The bytes that its programs have written to any file. This counter is only
            used to find out which sandbox fills a volume that has several writers.
        has_api_writes: Whether a client may be writing files to the sandbox. `written_bytes` does
            not include such writes.
    """

    sandbox_id: str
    priority: int
    used_bytes: int
    dirty_bytes: int = 0
    project: str = ""
    written_bytes: int = 0
    has_api_writes: bool = False


@dataclass(frozen=True, slots=True)
class VolumeUse:
    """A volume on the disk of the node.

    Attributes:
        volume_id: The volume's id.
        writers: The ids of the sandboxes that can write to it.
        used_bytes: Space that it takes.
        dirty_bytes: The part of `used_bytes` that is dirty data in memory.
    """

    volume_id: str
    writers: tuple[str, ...]
    used_bytes: int
    dirty_bytes: int = 0


def reserve_bytes(total_bytes: int) -> int:
    """Return the free space below which sandboxes can be stopped, for a disk of this size."""
    return min(total_bytes // 50, _RESERVE_BYTES)


def stop_reason(
    victim: SandboxDiskUsage, sandboxes: Sequence[SandboxDiskUsage], total_bytes: int
) -> str:
    """Return OUT_OF_DISK if the victim has filled the disk by itself (docs/adr/0235)."""
    others_bytes = sum(each.used_bytes for each in sandboxes) - victim.used_bytes
    is_to_blame = victim.used_bytes > max(others_bytes, reserve_bytes(total_bytes))
    return "OUT_OF_DISK" if is_to_blame else NODE_DISK_PRESSURE


class DiskHistory:
    """Remembers how much disk space each sandbox and each project has taken lately."""

    def __init__(self) -> None:
        #: Space of each sandbox and volume at the last measurement, by id.
        self._used: dict[str, int] = {}
        #: For each measurement: how much each sandbox has grown since the previous measurement,
        #: including its volumes.
        self._growths: deque[Mapping[str, int]] = deque(maxlen=_MEASUREMENTS_MAX)
        #: For each measurement, by sandbox: `SandboxDiskUsage.written_bytes`.
        self._written: deque[Mapping[str, int]] = deque(maxlen=_MEASUREMENTS_MAX)
        #: How much each project has grown since the free space fell below the reserve.
        self._reserve_used_by_project: Counter[str] = Counter()

    def record_and_choose_victim(
        self,
        total_bytes: int,
        free_bytes: int,
        sandboxes: Sequence[SandboxDiskUsage],
        volumes: Sequence[VolumeUse] = (),
    ) -> tuple[SandboxDiskUsage, int] | None:
        """Add a measurement, and find the sandbox to stop.

        The victim belongs to the project that has grown most. Among its sandboxes with the lowest
        priority, it is the one that has grown most. Only one is stopped, because that may be
        enough.

        Returns:
            The sandbox, and how many bytes it has written recently. None if the free space will
            last for a while, or if no sandbox causes the shortage.
        """
        growths = self._record(sandboxes, volumes)
        available_bytes = free_bytes - sum(each.dirty_bytes for each in sandboxes)
        available_bytes -= sum(each.dirty_bytes for each in volumes)
        reserve = reserve_bytes(total_bytes)
        if available_bytes >= reserve:
            self._reserve_used_by_project.clear()
            return None
        for each in sandboxes:
            self._reserve_used_by_project[each.project] += growths[each.sandbox_id]
        candidates = (
            each
            for each in sandboxes
            if self._reserve_used_by_project[each.project]
            >= _PROJECT_RESERVE_FRACTION_MIN * reserve
        )
        victim = _choose_victim({each: self._growth(each) for each in candidates}, available_bytes)
        if victim is not None:
            # Reset the window, so that earlier writes do not stop more sandboxes.
            self._growths.clear()
        return victim

    def _record(
        self, sandboxes: Sequence[SandboxDiskUsage], volumes: Sequence[VolumeUse]
    ) -> Mapping[str, int]:
        """Record a measurement, and return each sandbox's growth since the previous one."""
        before = self._used
        self._used = {}

        def change(key: str, space: SandboxDiskUsage | VolumeUse) -> int:
            self._used[key] = space.used_bytes
            return space.used_bytes - before.get(key, space.used_bytes - space.dirty_bytes)

        by_id = {each.sandbox_id: each for each in sandboxes}
        growths = {key: change(key, each) for key, each in by_id.items()}
        for volume in volumes:
            grown = change(volume.volume_id, volume)
            for key, part in self._divide(grown, (by_id[key] for key in volume.writers)).items():
                growths[key] += part
        self._growths.append(growths)
        self._written.append({key: each.written_bytes for key, each in by_id.items()})
        return growths

    def _divide(self, grown_bytes: int, writers: Iterable[SandboxDiskUsage]) -> dict[str, int]:
        """Divide the growth of a volume among its sandboxes, by how much they write."""
        weights = {}
        for each in writers:
            key = each.sandbox_id
            written = each.written_bytes
            earlier = min((old[key] for old in self._written if old.get(key)), default=written)
            copied = abs(grown_bytes) if each.has_api_writes else 0
            weights[key] = 1 + max(0, written - earlier) + copied
        total = sum(weights.values())
        return {key: grown_bytes * weight // total for key, weight in weights.items()}

    def _growth(self, sandbox: SandboxDiskUsage) -> int:
        """Return how much more space a sandbox takes than at its lowest point in the history."""
        changes = (each.get(sandbox.sandbox_id, 0) for each in reversed(self._growths))
        return max(accumulate(changes, initial=0))


def _choose_victim(
    grown: Mapping[SandboxDiskUsage, int], left_bytes: int
) -> tuple[SandboxDiskUsage, int] | None:
    if sum(grown.values()) < _GROWTH_SHARE * left_bytes:
        return None
    growth_bytes_min = max(_GROWTH_BYTES_MIN, _GROWTH_SHARE_MIN * max(grown.values(), default=0))
    writers = [(sandbox, size) for sandbox, size in grown.items() if size >= growth_bytes_min]
    projects: Counter[str] = Counter()  # by project, since anyone can set a high priority
    for sandbox, size in writers:
        projects[sandbox.project] += size
    return min(
        (each for each in writers if projects[each[0].project] == max(projects.values())),
        key=lambda each: (each[0].priority, -each[1], each[0].sandbox_id),
        default=None,
    )
