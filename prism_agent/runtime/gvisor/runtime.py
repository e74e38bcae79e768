"""The runtime `gvisor`: sandboxes that each have their own kernel in user space.

The kernel is gVisor's, started with the program `runsc`. It handles all system calls of the code
in the sandbox. On the host, the kernel is an unprivileged process: it is the root of the sandbox's
own range of user ids, and has an empty root directory and a seccomp filter.

The root file system is the same as with the other runtimes: the launcher mounts it on the host
(`guest/supervisor/src/launcher/create.h`), and gVisor's file server passes it on.

The agent uses runsc only to start and to save a sandbox. It connects directly to the supervisor,
and kills and freezes the sandbox with its cgroup. runsc keeps its state in the sandbox's directory.
"""

import asyncio
import contextlib
import copy
import errno
import json
import logging
import os
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Final

import msgspec
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.errors import StartError, StartTimeoutError
from prism_agent.guest.supervisor.output_store import MEMORY, memory_bytes
from prism_agent.linux import seccomp
from prism_agent.linux.cgroups import CgroupLimits, Cgroups
from prism_agent.linux.devices.cdi import Edits
from prism_agent.linux.mounts import ensure_tmpfs, resize_tmpfs, unmount
from prism_agent.linux.process import Process
from prism_agent.linux.user_namespace import has_root
from prism_agent.paths import SUPERVISOR
from prism_agent.runtime.base import SandboxDisks
from prism_agent.runtime.cgroup_runtime import START_LOG, CgroupRuntime
from prism_agent.runtime.guest import Guest, Usage
from prism_agent.runtime.gvisor import bundle as gvisor_bundle
from prism_agent.runtime.gvisor import image, release, save_limits
from prism_agent.runtime.gvisor.commands import CONTAINER
from prism_agent.runtime.gvisor.guest import GvisorGuest
from prism_agent.runtime.gvisor.resuming import Resume, describe_sandbox, find_obstacle
from prism_agent.runtime.gvisor.saving import GvisorMemory, remove_leftovers
from prism_agent.runtime.gvisor.shared_files import SharedChannel, SharedDirectory
from prism_agent.runtime.id_ranges import IdRanges
from prism_agent.runtime.launcher import LaunchDescriptors, Launcher
from prism_agent.runtime.layout import SHARED, SUPERVISOR_INSIDE
from prism_agent.runtime.limits import limits_with_defaults, resize_files
from prism_agent.runtime.process_guest import used_disk_bytes
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.runtime.saved_guests import UNFINISHED, describe_processor
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.file_remover import remove_tree
from prism_agent.storage.journal import Journal, boot_id
from prism_agent.storage.record import Record
from prism_contract.limits import MIB, PROCESSES_DEFAULT
from prism_contract.numerals import parse_integer
from prism_contract.threads import run_in_thread
from prism_daemon_base.capabilities import Capability
from prism_daemon_base.seccomp import Rule

logger = logging.getLogger(__name__)

#: Limit of open files for runsc, which opens files on the host for the sandbox. Each exec has the
#: sandbox's own limit.
_FILES_MAX: Final = 65_536
#: Host threads to allow for each process of the sandbox. With a current release, a process needs
#: about three. If a thread cannot be created, the whole sandbox ends.
_THREADS_PER_PROCESS: Final = 6
#: Host threads to allow for the sandbox's kernel, runsc and its file server.
_OVERHEAD_THREADS: Final = 128
#: An old release gets at least this many host threads. With ptrace, a process keeps one for each
#: thread of the kernel that has ever run it, so the need grows with the square of the processes.
#: A limit that grew like that would let one sandbox take the threads of all others.
_OLD_THREADS_MIN: Final = PROCESSES_DEFAULT * _THREADS_PER_PROCESS
#: An idle gVisor kernel takes 14 MiB; with a limit of 16 MiB it does not start.
_MEMORY_BYTES_MIN: Final = 32 * MIB
_TOO_LITTLE_MEMORY: Final = (
    f"limits.memory_bytes: gvisor needs {_MEMORY_BYTES_MIN // MIB} MiB or more, because the "
    "sandbox's own kernel uses part of it"
)
#: Flags for a current release. The platform is how gVisor intercepts system calls. A resumed
#: sandbox has other user ids and another name, so `resuming.py` compares the bundles itself.
_CURRENT_FLAGS: Final = ("--platform=systrap", "--allow-suid", "--restore-spec-validation=ignore")
#: Flags for an old release, whose platform systrap uses CPU while the sandbox is idle.
_OLD_FLAGS: Final = ("--platform=ptrace",)
#: What an old release cannot do.
NEED_CURRENT_RELEASE: Final = frozenset(
    {Capability.SETUID, Capability.FILE_ATTRIBUTES, Capability.DEV_TTY}
)
#: The note for these capabilities.
_ONLY_CURRENT: Final = f"only with release {release.RECOMMENDED} or later"
#: Flags for all releases.
_FLAGS: Final = (
    # For the supervisor's socket and for standard input. Both are in a directory that only the
    # supervisor can access.
    "--host-uds=all",
    "--host-fifo=open",
    # The agent reads and writes the same files while the sandbox runs.
    "--file-access=shared",
    "--file-access-mounts=shared",
    "--overlay2=none",
    # The launcher has already entered the sandbox's cgroups.
    "--ignore-cgroups",
    "--net-raw=false",
)
#: An old release reads extended attributes in a way that fails with EBADF for symbolic links, which
#: `ls -l` reports as an error. It cannot write them anyway.
_OLD_REFUSED_SYSCALLS: Final = (Rule("fgetxattr", errno.EOPNOTSUPP),)
#: If it can, systrap talks to its stub processes through notifications of seccomp. A freeze of the
#: cgroup interrupts these, and gVisor then kills programs or ends. Without them, it uses futexes.
_CURRENT_REFUSED_SYSCALLS: Final = (seccomp.NO_NOTIFICATIONS,)
#: The index of the process limit in the supervisor's command line.
_PROCESSES_ARGUMENT: Final = 4
_MEMINFO: Final = "meminfo"
_SHARED: Final = "shared"
#: How often to check whether the supervisor listens.
_POLL_INTERVAL_S: Final = 0.002


def _cgroup_limits(limits: sandbox_pb2.Limits, runsc: release.Runsc) -> CgroupLimits:
    threads = limits.processes_max * _THREADS_PER_PROCESS + _OVERHEAD_THREADS
    if not runsc.is_current:
        threads = max(threads, _OLD_THREADS_MIN)
    return CgroupLimits(limits.memory_bytes, threads, limits.cpu_millicores)


class GvisorRuntime(CgroupRuntime):
    """Starts each sandbox with its own gVisor kernel. Requires root and cgroups.

    Args:
        data: The agent's data directory.
        journal: The records of all sandboxes.
        cgroups: The cgroups of the sandboxes; without them the runtime is not ready.
    """

    name = "gvisor"
    capabilities = frozenset(
        {
            Capability.PROGRAMS,
            Capability.OWN_KERNEL,
            Capability.NETWORKS,
            Capability.PRIVATE_NETWORKS,
            Capability.NODE_CACHE,
            Capability.DISK,
            Capability.COMMIT,
            Capability.STEP_FILES,
            Capability.VOLUMES,
            Capability.READ_ONLY_FILL,
            Capability.SECRET_FILES,
            Capability.HARDENING,
            Capability.LIMITS,
            Capability.PAUSE,
            Capability.PAUSED_FILES,
            Capability.LIVE_MEMORY_LIMIT,
            Capability.MEMORY,
            *NEED_CURRENT_RELEASE,
        }
    )
    notes = MappingProxyType(
        {
            Capability.OWN_KERNEL: "a sandbox with a network uses the node's kernel for sockets",
            Capability.SHARED_LOCKS: "file locks are not visible to other sandboxes",
            Capability.DEVICES: "gVisor has no drivers for the devices",
            Capability.MEMORY: "except with volumes, a tmpfs, the image `host`, or a Unix socket "
            f"on its disk; with a network, {_ONLY_CURRENT}",
            Capability.SETUID: _ONLY_CURRENT,
            Capability.FILE_ATTRIBUTES: f"{_ONLY_CURRENT}; programs can set only `user.*`",
            Capability.DEV_TTY: _ONLY_CURRENT,
            Capability.SPECIAL_FILES: "these files exist only inside gVisor's kernel",
            Capability.SURVIVES_OOM: "the whole sandbox stops with `OUT_OF_MEMORY`, and keeps its "
            "files",
            Capability.SHOWS_LIMITS: "only `free` shows a limit, as it was at the last start",
            Capability.LIVE_NETWORK: "stop the sandbox first, or create it with `--network egress`",
            Capability.LIVE_PROCESS_LIMITS: "the new limits apply after the next start",
        }
    )

    def __init__(self, data: DataDirectory, journal: Journal, cgroups: Cgroups | None) -> None:
        # Id ranges are claimed by path: `namespaces` uses the data directory, and this runtime a
        # subdirectory.
        used = (RuntimeState(record).uid for record in journal.load()[0].values())
        super().__init__(data, journal, cgroups, IdRanges(journal.path, used))
        #: Empty until the probe has found a runsc.
        self._runsc = release.Runsc(path="", version="", date=0)
        self._memory_format = ""

    @property
    def memory_format(self) -> str:
        """The format of saved sandboxes. gVisor resumes only the checkpoints of its own release."""
        return self._memory_format

    def _prepare(self) -> str:
        if not has_root():
            raise StartError("gvisor needs root, to run each sandbox as its own users")
        if self._cgroups is None:
            raise StartError(
                "gvisor needs cgroups, to kill sandboxes reliably; see the node's health"
            )
        self._runsc = release.find_runsc()
        if self._runsc.is_current:
            self._filters = (seccomp.build_filter(_CURRENT_REFUSED_SYSCALLS),)
        else:
            self.capabilities -= NEED_CURRENT_RELEASE
            self._filters = (seccomp.build_filter(_OLD_REFUSED_SYSCALLS),)
        super()._prepare()
        (self._base / SHARED.lstrip("/")).mkdir(exist_ok=True)
        (self._base / SUPERVISOR_INSIDE.lstrip("/")).touch()
        self._memory_format = f"gvisor-{self._runsc.version}/{describe_processor()}/{image.FORMAT}"
        return self._runsc.version

    def _missing_features(self) -> str | None:
        return self._runsc.warning

    # ── start ──

    async def start(
        self, record: Record, spec: sandbox_pb2.SandboxSpec, disks: SandboxDisks, devices: Edits
    ) -> Guest:
        """Start a sandbox, or resume a saved one. A sandbox that has run still has its files."""
        limits = limits_with_defaults(spec)
        if limits.memory_bytes < _MEMORY_BYTES_MIN:
            raise StartError(_TOO_LITTLE_MEMORY)
        del devices
        resume = Resume.find(record, disks, self._memory_format, limits)
        runtime_state = RuntimeState(record)
        runtime_state.memory_bytes = limits.memory_bytes
        runtime_state.frozen_ms = 0
        self._ids.release(runtime_state.uid)
        runtime_state.uid = self._ids.take()
        record.boot_id = boot_id()
        runtime_state.cgroup = record.sandbox_id
        # Write the record first: a restarted agent needs it to find the cgroup and the mounts.
        self._journal.save(record)
        try:
            launcher = await run_in_thread(self._launch, record, spec, disks, resume)
            if resume is None:
                return await self._wait_until_started(record, launcher, disks.start_timeout_s)
            try:
                timeout_s = disks.start_timeout_s + resume.loading_s
                return await self._wait_until_started(record, launcher, timeout_s, is_resumed=True)
            finally:
                await run_in_thread(resume.finish, self._shared(record), launcher.exit_code)
        except (OSError, RecursionError) as error:
            # RecursionError: An attacker who controlled the sandbox's kernel may have created more
            # nested directories than can be removed. Their memory is freed with the sandbox.
            raise StartError(str(error)) from None

    def _launch(
        self,
        record: Record,
        spec: sandbox_pb2.SandboxSpec,
        disks: SandboxDisks,
        resume: Resume | None,
    ) -> Launcher:
        """Create the sandbox's cgroup, disk and bundle, and start runsc."""
        limits = limits_with_defaults(spec)
        if resume is not None:  # the sandbox's kernel keeps its limit
            limits = copy.copy(limits)
            limits.processes_max = resume.layout.processes_max
        runtime_state = RuntimeState(record)
        directory = self._journal.directory(record.sandbox_id)
        if self._cgroups is not None:
            self._cgroups.create(runtime_state.cgroup, _cgroup_limits(limits, self._runsc))
        self._create_shared_directory(record, limits)
        remove_leftovers(directory)
        for name in ("bundle", "runsc"):
            remove_tree(directory / name, ignore_errors=True)
            (directory / name).mkdir(mode=0o700)
        bundle = gvisor_bundle.settings_for(record, disks, limits, self._arguments(record, limits))
        gvisor_bundle.write_bundle(directory / "bundle", bundle)
        meminfo = gvisor_bundle.meminfo(limits.memory_bytes)
        (directory / "bundle" / _MEMINFO).write_text(meminfo, encoding="ascii")
        machine = describe_sandbox(record, disks, bundle, self._memory_format)
        obstacle = find_obstacle(record, disks, self._runsc)
        runtime_state.obstacle = obstacle or ""
        runtime_state.machine = "" if obstacle else msgspec.json.encode(machine).decode()
        if resume is None:
            os.link(self._program, directory / "bundle" / image.SUPERVISOR)
        else:
            resume.prepare(machine, obstacle, self._shared(record), bundle.hostname)
        with LaunchDescriptors() as descriptors:
            descriptors.log = os.open(
                self._start_log(record), os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600
            )
            disk = self._disks.open(disks.writable_disk, limits.disk_bytes)
            settings = [f"disk={descriptors.add(disk)}"]
            settings += self._launcher_settings(record, disks, descriptors)
            settings += self._settings(record, resumes=resume is not None)
            # A new launcher sees the mounts that were made until now.
            launcher = Launcher(SUPERVISOR, runtime_state.uid)
            self._children[self._tag(record)] = launcher
            if resume is not None:
                resume.use_up()
            launcher.launch(settings, descriptors)
        return launcher

    def _create_shared_directory(self, record: Record, limits: sandbox_pb2.Limits) -> None:
        output = self._output_directory(record)
        # Create both with this mode: `parents=True` would use the umask for the first one.
        output.parent.mkdir(mode=0o700, exist_ok=True)
        output.mkdir(mode=0o700, exist_ok=True)
        ensure_tmpfs(output, memory_bytes(limits), 0)
        output.chmod(0o700)
        remove_tree(output / _SHARED, ignore_errors=True)
        (output / _SHARED).mkdir(mode=0o700)
        os.chown(output / _SHARED, RuntimeState(record).uid, RuntimeState(record).uid)

    def _settings(self, record: Record, *, resumes: bool) -> Iterator[str]:
        """Yield the launcher's settings that only this runtime needs."""
        directory = self._journal.directory(record.sandbox_id)
        yield f"open-files={_FILES_MAX}"
        stage = gvisor_bundle.STAGE
        yield from (f"bind={directory / 'bundle'}", f"at={stage}/bundle")
        yield from (f"bind={directory / 'bundle' / _MEMINFO}", "at=/proc/meminfo")
        yield from (f"bind={directory / 'bundle' / image.SUPERVISOR}", f"at={stage}/supervisor")
        yield from (f"share={directory / 'runsc'}", f"at={stage}/runsc")
        yield from (f"share={self._shared_directory(record)}", f"at={stage}/shared")
        yield f"program={self._runsc.path}"
        release_flags = _CURRENT_FLAGS if self._runsc.is_current else _OLD_FLAGS
        command = ["restore", f"--image-path={stage}/bundle"] if resumes else ["run"]
        for argument in (
            *("runsc", f"--root={stage}/runsc", *release_flags, *_FLAGS),
            *(_network(record), *command, "--detach", f"--bundle={stage}/bundle"),
            *(f"--pid-file={stage}/runsc/pid", CONTAINER),
        ):
            yield f"argument={argument}"

    def _arguments(self, record: Record, limits: sandbox_pb2.Limits) -> tuple[str, ...]:
        return (
            *(SUPERVISOR_INSIDE, "supervise", SHARED),
            # gVisor allows one process more than this limit.
            *(str(limits.open_files_max), str(max(1, limits.processes_max - 1))),
            self._tag(record),
        )

    async def _wait_until_started(
        self, record: Record, launcher: Launcher, timeout_s: float, *, is_resumed: bool = False
    ) -> Guest:
        """Wait until runsc has ended and the supervisor listens."""
        runtime_state = RuntimeState(record)
        try:
            async with asyncio.timeout(timeout_s):
                await _wait_for_exit(launcher)
                runtime_state.pid = self._read_pid(record)
                runtime_state.start_ticks = 0
                guest = self._find(record, is_resumed=is_resumed)
                if guest is None:
                    raise StartError(
                        f"the sandbox ended during its start: {self.read_start_log(record)}"
                    )
                await self._wait_until_listening(record, guest)
                return guest
        except TimeoutError:
            raise StartTimeoutError(f"runsc timed out: {self.read_start_log(record)}") from None

    def _read_pid(self, record: Record) -> int:
        path = self._journal.directory(record.sandbox_id) / "runsc" / "pid"
        try:
            return int(path.read_text(encoding="ascii"))
        except (OSError, ValueError):
            raise StartError(f"runsc failed: {self.read_start_log(record)}") from None

    async def _wait_until_listening(self, record: Record, guest: GvisorGuest) -> None:
        """Wait until the supervisor's socket exists; then the supervisor listens."""
        try:
            while not _exists_no_follow(guest.execs.socket):
                if guest.has_ended():
                    raise StartError(
                        f"the sandbox ended during its start: {self.read_start_log(record)}"
                    )
                await asyncio.sleep(_POLL_INTERVAL_S)
        except BaseException:
            guest.close()
            raise

    def _output_directory(self, record: Record) -> Path:
        """Return the directory for output, which the sandbox's kernel writes to.

        It is a tmpfs, so an attacker who controls the kernel cannot fill the node's disk.
        """
        return self._journal.directory(record.sandbox_id) / "execs" / MEMORY

    def _start_log(self, record: Record) -> Path:
        # The log is in the limited file system, because the sandbox's kernel keeps it open as its
        # standard output.
        return self._output_directory(record) / START_LOG

    def _shared_directory(self, record: Record) -> Path:
        return self._output_directory(record) / _SHARED

    def _shared(self, record: Record) -> SharedDirectory:
        return SharedDirectory(self._shared_directory(record), RuntimeState(record).uid)

    # ── adopt and resize ──

    async def adopt(self, record: Record) -> Guest | None:
        """Find a running sandbox by the pid and start time of its kernel."""
        guest = self._find(record)
        if guest is not None:
            with contextlib.suppress(OSError):  # the sandbox was killed
                await run_in_thread(guest.memory.finish_save)
        return guest

    def _find(self, record: Record, *, is_resumed: bool = False) -> GvisorGuest | None:
        runtime_state = RuntimeState(record)
        if self._cgroups is None or (kernel := runtime_state.find_process()) is None:
            return None
        runtime_state.start_ticks = kernel.start_ticks
        try:
            file_server = self._find_file_server(record)
        except (OSError, ValueError, KeyError, TypeError) as error:
            kernel.close()
            if isinstance(error, OSError) and error.errno in (errno.EMFILE, errno.ENFILE):
                raise  # the sandbox may well run
            return None
        memory = GvisorMemory(
            self._journal.directory(record.sandbox_id),
            runtime_state,
            self._cgroups,
            SharedChannel(self._shared(record)),
            self._runsc.path,
            self._memory_format,
            partial(self._set_save_limits, record),
            is_resumed,
        )
        return GvisorGuest(
            self._location(record), memory, kernel, file_server, has_network=bool(record.device)
        )

    def _find_file_server(self, record: Record) -> Process:
        """Return gVisor's file server ("gofer"), whose root directory is the sandbox's file tree.

        runsc writes its pid to a state file.
        """
        directory = self._journal.directory(record.sandbox_id) / "runsc"
        (state,) = directory.glob("*.state")
        pid = int(json.loads(state.read_bytes())["goferPid"])
        # A later process with the same pid would not be in the sandbox's cgroup.
        if self._cgroups is None or pid not in self._cgroups.pids(RuntimeState(record).cgroup):
            raise ProcessLookupError(pid)
        return Process(pid)

    async def resize(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Change the limits of the sandbox's cgroup, and the space for the output of its execs."""
        self.limit_cpu(record, spec)  # first, because other limits can be refused
        await run_in_thread(self._resize, record, limits_with_defaults(spec))

    def _resize(self, record: Record, limits: sandbox_pb2.Limits) -> None:
        if limits.memory_bytes < _MEMORY_BYTES_MIN:
            raise OSError(errno.EOPNOTSUPP, _TOO_LITTLE_MEMORY)
        directory = self._journal.directory(record.sandbox_id)
        arguments = gvisor_bundle.arguments_in(directory / "bundle")
        state = RuntimeState(record)
        if not (directory / UNFINISHED).exists():  # else the end of the save sets them
            held = copy.copy(limits)
            if self._cgroups and state.cgroup and 0 < state.memory_bytes <= limits.memory_bytes:
                # The sandbox may still need what a save has added: see `save_limits.after_save`.
                now_bytes = self._cgroups.usage(state.cgroup).memory_limit_bytes
                held.memory_bytes = max(limits.memory_bytes, now_bytes)
            self._set_cgroup_limits(record, held)
        state.memory_bytes = limits.memory_bytes
        if os.path.ismount(self._output_directory(record)):
            resize_tmpfs(self._output_directory(record), memory_bytes(limits), "exec outputs")
        if arguments != self._arguments(record, limits):
            raise OSError(
                errno.EOPNOTSUPP,
                "gvisor applies new limits of processes and open files only after a restart of the "
                "sandbox",
            )
        resize_files(directory, limits)

    def _started_processes_max(self, record: Record) -> int:
        bundle = self._journal.directory(record.sandbox_id) / "bundle"
        return parse_integer(gvisor_bundle.arguments_in(bundle)[_PROCESSES_ARGUMENT]) + 1

    def _set_cgroup_limits(self, record: Record, limits: sandbox_pb2.Limits) -> None:
        if self._cgroups is not None and RuntimeState(record).cgroup:
            # The kernel keeps the process limit of its start, and ends if it lacks host threads.
            live_limits = copy.copy(limits)
            live_limits.processes_max = self._started_processes_max(record)
            cgroup_limits = _cgroup_limits(live_limits, self._runsc)
            self._cgroups.set_limits(RuntimeState(record).cgroup, cgroup_limits)

    def _set_save_limits(self, record: Record, during_save: bool) -> int:
        """See `GvisorMemory`."""
        spec = sandbox_pb2.SandboxSpec.FromString(record.wanted.spec)
        limits = copy.copy(limits_with_defaults(spec))
        processes_max = self._started_processes_max(record)
        if during_save and processes_max > max(2, limits.processes_max):
            raise OSError(errno.EINVAL, "its process limit was lowered: raise it, or restart it")
        state = RuntimeState(record)
        limits.memory_bytes = state.memory_bytes
        try:
            if during_save:
                limits.memory_bytes = save_limits.during_save(state.memory_bytes)
                limits.cpu_millicores += 1000
            elif self._cgroups:
                usage = self._cgroups.needed_memory(state.cgroup), save_limits.read_heap(state.pid)
                limits.memory_bytes = save_limits.after_save(state.memory_bytes, *usage)
            self._set_cgroup_limits(record, limits)
        except OSError as error:
            if during_save:
                raise
            logger.warning("cannot lower the limits after a save", extra={"error": str(error)})
            # Version 1 of cgroups refuses a limit at which version 2 kills the sandbox.
            if self._cgroups and self._cgroups.needed_memory(state.cgroup) > limits.memory_bytes:
                self._cgroups.kill(state.cgroup)
        return processes_max

    # ── kill and delete ──

    def _kill(self, record: Record, *, remove: bool) -> None:
        super()._kill(record, remove=remove)
        remove_leftovers(self._journal.directory(record.sandbox_id))

    def _kill_without_cgroup(self, record: Record) -> None:
        if RuntimeState(record).cgroup and record.boot_id == boot_id():
            # Only the cgroup can kill all processes reliably. After a reboot none of them exists.
            raise OSError(errno.EOPNOTSUPP, "cannot kill the sandbox: this node has no cgroups")

    def _remove_files(self, record: Record) -> None:
        unmount(self._output_directory(record))
        super()._remove_files(record)

    def final_usage(self, record: Record) -> Usage:
        """Return the usage of the sandbox's cgroup, which includes its kernel.

        The number of processes is unknown, because only the sandbox's kernel knows it.
        """
        if self._cgroups is None or not RuntimeState(record).cgroup:
            return Usage()
        measured = self._cgroups.usage(RuntimeState(record).cgroup)
        usage = Usage(
            is_counted=True,
            memory_bytes=measured.memory_bytes,
            oom_kills=measured.oom_kills,
            cpu_ns=measured.cpu_ns,
            memory_limit_bytes=measured.memory_limit_bytes,
        )
        with contextlib.suppress(ProcessLookupError, OSError, ValueError, KeyError, TypeError):
            file_server = self._find_file_server(record)
            try:
                return replace(usage, disk_bytes=used_disk_bytes(file_server.pid))
            finally:
                file_server.close()
        return usage

    async def sweep(self, keep: set[str]) -> list[str]:
        """Do nothing: the runtime `namespaces` also removes cgroups and mounts of this runtime."""
        del keep
        return []


def _network(record: Record) -> str:
    """Return the runsc flag for the network: only a loopback, or the prepared namespace.

    In a prepared namespace, the sandbox uses the network stack of the host's kernel. gVisor's own
    stack writes packets directly to the device, and so would bypass the firewall's output chain.
    """
    return "--network=host" if record.device else "--network=none"


def _exists_no_follow(path: Path) -> bool:
    """Return whether a file exists, without following a link that the sandbox may have made."""
    return os.path.lexists(path)


async def _wait_for_exit(child: Launcher) -> None:
    """Wait until a child process has ended, and reap it."""
    with contextlib.suppress(ProcessLookupError):
        process = Process(child.pid)
        try:
            await process.wait()
        finally:
            process.close()
    child.has_ended()
