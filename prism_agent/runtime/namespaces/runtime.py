"""Sandboxes on a node where the agent runs as root.

Each sandbox has a writable root directory on its own disk, and a range of user ids with a root of
its own; `guest/supervisor/src/launcher/create.h` describes them. All mounts exist only inside the
sandbox, so the host has nothing to clean up when its processes end.
"""

import asyncio
import contextlib
import errno
import io
import logging
import os
import select
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.errors import StartError, StartTimeoutError
from prism_agent.guest.supervisor import output_store
from prism_agent.guest.supervisor.processes import count_threads, find_supervisors, kill_supervisor
from prism_agent.linux import ioctls, seccomp
from prism_agent.linux.cgroups import Cgroups, read_text
from prism_agent.linux.devices.cdi import Edits
from prism_agent.linux.devices.pool import launcher_settings
from prism_agent.linux.mounts import change_option, mount_points_below, unmount
from prism_agent.linux.open_inside import open_inside
from prism_agent.linux.process import Process
from prism_agent.network.namespace import DEVICE
from prism_agent.paths import SUPERVISOR
from prism_agent.runtime.base import SandboxDisks
from prism_agent.runtime.cgroup_runtime import START_LOG, CgroupRuntime
from prism_agent.runtime.guest import Guest, Usage
from prism_agent.runtime.id_ranges import IdRanges, OnlyRange
from prism_agent.runtime.launcher import LaunchDescriptors, Launcher
from prism_agent.runtime.limits import (
    cgroup_limits,
    limits_with_defaults,
    resize_files,
    shared_memory_bytes,
)
from prism_agent.runtime.namespaces.guest import DescriptorChannel, NamespaceGuest
from prism_agent.runtime.namespaces.preallocated import (
    DEFAULT_LIMITS,
    PreallocatedResources,
)
from prism_agent.runtime.namespaces.sandbox_directory import CONTROL_SOCKET
from prism_agent.runtime.namespaces.system_view import SystemView
from prism_agent.runtime.process_guest import used_disk_bytes
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal, boot_id
from prism_agent.storage.record import Record
from prism_contract.threads import run_in_thread
from prism_daemon_base.capabilities import Capability
from prism_daemon_base.seccomp import number_of

logger = logging.getLogger(__name__)

#: Name of the preallocated directory for the next sandbox, in the agent's data directory.
NEXT: Final = "next"
#: How long the thread of a start waits for the launcher. After that, the event loop waits instead.
_THREAD_WAIT_MS: Final = 500


@dataclass(frozen=True, slots=True)
class Start:
    """The parameters of a start.

    Attributes:
        record: The sandbox's record.
        limits: The sandbox's limits, with defaults.
        disks: The sources of the sandbox's files.
        devices: The device nodes, mounts and variables of the sandbox's devices.
        has_cgroup: Whether the sandbox's cgroup exists already and has these limits.
    """

    record: Record
    limits: sandbox_pb2.Limits
    disks: SandboxDisks
    devices: Edits
    has_cgroup: bool


class NamespaceRuntime(CgroupRuntime):
    """Isolates sandboxes with Linux namespaces.

    Args:
        data: The agent's data directory.
        journal: The records of all sandboxes.
        cgroups: The cgroups of the sandboxes; None if this machine has none that can be used.
        ids: The id range that all sandboxes share, in which case they have no disks. None: each
            sandbox gets its own range.
    """

    name = "namespaces"
    capabilities = frozenset(
        {
            Capability.PROGRAMS,
            Capability.NETWORKS,
            Capability.PRIVATE_NETWORKS,
            Capability.NODE_CACHE,
            Capability.DISK,
            Capability.COMMIT,
            Capability.STEP_FILES,
            Capability.VOLUMES,
            Capability.READ_ONLY_FILL,
            Capability.SHARED_LOCKS,
            Capability.SECRET_FILES,
            Capability.HARDENING,
            Capability.DEVICES,
            Capability.SETUID,
            Capability.FILE_ATTRIBUTES,
            Capability.SPECIAL_FILES,
            Capability.DEV_TTY,
            Capability.LIMITS,
            Capability.PAUSE,
            Capability.PAUSED_FILES,
            Capability.LIVE_NETWORK,
            Capability.LIVE_MEMORY_LIMIT,
            Capability.SURVIVES_OOM,
            Capability.SHOWS_LIMITS,
            Capability.LIVE_PROCESS_LIMITS,
        }
    )
    notes: Mapping[Capability, str] = MappingProxyType({})
    #: Only the host's root can read the program. The kernel then protects the supervisor from the
    #: sandbox's root: the process belongs to the host's root in /proc, and cannot be traced.
    _program_mode = 0o711

    def __init__(
        self,
        data: DataDirectory,
        journal: Journal,
        cgroups: Cgroups | None,
        ids: OnlyRange | None = None,
    ) -> None:
        used = (RuntimeState(each).uid for each in journal.load()[0].values())
        super().__init__(data, journal, cgroups, ids or IdRanges(data.path, used))
        #: Resources for the next start.
        self._preallocated = PreallocatedResources(
            self._program, cgroups, data.path / NEXT, self._ids, None if ids else self._disks
        )
        self._system_view = SystemView(self._base, cgroups)
        #: The filters for `ioctl`, by whether a sandbox has devices.
        self._ioctl_filters: dict[bool, bytes] = {}

    def _prepare(self) -> str:
        self._filters = seccomp.build_filters()
        ioctl_number = number_of("ioctl")
        for has_devices in (False, True):
            self._ioctl_filters[has_devices] = ioctls.build_filter(
                ioctl_number, has_devices=has_devices
            )
        self._system_view.prepare()
        return super()._prepare()

    # ── start ──

    async def start(
        self, record: Record, spec: sandbox_pb2.SandboxSpec, disks: SandboxDisks, devices: Edits
    ) -> Guest:
        """Start a sandbox."""
        limits = limits_with_defaults(spec)
        start = Start(record, limits, disks, devices, self._choose_cgroup(record, limits))
        record.boot_id = boot_id()
        try:
            with await run_in_thread(self._launch, start) as pid_pipe:
                pid = int(await _read_answer(pid_pipe, disks.start_timeout_s))
        except OSError as error:
            raise StartError(str(error)) from None
        except ValueError:
            log = self.read_start_log(record)
            raise StartError(f"the sandbox was not created: {log}") from None
        self._preallocated.refill()
        try:
            process = Process(pid)
        except ProcessLookupError:
            log = self.read_start_log(record)
            raise StartError(f"the sandbox ended during its start: {log}") from None
        runtime_state = RuntimeState(record)
        runtime_state.pid = pid
        runtime_state.start_ticks = process.start_ticks
        self._reap_soon(self._tag(record))
        return self._guest(record, process)

    def _choose_cgroup(self, record: Record, limits: sandbox_pb2.Limits) -> bool:
        """Set the sandbox's cgroup in the record; return whether it exists with these limits."""
        runtime_state = RuntimeState(record)
        if self._cgroups is None:
            runtime_state.cgroup = ""
        elif not runtime_state.cgroup:
            preallocated = self._preallocated.take_cgroup()
            runtime_state.cgroup = preallocated or record.sandbox_id
            return bool(preallocated) and cgroup_limits(limits) == DEFAULT_LIMITS
        return False

    def _guest(self, record: Record, process: Process) -> Guest:
        socket = self._journal.directory(record.sandbox_id) / CONTROL_SOCKET
        has_volumes = bool(sandbox_pb2.SandboxSpec.FromString(record.wanted.spec).volumes)
        channel = DescriptorChannel(socket)
        return NamespaceGuest(self._location(record), channel, process, has_volumes=has_volumes)

    def _launch(self, start: Start) -> io.FileIO:
        """Start a sandbox. Blocking.

        Returns:
            A pipe with the host pid of its first process. It is still empty if the start is slow.

        Raises:
            OSError, StartError: The sandbox does not run.
        """
        # If no launcher is ready, a new one starts while this thread creates the files.
        launcher = self._preallocated.take_launcher()
        record = start.record
        try:
            # Write the record first: a restarted agent needs it to find the files and the cgroup.
            self._journal.write(record)
            pid_pipe = self._create_and_launch(start, launcher)
        except BaseException:
            self._preallocated.stop_launcher(launcher)
            raise
        self._children[self._tag(record)] = launcher
        # Create files for the first exec while the supervisor starts, which takes some
        # milliseconds. If the disk is full, the first exec reports it.
        with contextlib.suppress(OSError):
            output_store.prepare(self._journal.directory(record.sandbox_id) / "execs")
        _await_launcher(pid_pipe)
        return io.FileIO(pid_pipe)

    def _create_and_launch(self, start: Start, launcher: Launcher) -> int:
        """Create the sandbox's files, mounts and cgroup, and launch it.

        Returns:
            A pipe from which to read the pid of the sandbox's first process.
        """
        record = start.record
        limits = start.limits
        directory = self._journal.directory(record.sandbox_id)
        with LaunchDescriptors() as descriptors:
            listener, disk = self._preallocated.take_directory(directory, limits.disk_bytes)
            settings = [f"argument={SUPERVISOR.name}", "argument=supervise"]
            settings.append(f"argument={descriptors.add(listener)}")
            settings.append(self._prepare_disk(start, descriptors, disk))
            # This can fail, so it comes after `descriptors` has taken the listener and the disk.
            descriptors.log = open_log(directory / START_LOG)
            if self._cgroups is not None and not start.has_cgroup:
                self._cgroups.create(RuntimeState(record).cgroup, cgroup_limits(limits))
            # Add the devices first, so that the user's volumes can be mounted over them.
            settings += launcher_settings(start.devices)
            settings += self._launcher_settings(record, start.disks, descriptors)
            settings += self._settings(start)
            ioctl_filter = self._ioctl_filters[bool(start.devices.device_nodes)]
            settings.append(f"filter={descriptors.add_data(ioctl_filter)}")
            pid_pipe, write_end = os.pipe2(os.O_CLOEXEC)
            try:
                settings.append(f"pid={descriptors.add(write_end)}")
                launcher.launch(settings, descriptors)
            except BaseException:
                os.close(pid_pipe)
                raise
        # From here on the launcher's ids belong to the sandbox.
        self._ids.release(RuntimeState(record).uid)
        RuntimeState(record).uid = launcher.first_id
        return pid_pipe

    def _prepare_disk(self, start: Start, descriptors: LaunchDescriptors, mounted: int) -> str:
        """Mount the sandbox's disk, and return the launcher's setting for it.

        Args:
            start: The parameters of the start.
            descriptors: The launcher's descriptors. This method adds the disk.
            mounted: Descriptor of the mounted new disk; or -1.
        """
        if mounted < 0:
            mounted = self._disks.open(start.disks.writable_disk, start.limits.disk_bytes)
        return f"disk={descriptors.add(mounted)}"

    def _settings(self, start: Start) -> Iterator[str]:
        """Yield the launcher's settings that only this runtime needs."""
        record = start.record
        limits = start.limits
        yield f"open-files={open_files_max()}"
        yield f"shm={shared_memory_bytes(limits)}"
        for name, path in self._system_view.mounts(RuntimeState(record).cgroup).items():
            yield from (f"bind={path}", f"at={name}")
        yield f"argument={limits.open_files_max}"
        yield f"argument={0 if self._cgroups else limits.processes_max}"
        yield f"argument={self._tag(record)}"

    # ── adopt ──

    async def adopt(self, record: Record) -> Guest | None:
        """Find a running sandbox by the pid and start time of its first process."""
        process = RuntimeState(record).find_process()
        return None if process is None else self._guest(record, process)

    # ── resize ──

    async def resize(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Change the sandbox's cgroup and /dev/shm. A new disk limit waits for the next start."""
        if self._cgroups is None or not RuntimeState(record).cgroup:
            text = "without cgroups, new limits apply only after a restart of the sandbox"
            raise OSError(errno.EOPNOTSUPP, text)
        self.limit_cpu(record, spec)  # first, because a memory limit can be refused
        limits = limits_with_defaults(spec)
        await run_in_thread(
            self._cgroups.set_limits, RuntimeState(record).cgroup, cgroup_limits(limits)
        )
        await run_in_thread(_resize_shared_memory, record, shared_memory_bytes(limits))
        if Capability.DISK in self.capabilities:
            directory = self._journal.directory(record.sandbox_id)
            await run_in_thread(resize_files, directory, limits)

    # ── kill ──

    def _kill_without_cgroup(self, record: Record) -> None:
        tag = self._tag(record)
        kill_supervisor(tag)
        child = self._children.get(tag)
        if child is not None:
            # Right after the launch, the process does not have its tag yet, so `kill_supervisor`
            # has not found it.
            child.kill()
            kill_supervisor(tag)

    def _reap_soon(self, tag: str) -> None:
        """Reap a launcher that is ending. Until then, it counts as a process of its sandbox."""
        self._reap()
        child = self._children.get(tag)
        if child is None:
            return
        loop = asyncio.get_running_loop()
        descriptor = os.pidfd_open(child.pid)

        def reap() -> None:
            loop.remove_reader(descriptor)
            os.close(descriptor)
            if child.has_ended() and self._children.get(tag) is child:
                del self._children[tag]

        loop.add_reader(descriptor, reap)

    def final_usage(self, record: Record) -> Usage:
        """Return the usage of the sandbox's cgroup and disk, and its limit of open files."""
        open_files = 0
        disk_bytes = None
        process = None
        with contextlib.suppress(OSError):
            process = RuntimeState(record).find_process()
        if process is not None:
            process.close()
            with contextlib.suppress(OSError):
                # Execs inherit the limit of the supervisor, which is at most that of the node.
                open_files = _read_open_files_max(process.pid)
            with contextlib.suppress(OSError):
                disk_bytes = (
                    used_disk_bytes(process.pid) if Capability.DISK in self.capabilities else None
                )
        if self._cgroups is None or not RuntimeState(record).cgroup:
            return Usage(disk_bytes=disk_bytes, open_files_max=open_files)
        usage = self._cgroups.usage(RuntimeState(record).cgroup)
        helpers = 1 if process is None else count_threads(process.pid)
        if record.device == DEVICE:
            helpers += 1  # the relay of a network
        return Usage(
            is_counted=True,
            memory_bytes=usage.memory_bytes,
            processes=max(0, usage.processes - helpers),
            oom_kills=usage.oom_kills,
            cpu_ns=usage.cpu_ns,
            memory_limit_bytes=usage.memory_limit_bytes,
            disk_bytes=disk_bytes,
            open_files_max=open_files,
        )

    # ── sweep ──

    async def sweep(self, keep: set[str]) -> list[str]:
        """Remove processes, cgroups and mounts that belong to no sandbox in `keep`.

        This includes cgroups and mounts of the gVisor runtime.
        """
        return await run_in_thread(self._sweep, keep)

    def _sweep(self, keep: set[str]) -> list[str]:
        removed: list[str] = []
        for description, remove in self._leftovers(keep):
            try:
                remove()
            except OSError as error:
                # A process that hangs in the kernel must not prevent the agent from starting. The
                # sweep of the next agent tries again.
                logger.warning(
                    "cannot remove a leftover of a sandbox",
                    extra={"leftover": description, "error": str(error)},
                )
            else:
                removed.append(description)
        return removed

    def _leftovers(self, keep: set[str]) -> Iterator[tuple[str, Callable[[], None]]]:
        """Yield a description of each leftover, and a function that removes it. Processes first."""
        records = self._journal.load()[0]
        for pid, tag in find_supervisors(f"{self._node_id}/"):
            if tag.partition("/")[2] not in keep:
                yield f"process {pid} of {tag}", partial(kill_supervisor, tag)
        if self._cgroups is not None:
            used = {RuntimeState(records[name]).cgroup for name in keep if name in records}
            unused = self._cgroups.names() - keep - used - self._preallocated.cgroups
            for name in sorted(unused):
                yield f"cgroup {name}", partial(self._cgroups.remove, name)
        for path in mount_points_below(self._journal.path):
            if path.relative_to(self._journal.path).parts[0] not in keep:
                yield f"mount {path}", partial(unmount, path)

    async def close(self) -> None:
        """Remove unused resources, and give up the user ids that no sandbox uses."""
        await self._preallocated.close()
        await super().close()


def open_files_max() -> int:
    """Return the highest limit of open files that the kernel allows.

    The supervisor needs it to give each exec the limit of the sandbox.
    """
    return int(read_text("/proc/sys/fs/nr_open"))


def _read_open_files_max(pid: int) -> int:
    """Return the hard limit of a process. `prlimit` needs a capability that agents can lack."""
    with open(f"/proc/{pid}/limits", "rb") as file:
        return next((int(line.split()[4]) for line in file if line.startswith(b"Max open f")), 0)


def _resize_shared_memory(record: Record, size_bytes: int) -> None:
    """Resize /dev/shm of a running sandbox, but not below the size of its files."""
    with contextlib.ExitStack() as stack:
        process = stack.enter_context(
            contextlib.closing(Process(RuntimeState(record).pid, RuntimeState(record).start_ticks))
        )
        mounts = Path(f"/proc/{process.pid}/mountinfo").read_bytes().split(b"\n")
        mount_points = [line.split(b" ")[4] for line in mounts if line]
        if (mount_points.count(b"/dev"), mount_points.count(b"/dev/shm")) != (1, 1):
            return  # a volume or a directory of the node covers it
        root = process.open_root()
        stack.callback(os.close, root)
        directory = open_inside(root, "dev/shm", os.O_PATH)
        stack.callback(os.close, directory)
        status = os.fstatvfs(directory)
        used_bytes = (status.f_blocks - status.f_bfree) * status.f_frsize
        change_option(directory, "size", str(max(size_bytes, used_bytes)))


def open_log(path: Path) -> int:
    """Return a descriptor of an empty file for writing."""
    log = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    if os.fstat(log).st_size:
        os.ftruncate(log, 0)
    return log


def _await_launcher(pipe: int) -> None:
    """Wait until the launcher has answered, at most for `_THREAD_WAIT_MS`."""
    os.set_blocking(pipe, False)
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    poll.poll(_THREAD_WAIT_MS)


async def _read_answer(pipe: io.FileIO, timeout_s: float) -> bytes:
    """Return the launcher's single message; empty if the launcher ends.

    Raises:
        StartTimeoutError: The time is over.
    """
    if (answer := pipe.read(4096)) is not None:
        return answer
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(pipe, is_readable.set)
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await is_readable.wait()
    finally:
        loop.remove_reader(pipe)
    if (answer := pipe.read(4096)) is None:
        raise StartTimeoutError(
            f"the sandbox was not created within {timeout_s:g} s: its node is overloaded, or a "
            "disk does not answer"
        )
    return answer
