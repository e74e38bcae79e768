"""A runtime: a way to isolate sandboxes. It takes disks and a spec, and returns a `Guest`."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.images.image import Image
from prism_agent.limits import FILL_TIMEOUT_S, LAUNCH_TIMEOUT_S
from prism_agent.linux.devices.cdi import Edits
from prism_agent.runtime.guest import Guest, Usage
from prism_agent.storage.record import Record
from prism_daemon_base.capabilities import Capability

#: Directories that the runtimes need, with their modes.
MOUNT_POINTS: Final = {
    "dev": 0o755,
    "etc": 0o755,
    "proc": 0o755,
    "sys": 0o755,
    "tmp": 0o1777,
    "workspace": 0o1777,
}


@dataclass(frozen=True, slots=True)
class SandboxDisks:
    """The sources of a sandbox's files: its image, disk, volumes and mounts.

    Attributes:
        image: The sandbox's image, which is read-only.
        writable_disk: The sandbox's writable disk. The runtime creates it if it is missing.
        volumes: The sandbox's volumes.
        secrets: Paths and contents of files in `SECRETS_DIRECTORY`. They must stay in memory.
        mounts: Other images, directories on its own disk, and read-only files.
        mounted: The image of each image mount, by the path of the mount.
        may_resume: Whether to resume a saved machine on the disk. If False, such a start fails.
    """

    image: Image
    writable_disk: Path
    volumes: Sequence[sandbox_pb2.VolumeMount] = ()
    secrets: Sequence[tuple[str, str]] = field(default=(), repr=False)
    mounts: Sequence[sandbox_pb2.Mount] = ()
    mounted: Mapping[str, Image] = field(default_factory=dict)
    may_resume: bool = False

    @property
    def may_populate_mounts(self) -> bool:
        """Whether the start may copy files of the image, which can take minutes."""
        if not self.image.digest:
            return False
        return any(not each.no_copy for each in self.volumes) or any(
            not (each.no_copy or each.file or each.image) for each in self.mounts
        )

    @property
    def start_timeout_s(self) -> float:
        """How long the start may take."""
        return FILL_TIMEOUT_S if self.may_populate_mounts else LAUNCH_TIMEOUT_S


@dataclass(frozen=True, slots=True)
class Probe:
    """Whether a runtime works on this node, tested with a real sandbox."""

    ready: bool
    message: str = ""
    version: str = ""


@dataclass(frozen=True, slots=True)
class VmSettings:
    """The operator's settings for virtual machines.

    Attributes:
        kernel: The kernel of the virtual machines; if None, search for one.
        accelerators: The accelerators to try. The first one with which a machine boots is used.
        include_in_auto: Whether --runtime=auto includes the runtime `vm`.
    """

    kernel: Path | None = None
    accelerators: tuple[str, ...] = ("kvm",)
    include_in_auto: bool = False


class Runtime(Protocol):
    """Creates, finds and removes sandboxes.

    All methods are idempotent. They identify a sandbox by its journal record. Before a runtime
    creates anything, it saves in `Record.runtime_state` how to find it again.
    """

    name: str
    #: The features of the runtime. An instance has fewer than its class if the node lacks
    #: something.
    capabilities: frozenset[Capability]
    #: Notes for users about capabilities: why one is missing, or what its limits are.
    notes: Mapping[Capability, str]
    #: Timeout of `probe`.
    probe_timeout_s: float = 30.0
    #: After this time, a launch no longer counts for --max-starts, and a delete aborts it.
    slow_launch_s: float = 20.0

    @property
    def memory_format(self) -> str:
        """The format of saved machines, for `can_resume`.

        Set by `probe` if the runtime has `MEMORY`.
        """
        return ""

    async def probe(self, image: Image) -> Probe:
        """Test the runtime: start a sandbox of the image `host`, and remove it."""

    async def start(
        self, record: Record, spec: sandbox_pb2.SandboxSpec, disks: SandboxDisks, devices: Edits
    ) -> Guest:
        """Start a sandbox that needs only capabilities of this runtime. Raises StartError.

        If the disk has a saved machine, the start resumes it. The saved state is marked as used
        before the machine runs, so it never runs twice. A start that fails before that keeps the
        saved state.
        """

    async def adopt(self, record: Record) -> Guest | None:
        """Find a sandbox that an earlier agent process started; None if it does not run."""

    def read_start_log(self, record: Record) -> str:
        """Return the end of the output of the last start, to explain a failure."""

    def limit_cpu(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Apply the CPU limit, which does not apply during the start. Raises OSError."""

    async def resize(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Apply new limits to a running or frozen sandbox.

        Raises:
            OSError: Some limits are not applied; the error says why. With EOPNOTSUPP they apply
                only after the next start.
        """

    def final_usage(self, record: Record) -> Usage:
        """Return the resource usage of a sandbox. Works after its end, until `kill` or `delete`."""

    async def kill(self, record: Record) -> None:
        """Kill all processes of a sandbox, and wait until they have ended. Raises OSError."""

    async def check_and_mark_guest_disk(self, record: Record) -> bool:
        """Return whether the node must never mount the disk of a sandbox. Call it before a copy.

        If the disk must not be mounted and the sandbox is not running, also mark the disk as a
        guest's disk in its header. Raises OSError.
        """
        del record
        return False

    async def discard(self, record: Record) -> None:
        """Kill a sandbox, and drop the unwritten data of its disk. Raises OSError.

        The caller then calls `kill`, and removes the disk.
        """

    async def delete(self, record: Record) -> None:
        """Kill a sandbox, and remove its files and resources from the node, but not its record."""

    async def sweep(self, keep: set[str]) -> list[str]:
        """Remove all resources that belong to no sandbox in `keep`; return their descriptions."""

    async def close(self) -> None:
        """Remove everything that the runtime created for itself and that no sandbox uses."""
