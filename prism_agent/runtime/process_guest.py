"""The guest of a sandbox that consists of processes and mounts of the node.

The agent accesses such a sandbox through the node's kernel, which is the fastest way: files through
the root directory of a process, ports through its network namespace, and everything else through
its cgroup.
"""

import contextlib
import errno
import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

from prism_agent.data.disks import freeze
from prism_agent.data.disks.disk import open_top
from prism_agent.data.disks.user import GuestMemory
from prism_agent.guest.files.base import FileAccess, Files
from prism_agent.guest.ports.forward import PortForward
from prism_agent.guest.supervisor.link import SupervisorLink
from prism_agent.linux.cgroup_counters import CgroupCounters
from prism_agent.linux.cgroups import CPU_PERIOD_US, Cgroups, read_field
from prism_agent.linux.process import Process
from prism_agent.runtime.guest import ROOT, CpuFootprint, ExecChannel, Footprint, Usage, User
from prism_agent.runtime.namespace_forward import NamespaceForward
from prism_agent.runtime.node_files.files import NodeFiles
from prism_agent.runtime.node_files.user_database import find_user, is_root
from prism_agent.turns import ProjectWork
from prism_contract.errors import NotServedError, SandboxGoneError
from prism_contract.threads import run_in_thread, start_in_thread


@dataclass(frozen=True, slots=True)
class SandboxLocation:
    """The user id, disk and cgroup by which the node knows a sandbox.

    Attributes:
        uid: The host uid of the sandbox's root user.
        disk: Its own disk.
        cgroups: The cgroups of all sandboxes; None means that this one has none.
        cgroup: The name of its cgroup.
        measure: Returns its usage.
        project: Its project; empty for the default project.
    """

    uid: int
    disk: Path
    cgroups: Cgroups | None
    cgroup: str
    measure: Callable[[], Usage]
    project: str = ""


class ProcessGuest:
    """A `Guest` whose files, and by default whose ports, the node's kernel can access directly.

    Args:
        location: The user id, disk and cgroup of the sandbox.
        execs: How commands reach its supervisor.
        process: Its first process. The guest closes it.
        file_server: The process whose root directory has the sandbox's files; None means `process`.
    """

    def __init__(
        self,
        location: SandboxLocation,
        execs: ExecChannel,
        process: Process,
        file_server: Process | None = None,
    ) -> None:
        self.execs = execs
        self._location = location
        self._process = process
        self._file_server = file_server or process
        #: The thread that looks up users other than root. Programs can block a lookup, so each
        #: sandbox has its own thread.
        self._user_thread: ThreadPoolExecutor | None = None
        self._is_closed = False
        self._counters = (
            None if location.cgroups is None else location.cgroups.counters(location.cgroup)
        )

    @property
    def footprint(self) -> Footprint | None:
        """Measures the sandbox through its cgroup; None if it has no cgroup."""
        cgroups = self._location.cgroups
        name = self._location.cgroup
        if cgroups is None or self._counters is None:
            return None
        return _CgroupFootprint(cgroups, name, self._counters, self.files_bytes, self.output_bytes)

    @property
    def cpu_footprint(self) -> CpuFootprint | None:
        """Measures the sandbox through its cgroup; None if it has no cgroup."""
        return self.footprint

    @property
    def memory(self) -> GuestMemory | None:
        """None: processes of the node cannot be saved."""
        return None

    def files_bytes(self) -> int:
        """Return the used space of the sandbox's disk. Raises OSError while the sandbox ends."""
        return used_disk_bytes(self._file_server.pid)

    def output_bytes(self) -> int:
        """Return the disk space of the exec output: 0, because by default it is in memory."""
        return 0

    async def find_user(self, text: str) -> User:
        """Look up a user in the sandbox's /etc/passwd and /etc/group, read from the node."""
        if is_root(text):
            return ROOT
        if self._is_closed:
            raise SandboxGoneError("the sandbox ended")
        if self._user_thread is None:
            self._user_thread = ThreadPoolExecutor(1, "prism-users")
        work = ProjectWork(self._location.project)
        try:
            # Safe to abandon: the thread only reads, and closes its own descriptors.
            return await start_in_thread(
                work.run, lambda: self._find_user(text), pool=self._user_thread
            )
        finally:
            work.stop()

    def _find_user(self, text: str) -> User:
        root = self._open_root()
        try:
            return find_user(root, text)
        finally:
            os.close(root)

    def _open_root(self) -> int:
        with _translate_process_errors("file access"):
            return self._file_server.open_root()

    def open_files(self, access: FileAccess) -> Files:
        """Begin a file call under the sandbox's root directory."""
        location = self._location
        return NodeFiles(self._open_root(), location.uid, access, project=location.project)

    def connect(self, link: SupervisorLink) -> PortForward:
        """Return a forward that connects inside its network namespace."""
        del link
        with _translate_process_errors("port forwarding"):
            return NamespaceForward(self._process.open_network_namespace())

    def usage(self) -> Usage:
        """Return the sandbox's current resource usage."""
        peak_bytes = 0 if self._counters is None else self._counters.highest_peak()
        return replace(self._location.measure(), peak_memory_bytes=peak_bytes)

    def oom_kills(self) -> int:
        """Return the OOM kills in its cgroup; 0 without a cgroup."""
        return 0 if self._counters is None else self._counters.oom_kills()

    async def freeze(self) -> None:
        """Freeze its cgroup."""
        if self._location.cgroups is None:
            raise OSError(errno.EOPNOTSUPP, "a sandbox without a cgroup cannot be paused")
        await run_in_thread(self._location.cgroups.freeze, self._location.cgroup)

    async def thaw(self) -> None:
        """Thaw its cgroup."""
        if self._location.cgroups is not None:
            await run_in_thread(self._location.cgroups.thaw, self._location.cgroup)

    def freeze_disk(self) -> contextlib.AbstractContextManager[None]:
        """Freeze the file system of its mounted disk."""
        return freeze.frozen(self._location.disk)

    def may_map_files(self) -> bool:
        """Return True: a sandbox's own kernel can keep mappings after its programs have ended."""
        return True

    def open_changes(self) -> int:
        """Open the top directory of its mounted disk."""
        return open_top(self._location.disk, is_mounted=True)

    async def kill_programs(self) -> None:
        """Fail: by default, the node cannot distinguish the programs from the sandbox's kernel."""
        raise OSError(errno.EOPNOTSUPP, "the node does not see the programs of this sandbox")

    def abort(self) -> None:
        """Send SIGKILL to its first process."""
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(signal.SIGKILL)

    async def wait(self) -> None:
        """Wait until its first process has ended."""
        await self._process.wait()

    def close(self) -> None:
        """Close its descriptors, and end its thread after the current work."""
        self._is_closed = True
        self._process.close()
        self._file_server.close()
        if self._counters is not None:
            self._counters.close()
        if self._user_thread is not None:
            self._user_thread.shutdown(wait=False)


@dataclass(frozen=True, slots=True)
class _CgroupFootprint:
    cgroups: Cgroups
    name: str
    counters: CgroupCounters
    measure_files: Callable[[], int]
    measure_output: Callable[[], int]

    def cpu_ns(self) -> int | None:
        return self.counters.cpu_ns()

    def cpu_limit_cores(self) -> float:
        return self.cgroups.cpu_quota_us(self.name) / CPU_PERIOD_US or os.cpu_count() or 1

    def throttled_s(self) -> float:
        return self.cgroups.throttled_periods(self.name) * CPU_PERIOD_US / 1e6

    def threads(self) -> list[int]:
        return self.cgroups.threads(self.name)

    def memory_bytes(self) -> int:
        return self.cgroups.usage(self.name).memory_bytes

    def needed_memory_bytes(self) -> int:
        return self.cgroups.needed_memory(self.name)

    def take_peak_memory_bytes(self) -> int:
        return self.counters.take_peak()

    def reset_peak_memory(self) -> None:
        self.counters.reset_peak()

    def swap_out(self) -> None:
        self.cgroups.swap_out(self.name)

    def files_bytes(self) -> int:
        return self.measure_files()

    def output_bytes(self) -> int:
        return self.measure_output()

    def dirty_bytes(self) -> int:
        return self.cgroups.dirty_bytes(self.name)

    def written_bytes(self) -> int:
        # The counter of a process includes the writes of its children that have ended.
        pids = self.cgroups.pids(self.name)
        return sum(read_field(f"/proc/{pid}/io", "write_bytes:") for pid in pids)

    def kill(self) -> None:
        # The memory is freed only when the processes have exited, which needs CPU time. With twenty
        # busy sandboxes on the node, this took 0.5 s, in which they used up the memory.
        self.cgroups.reserve_cpu(self.name, 1.0)
        self.cgroups.kill(self.name)


@contextlib.contextmanager
def _translate_process_errors(feature: str) -> Iterator[None]:
    """Translate the errors of an access to a process of the sandbox into API errors."""
    try:
        yield
    except ProcessLookupError:
        raise SandboxGoneError("the sandbox ended") from None
    except OSError as error:
        raise NotServedError(f"{feature} on this node ({error.strerror})") from None


def used_disk_bytes(pid: int) -> int:
    """Return the used space of the file system that is the root directory of a process.

    Raises:
        OSError: The process has ended.
    """
    disk = os.statvfs(f"/proc/{pid}/root")
    return (disk.f_blocks - disk.f_bfree) * disk.f_frsize
