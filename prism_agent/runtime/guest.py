"""A guest: the agent's interface to a running sandbox. It hides how the sandbox is isolated.

A runtime (`base.py`) returns a guest for each sandbox that it starts or adopts. The first process
of each guest is Prism's supervisor. All data from a guest is untrusted input.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from prism_agent.data.disks.user import DiskUser
from prism_agent.guest.files.base import FileAccess, Files
from prism_agent.guest.ports.forward import PortForward
from prism_agent.guest.supervisor.client import SupervisorClient
from prism_agent.guest.supervisor.link import SupervisorLink


class Guest(DiskUser, Protocol):
    """A running sandbox. Calls that need it to run raise `SandboxGoneError` after it has ended."""

    @property
    def execs(self) -> "ExecChannel | None":
        """The channel for execs to the supervisor; None if the runtime runs no programs."""

    @property
    def footprint(self) -> "Footprint | None":
        """Measures the guest's use of the node's resources; None if that is not possible."""

    @property
    def cpu_footprint(self) -> "CpuFootprint | None":
        """Measures the guest's CPU time, which can be possible without a `footprint`."""

    async def find_user(self, text: str) -> "User":
        """Resolve NAME, UID, NAME:GROUP or UID:GID to a user, as Docker does; empty means root."""

    def open_files(self, access: FileAccess) -> Files:
        """Begin a file call. With `PAUSED_FILES`, it also works while the guest is frozen."""

    def connect(self, link: SupervisorLink) -> PortForward:
        """Return a forward to a TCP port of the guest.

        `link` is the connection to its supervisor.
        """

    def usage(self) -> "Usage":
        """Return the guest's current resource usage. Blocking."""

    def oom_kills(self) -> int:
        """Return how many processes were killed for lack of memory. Each exec calls this."""

    async def freeze(self) -> None:
        """Freeze all processes of the guest. After an OSError they still run."""

    async def thaw(self) -> None:
        """Thaw the guest's processes, if they are frozen.

        After an OSError they are still frozen.
        """

    async def kill_programs(self) -> None:
        """Kill all processes except the supervisor, without its help.

        Raises OSError with EOPNOTSUPP if the runtime cannot do that.
        """

    def abort(self) -> None:
        """Kill the guest's first process without waiting. `Runtime.kill` must follow."""

    async def wait(self) -> None:
        """Wait until the guest has ended."""

    def close(self) -> None:
        """Release the agent's descriptors and threads for the guest, which continues to run."""


class ExecChannel(Protocol):
    """Passes the files of an exec to a supervisor: the command, the output ring, and stdin."""

    #: The Unix socket at which the supervisor takes requests.
    socket: Path
    #: Whether the pipe for stdin may get more than its default size.
    may_enlarge_input: bool

    def on_connected(self, rings: Path) -> None:
        """Prepare for execs whose rings are in this directory. Called after each connect."""

    def hand_over(self, files: "ExecFiles", closing: list[int]) -> tuple[Sequence[int], int]:
        """Make the files of an exec available. The caller closes `closing` after the request.

        Returns:
            The descriptors to send with the request, and a descriptor that writes to stdin (-1 if
            there is none). The channel owns all of them.

        Raises:
            OSError: The exec must not be sent.
        """

    def withdraw(self, number: int, ring: str) -> bool:
        """Make sure that an exec that was sent never starts. Return False if it is too late."""

    async def open_input(self, client: SupervisorClient, number: int) -> int:
        """Return a new descriptor that writes to the stdin of an exec; -1 if it is closed."""

    def end_input(self, number: int) -> None:
        """Prevent further writers. The exec can still read the data that was written before."""


class CpuFootprint(Protocol):
    """Measures a guest's use of the CPUs, for the time limits of execs. All methods block."""

    def cpu_ns(self) -> int | None:
        """Return the guest's CPU time; None if it is not measured."""

    def cpu_limit_cores(self) -> float:
        """Return how many cores the guest may use."""

    def threads(self) -> Sequence[int | str]:
        """Return the guest's threads as paths below the node's /proc, roughly the oldest first."""


class Footprint(CpuFootprint, Protocol):
    """Measures a guest's resource usage, for the pressure guards and execs. All methods block."""

    def throttled_s(self) -> float:
        """Return the length of all periods in which the guest has used up its CPU time."""

    def memory_bytes(self) -> int:
        """Return the guest's memory usage, including caches."""

    def needed_memory_bytes(self) -> int:
        """Return the guest's memory that the kernel cannot reclaim."""

    def take_peak_memory_bytes(self) -> int:
        """Return the peak memory usage since the last reset, and reset it."""

    def reset_peak_memory(self) -> None:
        """Reset the peak memory usage. Faster than `take_peak_memory_bytes`."""

    def swap_out(self) -> None:
        """Move the guest's memory to swap space. Raises OSError."""

    def files_bytes(self) -> int:
        """Return the used space of the guest's disk. Raises OSError while the guest ends."""

    def output_bytes(self) -> int:
        """Return the disk space of the exec output that can still grow."""

    def dirty_bytes(self) -> int:
        """Return the size of the guest's dirty data, which is not on the node's disk yet."""

    def written_bytes(self) -> int:
        """Return how many bytes the guest's programs have written to files so far."""

    def kill(self) -> None:
        """Kill the guest as fast as possible, to free its resources. Raises OSError."""


@dataclass(slots=True)
class ExecFiles:
    """The files and settings that a supervisor needs for one exec.

    Attributes:
        number: The number of the exec.
        command: Its arguments, environment and user, encoded for the supervisor.
        ring: Descriptor of the file for its output.
        has_input: Whether clients write to its stdin.
        has_terminal: Whether it runs in a terminal.
    """

    number: int
    command: bytes
    ring: int
    has_input: bool
    has_terminal: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """Resource usage of a sandbox."""

    #: Whether the sandbox's memory, processes and CPU time are measured.
    is_counted: bool = False
    memory_bytes: int = 0
    processes: int = 0
    #: Processes that the kernel killed because the sandbox reached its memory limit.
    oom_kills: int = 0
    #: CPU time since the sandbox was created on this node; None if nothing counts it.
    cpu_ns: int | None = None
    #: The memory limit that the kernel enforces; 0 if there is none.
    memory_limit_bytes: int = 0
    #: Used space of the sandbox's own disk; None if it has none.
    disk_bytes: int | None = None
    #: The space that the disk takes on the node. Set only if `disk_bytes` is reported by the
    #: sandbox itself.
    stored_bytes: int | None = None
    #: The limit of open files for each process; 0 if it is unknown.
    open_files_max: int = 0
    #: The peak memory usage; see `CgroupCounters`. Only `Guest.usage` sets it.
    peak_memory_bytes: int = 0


@dataclass(frozen=True, slots=True)
class User:
    """A user in a sandbox.

    Attributes:
        uid: User id, as seen inside.
        gid: Id of the primary group.
        groups: Ids of the supplementary groups.
        home: Home directory.
    """

    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    home: str = "/"

    def encode(self) -> str:
        """Return the user as the supervisor reads it: the ids, separated by spaces."""
        return " ".join(map(str, (self.uid, self.gid, *self.groups)))


ROOT: Final = User(0, 0, home="/root")
#: The error reason with which `Guest.find_user` rejects an id that is too large for a sandbox.
ID_TOO_LARGE: Final = "ID_TOO_LARGE"
