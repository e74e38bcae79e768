"""The interface between the agent and its runtimes, and the limits that they apply."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.devices.cdi import Edits
from prism_agent.devices.pool import NO_EDITS
from prism_agent.images.image import Image, ImageConfig
from prism_agent.linux.cgroups import CgroupLimits
from prism_agent.linux.process import Process
from prism_agent.storage.record import Record
from prism_common import limits as common_limits


@dataclass(frozen=True, slots=True)
class Usage:
    """Resource usage of a sandbox."""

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
    #: Open files that each of its processes can have; 0: not known.
    open_files_max: int = 0


@dataclass(frozen=True, slots=True)
class SharedDirectory:
    """A directory through which the agent and a sandbox exchange files.

    It is used where the agent cannot pass file descriptors into the sandbox.
    """

    directory: Path
    #: The host user id of the sandbox's supervisor.
    uid: int


@dataclass(slots=True)
class RunningSandbox:
    """A started sandbox, which can run execs."""

    #: The supervisor, or the sandbox's own kernel; None if the runtime starts no processes.
    process: Process | None = None
    control_socket: Path | None = None
    #: How the agent passes files to execs; None if it passes file descriptors.
    shared: SharedDirectory | None = None
    #: The process whose root directory is the sandbox's file tree; None if `process` has it.
    file_server: Process | None = None
    #: Settings of its image. The start handler sets them.
    config: ImageConfig = field(default_factory=ImageConfig)
    #: What it got with its devices. The start handler sets this too.
    devices: Edits = NO_EDITS

    @property
    def working_directory(self) -> str:
        """Where commands and relative paths begin."""
        return self.config.working_directory or "/"

    def open_root(self) -> int:
        """Return a file descriptor of the sandbox's root directory.

        Raises:
            ProcessLookupError: The sandbox has ended, or has no processes.
        """
        process = self.file_server or self.process
        if process is None:
            raise ProcessLookupError
        return process.open_root()

    async def wait(self) -> None:
        """Wait until the sandbox's first process has ended."""
        if self.process is None:
            await asyncio.Event().wait()
        else:
            await self.process.wait()

    def close(self) -> None:
        """Close all connections and descriptors. The sandbox continues to run."""
        for process in (self.process, self.file_server):
            if process is not None:
                process.close()


@dataclass(frozen=True, slots=True)
class Probe:
    """Whether a runtime works on this node, tested with a real sandbox."""

    ready: bool
    message: str = ""
    version: str = ""


class Runtime(Protocol):
    """A way to isolate sandboxes.

    All methods are idempotent. They identify a sandbox by its journal record.
    """

    name: str
    #: Whether other sandboxes see the locks that a sandbox has on the files of a volume.
    shares_locks: bool

    async def probe(self, image: Image) -> Probe:
        """Test the runtime: start a sandbox, connect to its supervisor, and remove it.

        Args:
            image: The image `host`.
        """

    async def start(
        self,
        record: Record,
        spec: sandbox_pb2.SandboxSpec,
        image: Image,
        secrets: Sequence[tuple[str, str]] = (),
        devices: Edits = NO_EDITS,
    ) -> RunningSandbox:
        """Start a sandbox. A sandbox that was stopped before still has its files.

        Before the runtime creates anything, it saves in the journal record how to find it again.

        Args:
            record: Its journal record.
            spec: Its properties and limits.
            image: Its image.
            secrets: Paths and contents of files in `SECRETS_DIRECTORY`. They must not reach a disk.
            devices: What it gets with its devices.

        Raises:
            StartError: The sandbox does not run.
        """

    def limit_cpu(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Apply the CPU limit, which does not apply during the start.

        Raises:
            OSError: The limit is not applied.
        """

    def read_start_log(self, record: Record) -> str:
        """Return the end of the output of the last start, to explain a failure."""

    async def adopt(self, record: Record) -> RunningSandbox | None:
        """Find a sandbox that an earlier agent process started; None if it does not run."""

    async def pause(self, record: Record) -> None:
        """Freeze all processes of a sandbox, and wait until they are frozen.

        Raises:
            OSError: The processes continue to run; the error says why.
        """

    async def resume(self, record: Record) -> None:
        """Let all processes of a sandbox run. Does nothing if they are not frozen.

        Raises:
            OSError: The processes are still frozen.
        """

    async def resize(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Apply new limits to a running or frozen sandbox.

        Raises:
            OSError: Some limits are not applied; the error says why. With EOPNOTSUPP they apply
                only after the next start.
        """

    async def kill(self, record: Record) -> None:
        """Kill all processes of a sandbox, wait until they have ended, and clear its pid."""

    async def prepare_delete(self, record: Record) -> None:
        """Note that a running sandbox will be deleted: its new files need not reach the disk."""

    async def delete(self, record: Record) -> None:
        """Kill a sandbox, and remove its mounts, cgroups and files, but not its record."""

    def usage(self, record: Record) -> Usage:
        """Return the current resource usage of a sandbox."""

    def oom_kills(self, record: Record) -> int:
        """Return the number of its processes that the kernel killed for lack of memory.

        Each exec calls this, so it must be fast.
        """

    async def sweep(self, keep: set[str]) -> list[str]:
        """Remove everything that belongs to no sandbox in `keep`.

        Returns:
            A description of each removed process, cgroup or mount.
        """

    async def close(self) -> None:
        """Remove everything that the runtime created for itself and that no sandbox uses."""


def limits_with_defaults(spec: sandbox_pb2.SandboxSpec) -> sandbox_pb2.Limits:
    """Return a sandbox's limits, with defaults for those that its spec does not set."""
    limits = spec.limits
    return sandbox_pb2.Limits(
        cpu_millicores=limits.cpu_millicores or common_limits.CPU_MILLICORES_DEFAULT,
        memory_bytes=limits.memory_bytes or common_limits.MEMORY_BYTES_DEFAULT,
        disk_bytes=limits.disk_bytes or common_limits.DISK_BYTES_DEFAULT,
        processes_max=limits.processes_max or common_limits.PROCESSES_DEFAULT,
        open_files_max=limits.open_files_max or common_limits.OPEN_FILES_DEFAULT,
    )


def shared_memory_bytes(limits: sandbox_pb2.Limits) -> int:
    """Return the size of /dev/shm, whose files use the sandbox's memory."""
    return limits.memory_bytes // 2


def cgroup_limits(limits: sandbox_pb2.Limits) -> CgroupLimits:
    """Return the limits of the sandbox's cgroup."""
    return CgroupLimits(limits.memory_bytes, limits.processes_max, limits.cpu_millicores)
