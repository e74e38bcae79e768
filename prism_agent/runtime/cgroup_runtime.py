"""Common code of the runtimes that isolate sandboxes."""

import asyncio
import contextlib
import os
import subprocess
from abc import abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import (
    DISK,
    Disks,
    shut_down,
    unwritten_bytes,
    wait_until_discarded,
)
from prism_agent.data.disks.network_volumes import NetworkVolumes
from prism_agent.data.disks.volumes import Volumes
from prism_agent.data.images.image import Image, MountedLayer
from prism_agent.errors import StartError
from prism_agent.guest.supervisor.client import SupervisorClient
from prism_agent.linux.cgroups import Cgroups
from prism_agent.linux.devices.pool import NO_EDITS
from prism_agent.network.egress import RESOLV_CONF, namespace_path
from prism_agent.paths import SUPERVISOR
from prism_agent.runtime.base import Probe, Runtime, SandboxDisks
from prism_agent.runtime.guest import Guest
from prism_agent.runtime.hardening import hardening_settings, hostname, tmpfs_setting
from prism_agent.runtime.id_ranges import IdRanges, OnlyRange
from prism_agent.runtime.launcher import LaunchDescriptors, Launcher
from prism_agent.runtime.layout import (
    create_mount_points,
    image_settings,
    mount_order,
    secret_settings,
    tree_settings,
)
from prism_agent.runtime.limits import limits_with_defaults, tmpfs_bytes
from prism_agent.runtime.process_guest import SandboxLocation
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.storage.directory import DataDirectory
from prism_agent.storage.file_remover import remove_tree
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from prism_contract.errors import PrismError, SandboxGoneError
from prism_contract.hardening import find_hidden_hosts
from prism_contract.names import HOST_IMAGE, generate_id
from prism_contract.threads import run_in_thread
from prism_daemon_base.capabilities import Capability
from prism_daemon_base.seccomp import SeccompError

#: File in a sandbox's directory with the output of the program that starts the sandbox.
START_LOG: Final = "start.log"
#: Only this much of the end of that file is read, because a sandbox may make it very long.
_LOG_BYTES_MAX: Final = 2000
#: A restore lets the kernel flush this much data, because a shutdown writes to the console.
_FLUSHED_BYTES_MAX: Final = 16 * 1024 * 1024
#: The capabilities that a node without cgroups lacks.
NEED_CGROUPS: Final = frozenset(
    {
        Capability.LIMITS,
        Capability.PAUSE,
        Capability.PAUSED_FILES,
        Capability.LIVE_MEMORY_LIMIT,
        Capability.SURVIVES_OOM,
        Capability.SHOWS_LIMITS,
        Capability.LIVE_PROCESS_LIMITS,
    }
)


class CgroupRuntime(Runtime):
    """Base class of runtimes that put each sandbox into a cgroup, and start it with a `Launcher`.

    Args:
        data: The agent's data directory.
        journal: The records of all sandboxes.
        cgroups: The cgroups of the sandboxes; None if this machine has none that can be used.
        ids: Allocates user and group ids to the sandboxes.
    """

    #: Mode of the supervisor program.
    _program_mode = 0o755

    def __init__(
        self,
        data: DataDirectory,
        journal: Journal,
        cgroups: Cgroups | None,
        ids: IdRanges | OnlyRange,
    ) -> None:
        self._journal = journal
        self._cgroups = cgroups
        self._ids = ids
        if cgroups is None:
            self.capabilities -= NEED_CGROUPS
        #: Serializes probes, because a runtime that wraps this one probes it too.
        self._probing = asyncio.Lock()
        self._node_id = data.state.node_id
        #: The supervisor program, and the directory below all layers of an image.
        self._program = data.path / "image" / self.name / SUPERVISOR.name
        self._base = self._program.with_name("base")
        self._disks = Disks(data.path / "image")
        self._volumes = Volumes(data.path, NetworkVolumes.of(data))
        #: The system call filters, as BPF programs.
        self._filters: tuple[bytes, ...] = ()
        #: Launchers that were not reaped yet, by the tags of their sandboxes.
        self._children: dict[str, Launcher] = {}

    # ── probe ──

    async def probe(self, image: Image) -> Probe:
        """Check the requirements, and test the runtime with a sandbox."""
        try:
            async with self._probing:
                version = await run_in_thread(self._prepare)
                await self._test(image)
        except (SeccompError, OSError, StartError, PrismError) as error:
            return Probe(ready=False, message=str(error))
        return Probe(ready=True, message=self._missing_features() or "", version=version)

    async def _test(self, image: Image) -> None:
        """Run the smoke test. Subclasses can override this."""
        await run_smoke_test(self, self._journal, image)

    def _prepare(self) -> str:
        """Check the requirements, and create the files that all sandboxes share.

        Returns:
            The version of the program that isolates sandboxes; empty means that the agent does it
            itself.

        Raises:
            SeccompError, OSError, StartError: A requirement is missing; the text says which.
        """
        if not os.access(SUPERVISOR, os.X_OK):
            raise StartError(f"{SUPERVISOR} is missing: install a C compiler, then reinstall prism")
        create_mount_points(self._base)
        temporary = self._program.with_suffix(".new")
        copy_program(SUPERVISOR, temporary)
        temporary.chmod(self._program_mode)
        # Sandboxes may be running the old copy: it cannot be overwritten, but it can be replaced.
        temporary.replace(self._program)
        return ""

    def _missing_features(self) -> str | None:
        """Describe the features that sandboxes lack on this node; None if they lack none."""
        return None

    # ── start ──

    def _launcher_settings(
        self,
        record: Record,
        disks: SandboxDisks,
        descriptors: LaunchDescriptors,
    ) -> Iterator[str]:
        """Yield the launcher's settings that all runtimes need, and add their descriptors.

        The sandbox's cgroup must exist.
        """
        yield from self._mount_settings(
            record, disks, descriptors, lambda layer: descriptors.add(layer.mount())
        )
        yield from secret_settings(disks.secrets, descriptors.add)
        yield from self._process_settings(record, descriptors)
        yield from self._name_settings(record)
        yield f"resolv={RESOLV_CONF}"
        yield from tree_settings(disks.image, self._base, descriptors.add)

    def _name_settings(self, record: Record) -> Iterator[str]:
        """Yield the settings for the host name. A restorable sandbox keeps its edits of /etc."""
        spec = sandbox_pb2.SandboxSpec.FromString(record.wanted.spec)
        yield f"hostname={hostname(spec, record.wanted)}"
        if spec.on_node_loss == sandbox_pb2.ON_NODE_LOSS_RESTORE:
            yield "keep-names=1"

    def _mount_settings(
        self,
        record: Record,
        disks: SandboxDisks,
        descriptors: LaunchDescriptors,
        add_layer: Callable[[MountedLayer], object],
    ) -> Iterator[str]:
        """Mount the volumes, and yield the launcher's settings for all mounts and the hardening."""
        spec = sandbox_pb2.SandboxSpec.FromString(record.wanted.spec)
        yield from hardening_settings(spec, record.wanted)
        mounts: list[sandbox_pb2.VolumeMount | sandbox_pb2.Mount | sandbox_pb2.Tmpfs]
        mounts = [*disks.volumes, *disks.mounts, *spec.tmpfs]
        # The control plane does not know the volumes of the image.
        if hidden := find_hidden_hosts(spec, (each.path for each in mounts)):
            raise StartError(f"extra_hosts: {hidden}")
        yield from self._volumes.mount_all(
            sorted(mounts, key=lambda each: mount_order(each.path)),
            descriptors.add,
            lambda mount: image_settings(disks.mounted[mount.path], mount.subpath, add_layer),
            lambda tmpfs: tmpfs_setting(tmpfs, tmpfs_bytes(limits_with_defaults(spec))),
            can_fill=record.image not in ("", HOST_IMAGE),
        )

    def _process_settings(self, record: Record, descriptors: LaunchDescriptors) -> Iterator[str]:
        """Yield the launcher's settings for the filters, the network and the cgroups."""
        yield from (f"filter={descriptors.add_data(program)}" for program in self._filters)
        if record.device:
            path = namespace_path(self._journal.directory(record.sandbox_id))
            yield f"network={descriptors.add(os.open(path, os.O_RDONLY | os.O_CLOEXEC))}"
        if self._cgroups is not None:
            yield from (
                f"cgroup={path}" for path in self._cgroups.procs_files(RuntimeState(record).cgroup)
            )

    def _tag(self, record: Record) -> str:
        """Return the text that identifies a sandbox's supervisor in the host's process list."""
        return f"{self._node_id}/{record.sandbox_id}"

    def _start_log(self, record: Record) -> Path:
        """Return the path of the start log."""
        return self._journal.directory(record.sandbox_id) / START_LOG

    def read_start_log(self, record: Record) -> str:
        """Return the end of the output of the last start."""
        path = self._start_log(record)
        try:
            with path.open("rb") as log:
                # Read only the end: an attacker who controls a sandbox's own kernel (gVisor) can
                # make this file arbitrarily long.
                log.seek(max(0, os.fstat(log.fileno()).st_size - _LOG_BYTES_MAX))
                text = log.read(_LOG_BYTES_MAX).decode("utf-8", "replace").strip()
        except OSError:
            text = ""
        return text or "no output"

    def limit_cpu(self, record: Record, spec: sandbox_pb2.SandboxSpec) -> None:
        """Apply the CPU limit to the sandbox's cgroup, and reserve its CPU time."""
        if self._cgroups is not None and RuntimeState(record).cgroup:
            self._cgroups.limit_cpu(
                RuntimeState(record).cgroup, limits_with_defaults(spec).cpu_millicores
            )
            if reserved := spec.limits.reserved_cpu_millicores:
                share = reserved / (1000 * len(os.sched_getaffinity(0)))
                self._cgroups.reserve_cpu(RuntimeState(record).cgroup, min(share, 1.0))

    def _location(self, record: Record) -> SandboxLocation:
        """Return the user id, disk and cgroup of a running sandbox."""
        runtime_state = RuntimeState(record)
        disk = self._journal.directory(record.sandbox_id) / DISK
        cgroups = self._cgroups if runtime_state.cgroup else None
        return SandboxLocation(
            runtime_state.uid,
            disk,
            cgroups,
            runtime_state.cgroup,
            partial(self.final_usage, record),
            record.wanted.project,
        )

    # ── kill and delete ──

    async def kill(self, record: Record) -> None:
        """Kill all processes of a sandbox, and wait until they have ended."""
        await run_in_thread(partial(self._kill, record, remove=False))
        self._reap()

    def _kill(self, record: Record, *, remove: bool) -> None:
        """Kill all processes of a sandbox; with `remove`, also remove its cgroup."""
        if self._cgroups is None or not RuntimeState(record).cgroup:
            self._kill_without_cgroup(record)
        else:
            # A slow launcher is not in the cgroup yet, and would start the sandbox after the kill.
            if launcher := self._children.get(self._tag(record)):
                launcher.kill()
            kill_cgroup = self._cgroups.remove if remove else self._cgroups.kill
            kill_cgroup(RuntimeState(record).cgroup)
        runtime_state = RuntimeState(record)
        self._ids.release(runtime_state.uid)
        runtime_state.uid = runtime_state.pid = 0

    @abstractmethod
    def _kill_without_cgroup(self, record: Record) -> None:
        """Kill all processes of a sandbox that has no cgroup, or whose cgroup cannot be used.

        Raises:
            OSError: They may still run.
        """

    def _reap(self) -> None:
        for tag, child in list(self._children.items()):
            if child.has_ended():
                self._children.pop(tag, None)

    async def discard(self, record: Record) -> None:
        """Kill a sandbox, and unmount its disk without writing much data."""
        await run_in_thread(self._discard, record)

    def _discard(self, record: Record) -> None:
        # When the last process ends, the kernel unmounts the overlays and flushes all new data. To
        # avoid that, shut the disk down first, while the programs are frozen and cannot notice it.
        disk = self._journal.directory(record.sandbox_id) / DISK
        cgroup = RuntimeState(record).cgroup or record.sandbox_id
        with contextlib.suppress(OSError):  # a failure only makes the discard slower
            if self._cgroups is not None:
                # The disk does not count overwritten data, and the cgroup does not count uploads.
                dirty_bytes = max(unwritten_bytes(disk), self._cgroups.dirty_bytes(cgroup))
                if dirty_bytes > _FLUSHED_BYTES_MAX:
                    self._cgroups.freeze(cgroup)
                    shut_down(disk)
        self._kill(record, remove=False)
        wait_until_discarded(disk)

    async def delete(self, record: Record) -> None:
        """Kill a sandbox, and remove its mounts, cgroup and files, but not its record."""
        await run_in_thread(self._delete, record)
        self._reap()

    def _delete(self, record: Record) -> None:
        self._kill(record, remove=True)
        wait_until_discarded(self._journal.directory(record.sandbox_id) / DISK)
        self._remove_files(record)
        RuntimeState(record).cgroup = ""

    async def close(self) -> None:
        """Reap ended processes, and give up the user ids that no sandbox uses."""
        self._reap()
        self._ids.close()

    def _remove_files(self, record: Record) -> None:
        """Remove the contents of the sandbox's directory. Nothing may be mounted there."""
        directory = self._journal.directory(record.sandbox_id)
        for entry in list(os.scandir(directory)) if directory.is_dir() else []:
            if entry.is_dir(follow_symlinks=False):
                remove_tree(directory / entry.name)
            else:
                with contextlib.suppress(FileNotFoundError):
                    os.unlink(entry)


def copy_program(source: Path, target: Path) -> None:
    """Copy a program in another process. Raises OSError.

    If this process wrote the copy, a child that another thread starts would inherit the descriptor
    for a moment. Meanwhile the kernel would refuse to execute the copy, with ETXTBSY.
    """
    command = ["/bin/cp", "--", str(source), str(target)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode != 0:
        raise OSError(done.stderr.strip())


async def run_smoke_test(runtime: Runtime, journal: Journal, image: Image) -> None:
    """Start a sandbox, connect to its supervisor, apply its CPU limit, and remove it.

    Raises:
        StartError, OSError: The runtime does not work on this node.
    """
    record = Record.unassigned(generate_id("probe"), "probe", runtime.name)
    spec = sandbox_pb2.SandboxSpec()
    disks = SandboxDisks(image, journal.directory(record.sandbox_id) / DISK)
    guest: Guest | None = None
    client = SupervisorClient(lambda _: None, lambda: None)
    try:
        guest = await runtime.start(record, spec, disks, NO_EDITS)
        if guest.execs is not None:
            await client.connect(guest.execs.socket)
        runtime.limit_cpu(record, spec)
    except SandboxGoneError:
        log = runtime.read_start_log(record)
        raise StartError(f"the test sandbox ended during its start: {log}") from None
    finally:
        client.close()
        if guest is not None:
            guest.close()
        await runtime.delete(record)
        journal.remove(record.sandbox_id)
