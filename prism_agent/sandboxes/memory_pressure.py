"""Decides what to do when the node is short of memory. Does no I/O."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_contract.limits import GIB, MIB
from prism_daemon_base.isolation import overhead_bytes

#: Reason of a sandbox that was stopped because its node was short of memory.
NODE_MEMORY_PRESSURE: Final = "NODE_MEMORY_PRESSURE"
#: Every sandbox is guaranteed this much memory, even if it reserves less. The node has one sandbox
#: slot for each 16 MiB, so it can always meet this guarantee.
_GUARANTEED_BYTES_MIN: Final = 16 * MIB
#: The guarantee for a proxy or a worker process. An idle one needs less.
PROCESS_GUARANTEED_BYTES: Final = 32 * MIB
#: The memory of idle sandboxes is compressed when less than this fraction of the memory is free.
_SCARCE_SHARE: Final = 0.25
#: Share of a core that an idle sandbox may use. A web server that waits needs less.
_IDLE_CORES: Final = 0.01
#: Sandboxes are stopped when the free share of the memory is below this threshold.
_SHORT_SHARE: Final = 0.05
#: The threshold in its place while programs are stalled.
_STALLED_SHARE: Final = 0.1
#: Programs count as stalled if they wait for memory during more than this share of the time.
_STALL_TIME_SHARE: Final = 0.5
#: Sandboxes cause a shortage only if their memory above their guarantees is at least this fraction
#: of the memory that other programs of the machine use.
_CAUSE_SHARE: Final = 0.25
#: How fast programs can take memory: two cores need about 0.3 s for each GiB.
_FILL_BYTES_PER_S: Final = 8 * GIB
#: The shortest time between two measurements, however little memory is free.
_CHECK_MIN_S: Final = 0.02
#: The longest time between two measurements, however much memory is free.
_CHECK_MAX_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class SharedMemory:
    """The memory that all sandboxes of the node share.

    Attributes:
        total_bytes: How much they may use together.
        free_bytes: How much of it is free, or can be freed by dropping caches.
        stalled: Share of the time since the last measurement in which all running programs of the
            machine waited for memory.
    """

    total_bytes: int
    free_bytes: int
    stalled: float = 0.0

    @property
    def is_scarce(self) -> bool:
        """Whether the memory of idle sandboxes should be compressed."""
        return self.free_bytes < _SCARCE_SHARE * self.total_bytes

    @property
    def is_short(self) -> bool:
        """Whether the kernel would soon kill programs."""
        share = _STALLED_SHARE if self.stalled > _STALL_TIME_SHARE else _SHORT_SHARE
        return self.free_bytes < share * self.total_bytes

    @property
    def check_after_s(self) -> float:
        """Time until the next measurement: short enough to come before the memory is used up."""
        return min(max(self.free_bytes / _FILL_BYTES_PER_S, _CHECK_MIN_S), _CHECK_MAX_S)


@dataclass(frozen=True, slots=True)
class MemoryUser:
    """A sandbox that could be stopped, or a process that works for a project and could be killed.

    Attributes:
        key: The id of a sandbox, or any other unique text.
        priority: The priority of a sandbox, or None for a process.
    """

    key: str
    priority: int | None
    used_bytes: int
    guaranteed_bytes: int
    project: str = ""

    @property
    def excess_bytes(self) -> int:
        """Memory in use above the guarantee."""
        return self.used_bytes - self.guaranteed_bytes


def guaranteed_bytes(spec: sandbox_pb2.SandboxSpec) -> int:
    """Return the memory that a sandbox can use without being stopped for it."""
    reserved = max(spec.limits.reserved_memory_bytes, _GUARANTEED_BYTES_MIN)
    return reserved + overhead_bytes(spec.runtime, spec.privileged)


def choose_victim(users: Sequence[MemoryUser], taken_bytes: int) -> MemoryUser | None:
    """Return the sandbox to stop: the one furthest above its guarantee in the lowest priority.

    The victim belongs to the project that is furthest above its guarantees, because anyone can
    choose a high priority. Only one is chosen, because that may be enough. A process of this
    project is returned instead if it is further above its guarantee than that sandbox.

    Args:
        users: The sandboxes and processes.
        taken_bytes: How much of the shared memory is in use, also by other programs.

    Returns:
        None if the sandboxes did not cause the shortage: they are within their guarantees, or other
        programs of the machine have taken far more.
    """
    foreign_bytes = taken_bytes - sum(each.used_bytes for each in users)
    if sum(max(0, each.excess_bytes) for each in users) < _CAUSE_SHARE * foreign_bytes:
        return None
    by_project: dict[str, list[MemoryUser]] = {}
    for each in users:
        if each.excess_bytes > 0:
            by_project.setdefault(each.project, []).append(each)
    worst_project = max(
        by_project.values(),
        key=lambda members: sum(each.excess_bytes for each in members),
        default=[],
    )
    lowest_priority = min(
        (each.priority for each in worst_project if each.priority is not None), default=None
    )
    return min(
        (each for each in worst_project if each.priority in (lowest_priority, None)),
        key=lambda each: (-each.excess_bytes, each.key),
        default=None,
    )


@dataclass(frozen=True, slots=True)
class _IdlePeriod:
    """How long a sandbox has used almost no CPU time.

    Attributes:
        since_s: When it was last seen working.
        seen_s: When it was last observed.
        cpu_ns: Its CPU time then.
    """

    since_s: float
    seen_s: float
    cpu_ns: int


class IdleSandboxes:
    """Finds idle sandboxes by their CPU time.

    Running commands and open connections do not count: an AI agent mostly waits for its model.
    """

    def __init__(self) -> None:
        self._idle_periods: dict[str, _IdlePeriod] = {}
        #: The sandboxes that `pop` has returned since they last used CPU time.
        self._popped: set[str] = set()

    def observe(self, now_s: float, cpu_ns: Mapping[str, int]) -> None:
        """Compare the CPU time of each sandbox with that of the last call."""
        self._idle_periods = {key: self._update(key, now_s, used) for key, used in cpu_ns.items()}
        self._popped &= {
            key for key, period in self._idle_periods.items() if period.since_s < now_s
        }

    def _update(self, sandbox_id: str, now_s: float, cpu_ns: int) -> _IdlePeriod:
        period = self._idle_periods.get(sandbox_id)
        if period is None or cpu_ns - period.cpu_ns > _IDLE_CORES * (now_s - period.seen_s) * 1e9:
            return _IdlePeriod(now_s, now_s, cpu_ns)
        return _IdlePeriod(period.since_s, now_s, cpu_ns)

    def pop(self) -> str | None:
        """Return the sandbox that has been idle longest. Each is returned once per idle period."""
        idle = (
            (period.since_s, key)
            for key, period in self._idle_periods.items()
            if period.since_s < period.seen_s and key not in self._popped
        )
        longest = min(idle, default=None)
        if longest is None:
            return None
        self._popped.add(longest[1])
        return longest[1]
