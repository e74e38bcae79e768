"""The guest of the runtime `namespaces`. Its processes are processes of the node."""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

from prism_agent.guest.supervisor.client import SupervisorClient
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.processes import count_threads, kill_programs
from prism_agent.linux.process import Process
from prism_agent.linux.process_times import ProcessTimes
from prism_agent.linux.user_namespace import FIRST_ID
from prism_agent.runtime.guest import CpuFootprint, ExecChannel, ExecFiles
from prism_agent.runtime.process_guest import ProcessGuest, SandboxLocation
from prism_contract.threads import run_in_thread


class NamespaceGuest(ProcessGuest):
    """A sandbox whose first process is its supervisor."""

    def __init__(
        self, location: SandboxLocation, execs: ExecChannel, process: Process, *, has_volumes: bool
    ) -> None:
        super().__init__(location, execs, process)
        self._has_volumes = has_volumes

    def may_map_files(self) -> bool:
        """Return whether it has any process besides the supervisor, or may have shared its files.

        A program can pass a file to another sandbox through a socket in a volume.
        """
        cgroups = self._location.cgroups
        if cgroups is None or self._has_volumes:
            return True
        return cgroups.count_processes(self._location.cgroup) != count_threads(self._process.pid)

    @property
    def cpu_footprint(self) -> CpuFootprint:
        """Measures the sandbox through its cgroup, or else through its processes."""
        return self.footprint or ProcessTimes(self._process.pid)

    async def kill_programs(self) -> None:
        """Kill all processes in the sandbox's PID namespace, except for the supervisor."""
        await run_in_thread(kill_programs, self._process)

    def files_bytes(self) -> int:
        """Return the used space of its disk; 0 on a node without root, where it has none."""
        return 0 if self._location.uid == FIRST_ID else super().files_bytes()

    def output_bytes(self) -> int:
        """Return the disk space of the ring files that can still grow."""
        return open_rings_bytes(self._process.pid)


def open_rings_bytes(pid: int) -> int:
    """Return the disk space of the ring files that a supervisor has open.

    This includes deleted ring files, to which background processes still write.
    """
    total = 0
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as entries:
        for entry in entries:
            with contextlib.suppress(OSError):  # the descriptor was closed meanwhile
                if ".ring" in os.readlink(entry.path):
                    total += entry.stat().st_blocks * 512
    return total


class DescriptorChannel:
    """The `ExecChannel` of a supervisor that gets file descriptors through its socket."""

    may_enlarge_input = True

    def __init__(self, socket: Path) -> None:
        self.socket = socket

    def on_connected(self, rings: Path) -> None:
        """Do nothing: the supervisor needs no paths."""

    def hand_over(self, files: ExecFiles, closing: list[int]) -> tuple[Sequence[int], int]:
        """Return descriptors of the command, of the ring, and of a pipe for stdin."""
        command = os.memfd_create("exec", os.MFD_CLOEXEC)
        closing.append(command)
        os.write(command, files.command)
        if not files.has_input or files.has_terminal:
            return (command, files.ring), -1
        read_end, write_end = os.pipe2(os.O_CLOEXEC)
        closing += read_end, write_end
        # Programs that open /dev/stdin need permission, because the pipe belongs to the node's
        # root, who is `nobody` in the sandbox. Only processes that have the pipe can open it.
        os.fchmod(read_end, 0o666)
        os.set_blocking(write_end, False)
        return (command, files.ring, read_end, write_end), write_end

    def withdraw(self, number: int, ring: str) -> bool:
        """Make the ring unusable."""
        del number
        return Ring.withdraw(ring)

    async def open_input(self, client: SupervisorClient, number: int) -> int:
        """Ask the supervisor for the descriptor, which it keeps."""
        return await client.open_stdin(number)

    def end_input(self, number: int) -> None:
        """Do nothing: the supervisor closes its descriptor."""
