"""The runtime `vm`: starts, finds and ends virtual machines (docs/adr/0160)."""

import asyncio
import contextlib
import errno
import os
import platform
import select
import shutil
import signal
import threading
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Final

import msgspec
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.block_map import BLOCK_BYTES, map_of
from prism_agent.data.disks.disk import DISK, Disks, is_guest_disk
from prism_agent.data.disks.disk_copy import run_copy
from prism_agent.data.disks.saved_machine import (
    SHARED,
    SavedMachine,
    find_saved,
    forget_memory,
    read_header,
    remove_old_tickets,
    saved_blocks,
    ticket_of,
)
from prism_agent.data.images.image import Image, MountedLayer
from prism_agent.errors import BootEndedError, StartError, StartTimeoutError
from prism_agent.limits import START_TIMEOUT_S
from prism_agent.linux import seccomp
from prism_agent.linux.cgroups import Cgroups
from prism_agent.linux.devices.cdi import Edits
from prism_agent.linux.process import Process
from prism_agent.linux.user_namespace import has_root
from prism_agent.network.egress import RESOLV_CONF, namespace_path
from prism_agent.reconciler.model import UP, Phase
from prism_agent.runtime.base import Probe, SandboxDisks, VmSettings
from prism_agent.runtime.cgroup_runtime import CgroupRuntime
from prism_agent.runtime.guest import Guest, Usage
from prism_agent.runtime.id_ranges import IdRanges
from prism_agent.runtime.launcher import LaunchDescriptors, Launcher
from prism_agent.runtime.limits import check_disk_size, limits_with_defaults, shared_memory_bytes
from prism_agent.runtime.namespaces.runtime import open_log
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.runtime.saved_guests import cannot_resume, check_resumable
from prism_agent.runtime.vm import qemu, saving, sizes
from prism_agent.runtime.vm.guest import (
    SYNC_TIMEOUT_S,
    VmGuest,
    read_status,
    restore_header,
    stored_bytes,
    sync_guest,
)
from prism_agent.runtime.vm.kernel import Kernel, find_kernel, load_kernel
from prism_agent.runtime.vm.launch import Launch, SavedMemory
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.journal import Journal, boot_id
from prism_agent.storage.record import Record
from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.threads import run_in_thread
from prism_daemon_base.capabilities import Capability

#: A library that is preloaded into QEMU, so that VMs can be saved and can share their memory.
MEMORY_LIBRARY: Final = Path(__file__).parent / "preload" / "libprism-memory.so"
#: Timeout of a boot. A broken /dev/kvm can make a VM hang.
_BOOT_TIMEOUT_S: Final = {qemu.KVM: 20.0, qemu.EMULATION: 120.0}
#: Time between two checks whether a VM has booted, or has ended.
_POLL_INTERVAL_S: Final = 0.01


class VmRuntime(CgroupRuntime):
    """Runs each sandbox in a virtual machine. Requires root and cgroups.

    Args:
        data: The agent's data directory.
        journal: The records of all sandboxes.
        cgroups: The cgroups of the sandboxes; without them the runtime is not ready.
        settings: The operator's settings.
    """

    name = "vm"
    capabilities = frozenset(
        {
            Capability.PROGRAMS,
            Capability.OWN_KERNEL,
            Capability.PRIVILEGED,
            Capability.NETWORKS,
            Capability.PRIVATE_NETWORKS,
            Capability.DISK,
            Capability.COMMIT,
            Capability.STEP_FILES,
            Capability.VOLUMES,
            Capability.SECRET_FILES,
            Capability.HARDENING,
            Capability.SETUID,
            Capability.FILE_ATTRIBUTES,
            Capability.SPECIAL_FILES,
            Capability.DEV_TTY,
            Capability.LIMITS,
            Capability.PAUSE,
            Capability.MEMORY,
            Capability.SURVIVES_OOM,
        }
    )
    notes = MappingProxyType(
        {
            Capability.PRIVATE_NETWORKS: "other sandboxes can reach a VM only over TCP",
            Capability.DISK: "VM snapshots start only as VMs",
            Capability.NODE_CACHE: "a killed VM loses the writes of its last few seconds",
            Capability.COMMIT: "except while the sandbox is paused",
            Capability.STEP_FILES: "the VM reports its own changes, so its root can fake them",
            Capability.READ_ONLY_FILL: "the start fails; use `:nocopy`, or first mount the "
            "volume read-write to fill it",
            Capability.LIVE_NETWORK: "stop the sandbox first, or create it with `--network egress`",
            Capability.SHARED_LOCKS: "file locks are not visible to other sandboxes",
            Capability.DEVICES: "a VM cannot access the node's devices",
            Capability.LIMITS: "the guest kernel counts against the memory limit, which must be at "
            "least 128 MiB",
            Capability.MEMORY: "except with volumes or the image `host`",
            Capability.PAUSED_FILES: "resume the sandbox first",
            Capability.SHOWS_LIMITS: "`free` and `nproc` show the VM's memory and CPUs",
            Capability.LIVE_MEMORY_LIMIT: "the new limit applies after the next start",
            Capability.LIVE_PROCESS_LIMITS: "the new limits apply after the next start",
        }
    )
    probe_timeout_s = sum(_BOOT_TIMEOUT_S.values()) + 30.0
    slow_launch_s = sum(_BOOT_TIMEOUT_S.values())  # more boots at once would only be slower

    def __init__(
        self, data: DataDirectory, journal: Journal, cgroups: Cgroups | None, settings: VmSettings
    ) -> None:
        # Id ranges are claimed by path, and each runtime uses a different path.
        used = (RuntimeState(record).uid for record in journal.load()[0].values())
        super().__init__(data, journal, cgroups, IdRanges(data.path / "image" / self.name, used))
        self._disks = Disks(data.path / "image", for_guests=True)
        self._settings = settings
        self._accelerator = settings.accelerators[0]
        #: Set by `_prepare`.
        self._kernel: Kernel | None = None
        self._machine = ""
        self._library = self._program.with_name(MEMORY_LIBRARY.name)

    @property
    def memory_format(self) -> str:
        """The format of saved VMs: the processor, and the versions of QEMU and the kernel."""
        return self._machine

    # ── probe ──

    async def probe(self, image: Image) -> Probe:
        """Boot a VM with each accelerator, until one works: /dev/kvm alone proves nothing."""
        problems: list[str] = []
        for accelerator in self._settings.accelerators:
            self._accelerator = accelerator
            result = await super().probe(image)
            if result.ready:
                slow = "the processor is emulated, which is many times slower than KVM"
                notes = [] if self._accelerator == qemu.KVM else [slow, *problems]
                return replace(result, message="; ".join(notes))
            if self._kernel is None:
                return result
            problems.append(f"{self._accelerator} does not work: {result.message}")
        if qemu.EMULATION not in self._settings.accelerators:
            problems.append("to use the slow emulation, add --vm-accelerator=emulation")
        return Probe(ready=False, message="; ".join(problems))

    async def _test(self, image: Image) -> None:
        """Boot a test VM.

        If sandboxes are running, reuse the last result of this boot, because their leases could
        expire during the test.
        """
        result_file = self._program.with_name(f"test-{self._accelerator}")
        records = self._journal.load()[0].values()
        if any(each.boot_id == boot_id() and each.phase in UP for each in records):
            with contextlib.suppress(FileNotFoundError):
                result = result_file.read_text("utf-8", "replace")
                boot, is_complete, problem = result.partition("\n")
                if boot == boot_id() and problem:
                    raise StartError(f"{problem} (tested again at a start without sandboxes)")
                if boot == boot_id() and is_complete:
                    return
        try:
            await super()._test(image)
        except (StartError, OSError, PrismError) as error:
            result_file.write_text(f"{boot_id()}\n{error}", "utf-8")
            raise
        result_file.write_text(f"{boot_id()}\n", "utf-8")

    def _prepare(self) -> str:
        if platform.machine() != "x86_64":
            raise StartError("vm needs a node with an x86-64 processor")
        if not has_root():
            raise StartError("vm needs root, to run each machine as its own users")
        if self._cgroups is None:
            raise StartError("vm needs cgroups, to limit machines; see the node's health")
        version = qemu.find_version()
        qemu.check_file_server()
        if (path := self._settings.kernel or find_kernel()) is None:
            raise StartError(
                "vm needs a kernel in /boot (Debian: apt install linux-image-amd64), or that of "
                "--vm-kernel; in a checkout, run `make vm-kernel`"
            )
        self._filters = (*seccomp.build_filters(), seccomp.build_ioctl_filter(qemu.IOCTL_KINDS))
        super()._prepare()
        self._kernel = load_kernel(path, self._program.with_name("kernel"))
        if self._accelerator == qemu.KVM:
            os.close(os.open("/dev/kvm", os.O_RDWR | os.O_CLOEXEC))
        temporary = shutil.copyfile(MEMORY_LIBRARY, self._library.with_suffix(".new"))
        temporary.chmod(0o444)
        temporary.replace(self._library)
        self._machine = saving.describe_machine(self._accelerator, version, self._kernel.version)
        return f"QEMU {version}, Linux {self._kernel.version}, {self._accelerator}"

    # ── start ──

    async def start(
        self, record: Record, spec: sandbox_pb2.SandboxSpec, disks: SandboxDisks, devices: Edits
    ) -> Guest:
        """Boot a VM or resume a saved one, and wait until its supervisor runs."""
        del devices
        limits = limits_with_defaults(spec)
        sizes.check_memory(limits)
        ticket = ticket_of(disks.writable_disk)
        source = ticket if ticket.exists() else disks.writable_disk
        if saved := find_saved(source):
            is_copy = source != disks.writable_disk and not record.wanted.resumes
            check_resumable(saved, disks, self._machine)
            sizes.check_saved(saved, limits, is_copy=is_copy)
        runtime_state = RuntimeState(record)
        self._ids.release(runtime_state.uid)
        runtime_state.uid = self._ids.take()
        record.boot_id = boot_id()
        runtime_state.cgroup = record.sandbox_id
        runtime_state.shape = sizes.shape(limits, saved)
        runtime_state.memory_bytes = limits.memory_bytes
        if saved:  # a resumed VM keeps the hardware with which it has booted
            runtime_state.memory_bytes = min(limits.memory_bytes, saved.memory_bytes + MIB - 1)
        runtime_state.is_frozen = 0
        runtime_state.base = "" if not saved else DISK if source == disks.writable_disk else SHARED
        # Write the record first: a restarted agent needs it to find the cgroup.
        self._journal.save(record)
        launch = partial(self._launch, record, limits, disks, source, saved)
        try:
            pid, settings = await run_in_thread(launch)
            if saved:
                resume = partial(self._resume, record, source, saved, settings)
                await run_copy(resume, threading.Event(), waits_for_guest=True)
            bridge = Process(pid)
        except ProcessLookupError:
            raise self._ended_early(record) from None
        except OSError as error:
            raise StartError(str(error)) from None
        runtime_state.pid = pid
        runtime_state.start_ticks = bridge.start_ticks
        try:
            await self._wait_for_boot(record, bridge)
        except BaseException:
            bridge.close()
            raise
        self._reap()
        return VmGuest(
            self._location(record), runtime_state, bridge, self._memory(record, bool(saved))
        )

    def _memory(self, record: Record, is_resumed: bool = False) -> saving.VmMemory | None:
        if self._cgroups is None:
            return None
        directory = self._journal.directory(record.sandbox_id)
        sync = partial(sync_guest, directory)
        set_save_limits = partial(sizes.set_save_limits, self._cgroups, self._accelerator, record)
        return saving.VmMemory(
            directory, RuntimeState(record), self._cgroups, sync, set_save_limits, is_resumed
        )

    def _launch(
        self,
        record: Record,
        limits: sandbox_pb2.Limits,
        disks: SandboxDisks,
        source: Path,
        saved: SavedMachine | None,
    ) -> tuple[int, bytes]:
        """Create the cgroup and the disk, and start the jail.

        Returns:
            The pid of the bridge, and the settings for a resumed guest.
        """
        if self._kernel is None or self._cgroups is None:
            raise StartError("runtime vm does not work on this node")
        runtime_state = RuntimeState(record)
        directory = self._journal.directory(record.sandbox_id)
        processors = saved.processors if saved else sizes.processors(limits)
        hardware = qemu.Hardware(self._accelerator, runtime_state.memory_bytes, processors)
        cgroup_limits = sizes.cgroup_limits(hardware, limits.cpu_millicores)
        self._cgroups.create(runtime_state.cgroup, cgroup_limits)
        directory.mkdir(mode=0o700, exist_ok=True)
        disk_bytes = saved.disk_bytes if saved else self._prepare_disk(disks, limits.disk_bytes)
        hardware.disk_bytes = disk_bytes
        if not runtime_state.has_guest_disk:
            runtime_state.has_guest_disk = 1
            self._journal.save(record)
        with contextlib.ExitStack() as stack:
            with LaunchDescriptors() as descriptors:
                descriptors.log = open_log(self._start_log(record))
                launch = self._build_launch(record, limits, disks, hardware, descriptors, saved)
                if launch.can_be_saved:
                    memory = _saved_memory(disks, source, saved) if saved else None
                    launch.enable_saving(self._library, directory, memory)
                pipe, write_end = os.pipe2(os.O_CLOEXEC)
                stack.callback(os.close, pipe)
                settings = ["jail", f"pid={descriptors.add(write_end)}"]
                # The limit must also cover the VM's memory, which is a file too.
                settings.append(f"file-bytes={max(disk_bytes, limits.memory_bytes)}")
                settings += self._process_settings(record, descriptors)
                supervisor = self._program.read_bytes()
                tag = self._tag(record)
                settings += launch.finish(self._kernel, supervisor, directory, tag)
                # A new launcher sees the mounts that were made until now.
                launcher = self._children[tag] = Launcher(self._program, runtime_state.uid)
                launcher.launch(settings, descriptors)
            # The launcher sends its answer in one write, and does not wait for the guest.
            poll = select.poll()
            poll.register(pipe, select.POLLIN)
            if not poll.poll(START_TIMEOUT_S * 1000):
                log = self.read_start_log(record)
                text = f"the machine did not start within {START_TIMEOUT_S:g} s: {log}"
                raise StartTimeoutError(text)
            answer = os.read(pipe, 32)
            if not is_integer(answer):
                raise self._ended_early(record)
        return parse_integer(answer), launch.resume_settings()

    def _resume(self, record: Record, source: Path, saved: SavedMachine, settings: bytes) -> None:
        directory = self._journal.directory(record.sandbox_id)
        try:
            with source.open("rb", buffering=0) as file:
                saving.resume(directory, file.fileno(), saved, settings)
        except OSError as error:
            log = self.read_start_log(record)
            kind = StartTimeoutError if isinstance(error, TimeoutError) else StartError
            raise kind(f"the saved machine does not resume: {error}: {log}") from None

    def _prepare_disk(self, disks: SandboxDisks, size_bytes: int) -> int:
        """Create a disk or grow its file, and return its size. The guest grows the file system."""
        path = disks.writable_disk
        size_bytes -= size_bytes % BLOCK_BYTES
        if not (path.exists() or disks.image.saved):
            self._disks.create(path, size_bytes)
        if not path.is_file() or not is_guest_disk(path):
            raise StartError(
                "this disk is not that of a virtual machine: create the sandbox with the runtime "
                "of the sandbox whose snapshot it is"
            )
        forget_memory(path)  # leftovers of a saved machine that was resumed
        if path.stat().st_size < size_bytes:
            os.truncate(path, size_bytes)
        return path.stat().st_size

    def _build_launch(
        self,
        record: Record,
        limits: sandbox_pb2.Limits,
        disks: SandboxDisks,
        hardware: qemu.Hardware,
        descriptors: LaunchDescriptors,
        saved: SavedMachine | None,
    ) -> Launch:
        launch = Launch(hardware, descriptors)
        launch.add_own_disk(disks.writable_disk, _base_snapshot(disks))
        launch.add_image(disks.image)
        launch.add_mounts(list(self._mount_settings(record, disks, descriptors, launch.add_layer)))
        launch.add_secrets(disks.secrets)
        if limits.shm_size_bytes:  # a saved machine keeps its size, so it is in the digest
            launch.guest_settings.append(f"shm={limits.shm_size_bytes}")
        machine = SavedMachine(
            machine=self._machine,
            disk_bytes=hardware.disk_bytes,
            memory_bytes=hardware.memory_bytes // MIB * MIB,
            processors=hardware.processors,
            # If the sandbox has no network, the network card reaches nothing.
            has_network=bool(record.device or (saved and saved.has_network)),
            mounts=launch.digest_mounts(disks.image, disks.mounted.values()),
        )
        if saved and (saved.mounts != machine.mounts or not launch.can_be_saved):
            raise cannot_resume("it had other volumes, mounts, hardening or secrets as files")
        if saved and saved.has_network != machine.has_network:
            raise cannot_resume("it had no network")
        RuntimeState(record).machine = (
            msgspec.json.encode(machine).decode() if launch.can_be_saved else ""
        )
        if machine.has_network:
            launch.add_network(RESOLV_CONF)
        if record.address:
            directory = self._journal.directory(record.sandbox_id)
            launch.add_private_network(namespace_path(directory), record.address)
        launch.guest_settings += (
            f"sandbox={record.sandbox_id}",
            *self._name_settings(record),
            f"shm={shared_memory_bytes(limits)}",
            f"processes={limits.processes_max}",
            f"open-files={limits.open_files_max}",
        )
        return launch

    async def _wait_for_boot(self, record: Record, bridge: Process) -> None:
        directory = self._start_log(record).parent
        timeout_s = _BOOT_TIMEOUT_S[self._accelerator]
        try:
            async with asyncio.timeout(timeout_s):
                while read_status(directory) is None:
                    if bridge.has_ended():
                        raise BootEndedError(str(self._ended_early(record)))
                    await asyncio.sleep(_POLL_INTERVAL_S)
        except TimeoutError:
            log = self.read_start_log(record)
            text = f"the machine did not boot within {timeout_s:g} s: {log}"
            raise StartTimeoutError(text) from None

    def _ended_early(self, record: Record) -> StartError:
        return StartError(f"the machine ended during its start: {self.read_start_log(record)}")

    # ── adopt and resize ──

    async def adopt(self, record: Record) -> Guest | None:
        """Find a running VM by the pid and start time of its bridge."""
        runtime_state = RuntimeState(record)
        if (bridge := runtime_state.find_process()) is None:
            return None
        memory = self._memory(record)
        if memory is not None:
            with contextlib.suppress(OSError):  # after a failure the VM may hang, as any VM can
                await run_in_thread(memory.finish_save)
        if find_saved(self._journal.directory(record.sandbox_id) / DISK):
            bridge.close()
            return None
        guest = VmGuest(self._location(record), runtime_state, bridge, memory)
        if not runtime_state.is_frozen:
            # The last agent may have been killed while it copied the disk.
            with contextlib.suppress(OSError):
                await guest.thaw()
        return guest

    async def resize(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Change the CPU limit. All other limits apply at the next start."""
        self.limit_cpu(record, spec)
        limits = limits_with_defaults(spec)
        runtime_state = RuntimeState(record)
        if (limits.memory_bytes // MIB, sizes.shape(limits)) != (
            runtime_state.memory_bytes // MIB,  # the memory of a VM is a multiple of this
            runtime_state.shape,
        ):
            raise OSError(
                errno.EOPNOTSUPP,
                "vm applies new limits of memory, processes and open files, and another number of "
                "processors, only after a restart of the sandbox",
            )
        disk = self._journal.directory(record.sandbox_id) / DISK
        wanted_bytes = limits.disk_bytes - limits.disk_bytes % BLOCK_BYTES
        check_disk_size(await run_in_thread(_disk_bytes, disk), wanted_bytes)

    def final_usage(self, record: Record) -> Usage:
        """Return the usage of the VM's cgroup, with the figures that the guest reports."""
        runtime_state = RuntimeState(record)
        if self._cgroups is None or not runtime_state.cgroup:
            return Usage()
        measured = self._cgroups.usage(runtime_state.cgroup)
        directory = self._journal.directory(record.sandbox_id)
        size_bytes = 0
        status = read_status(directory)
        with contextlib.suppress(OSError):
            size_bytes = stored_bytes(directory / DISK)
        return Usage(
            is_counted=True,
            memory_bytes=min(measured.memory_bytes, runtime_state.memory_bytes),
            processes=status.processes if status else 0,
            oom_kills=measured.oom_kills + (status.oom_kills if status else 0),
            cpu_ns=measured.cpu_ns,
            memory_limit_bytes=runtime_state.memory_bytes,
            disk_bytes=status.disk_bytes if status else None,
            stored_bytes=size_bytes,
        )

    # ── kill and delete ──

    async def kill(self, record: Record) -> None:
        """Let the guest kill its programs and write its disk, then kill the VM."""
        runtime_state = RuntimeState(record)
        directory = self._journal.directory(record.sandbox_id)
        may_run = runtime_state.pid and not runtime_state.is_frozen
        bridge = None
        try:
            # A saved VM is stopped, and cannot respond. It still exists if the agent died during
            # the save. Check that first, because `read_status` hides errors.
            if may_run and not find_saved(directory / DISK) and read_status(directory) is not None:
                bridge = runtime_state.find_process()
        except OSError:  # the VM must end even so
            record.has_lost_writes = True
        if bridge is not None:
            with contextlib.closing(bridge), contextlib.suppress(ProcessLookupError, TimeoutError):
                bridge.send_signal(signal.SIGINT)
                record.has_lost_writes = True
                async with asyncio.timeout(SYNC_TIMEOUT_S):
                    await bridge.wait()
                record.has_lost_writes = False
        await super().kill(record)

    def _kill(self, record: Record, *, remove: bool) -> None:
        runtime_state = RuntimeState(record)
        disk = self._journal.directory(record.sandbox_id) / DISK
        super()._kill(record, remove=remove)
        runtime_state.is_frozen = 0
        if runtime_state.has_guest_disk and not remove:
            with contextlib.suppress(FileNotFoundError):
                restore_header(disk)
                if not find_saved(disk):
                    forget_memory(disk)
            disk.with_name(SHARED).unlink(missing_ok=True)
            remove_old_tickets(disk)

    def _kill_without_cgroup(self, record: Record) -> None:
        if RuntimeState(record).cgroup and record.boot_id == boot_id():
            raise OSError(errno.EOPNOTSUPP, "cannot kill the sandbox: this node has no cgroups")

    async def check_and_mark_guest_disk(self, record: Record) -> bool:
        """Restore the disk's header if `kill` has failed to, and return True."""
        runtime_state = RuntimeState(record)
        disk = self._journal.directory(record.sandbox_id) / DISK
        if runtime_state.has_guest_disk and record.phase is Phase.STOPPED:
            if runtime_state.pid:
                await run_in_thread(partial(self._kill, record, remove=False))
            with contextlib.suppress(FileNotFoundError):
                await run_in_thread(restore_header, disk)
        return True

    async def sweep(self, keep: set[str]) -> list[str]:
        """Do nothing: the runtime `namespaces` also removes the cgroups of this runtime."""
        del keep
        return []


def _disk_bytes(disk: Path) -> int:
    """Return the size of a disk, without the memory that follows it in the file of a resumed VM."""
    with disk.open("rb", buffering=0) as file:
        saved = read_header(file.fileno())
    return saved.disk_bytes if saved else disk.stat().st_size


def _base_snapshot(disks: SandboxDisks) -> MountedLayer | None:
    """Return the blob of the base snapshot that backs the disk of a VM, if there is one."""
    if len(disks.image.saved) != map_of(disks.writable_disk).exists():
        raise StartError("its disk has only changes, and the node does not have the rest of it")
    return next(iter(disks.image.saved), None)


def _saved_memory(disks: SandboxDisks, source: Path, saved: SavedMachine) -> SavedMemory:
    """Return the saved memory of a VM, which is in its own disk or in its base snapshot."""
    base = None if source == disks.writable_disk else _base_snapshot(disks)
    open_disk = partial(os.open, source, os.O_RDONLY | os.O_CLOEXEC)
    blocks = saved_blocks(source, saved, is_ticket=base is not None)
    return SavedMemory(open_disk if base is None else base.open_device, saved.memory_offset, blocks)
