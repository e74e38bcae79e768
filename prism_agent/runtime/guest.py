"""A guest: a running sandbox, as the agent uses it. It hides what the sandbox is made of.

A runtime (`base.py`) returns a guest for each sandbox that it starts or finds. The first process
of each guest is Prism's supervisor. All that a guest says is hostile input.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from prism_agent.data.disks.user import DiskUser
from prism_agent.guest.files.base import FileAccess, Files
from prism_agent.guest.ports.forward import PortForward
from prism_agent.guest.supervisor.client import SupervisorClient
from prism_agent.guest.supervisor.link import SupervisorLink


class Guest(DiskUser, Protocol):
    """A running sandbox. A call raises `SandboxGoneError` if it needs one that has ended."""

    @property
    def execs(self) -> "ExecChannel | None":
        """How commands reach its supervisor; None if the runtime runs no programs."""

    @property
    def footprint(self) -> "Footprint | None":
        """What it takes of the node; None if nothing measures that."""

    async def find_user(self, text: str) -> "User":
        """Return NAME, UID, NAME:GROUP or UID:GID as Docker finds it; empty: root."""

    def open_files(self, access: FileAccess) -> Files:
        """Begin a file call. With `PAUSED_FILES`, it also works while the guest is frozen."""

    def connect(self, link: SupervisorLink) -> PortForward:
        """Return a forward to one of its TCP ports. `link` leads to its supervisor."""

    def usage(self) -> "Usage":
        """Return what it uses now. Blocking."""

    def oom_kills(self) -> int:
        """Return how many processes were killed for lack of memory. Each exec calls this."""

    async def freeze(self) -> None:
        """Stop all its processes where they are. After an OSError they still run."""

    async def thaw(self) -> None:
        """Let its processes run, if they are frozen. After an OSError they still are."""

    async def kill_programs(self) -> None:
        """Kill all but the supervisor, without its help. OSError: EOPNOTSUPP if nothing can."""

    async def wait(self) -> None:
        """Wait until it has ended."""

    def close(self) -> None:
        """Free what the agent holds for it. It continues to run."""


class ExecChannel(Protocol):
    """Brings the files of an exec to a supervisor: the command, the output ring, and stdin."""

    #: The Unix socket at which the supervisor takes requests.
    socket: Path

    def on_connected(self, rings: Path) -> None:
        """Prepare for execs whose rings are in this directory. Called after each connect."""

    def hand_over(self, files: "ExecFiles", closing: ExitStack) -> tuple[Sequence[int], int]:
        """Make the files of an exec available. `closing` ends after the request is sent.

        Returns:
            The descriptors to send with the request, and one that writes to stdin or -1. The
            channel owns all of them.

        Raises:
            OSError: The exec must not be sent.
        """

    async def open_input(self, client: SupervisorClient, number: int) -> int:
        """Return a new descriptor that writes to the stdin of an exec; -1 if it is closed."""

    def end_input(self, number: int) -> None:
        """Prevent further writers. The exec can still read the data that was written before."""


class Footprint(Protocol):
    """What a guest takes of its node, for the guards and the meter of execs. All methods block."""

    def cpu_ns(self) -> int | None:
        """Return its CPU time; None if nothing counts it."""

    def memory_bytes(self) -> int:
        """Return the memory that it has, with caches."""

    def needed_memory_bytes(self) -> int:
        """Return the memory that the node cannot take back from it."""

    def take_peak_memory_bytes(self) -> int:
        """Return the most memory that it had since the last reset, and reset that."""

    def reset_peak_memory(self) -> None:
        """Do the same without a result, which is faster."""

    def swap_out(self) -> None:
        """Move its memory to the swap space. Raises OSError."""

    def files_bytes(self) -> int:
        """Return the space of the files on its disk. Raises OSError while it ends."""

    def output_bytes(self) -> int:
        """Return the space on the node's disk of output that can still grow."""

    def unwritten_bytes(self) -> int:
        """Return the data that it has written, but that is not on the node's disk yet."""

    def written_bytes(self) -> int:
        """Return how much its programs have written to files so far."""

    def kill(self) -> None:
        """Kill it as fast as possible, to free what it takes. Raises OSError."""


@dataclass(frozen=True, slots=True)
class ExecFiles:
    """What a supervisor needs for one exec.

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


@dataclass(frozen=True, slots=True)
class Usage:
    """Resource usage of a sandbox."""

    #: Whether anything counts its memory, processes and CPU time.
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
    #: The space of that disk on the node, if only the sandbox itself knows `disk_bytes`.
    stored_bytes: int | None = None
    #: Open files that each of its processes can have; 0: not known.
    open_files_max: int = 0
    #: The most memory that it had; see `CgroupCounters`. Only a guest knows it.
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
#: Reason of the error of `Guest.find_user` for an id that no user in a sandbox can have.
ID_TOO_LARGE: Final = "ID_TOO_LARGE"
