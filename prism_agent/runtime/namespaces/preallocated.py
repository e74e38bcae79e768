"""Creates resources for the next sandbox in advance, while no sandbox starts.

No sandbox is started in advance. That would save only 4 to 6 ms, and each setting would need a
second way to apply it to a running sandbox.
"""

import asyncio
import contextlib
import os
import threading
from collections import deque
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import DISK, Disks
from prism_agent.errors import StartError
from prism_agent.linux.cgroups import Cgroups
from prism_agent.runtime.id_ranges import IdRanges, OnlyRange
from prism_agent.runtime.launcher import Launcher
from prism_agent.runtime.limits import cgroup_limits, limits_with_defaults
from prism_agent.runtime.namespaces.sandbox_directory import (
    create_complete_directory,
    prepare_directory,
)
from prism_agent.storage.file_remover import remove_tree
from prism_contract.names import generate_id
from prism_contract.threads import run_in_thread, start_in_thread

#: Delay between a start and the refill. Most starts are finished by then and are not slowed down.
_REFILL_DELAY_S: Final = 0.02
#: Prefix of the names of preallocated cgroups. A cgroup keeps its name when a sandbox takes it.
CGROUP_PREFIX: Final = "cg"
#: The limits of a preallocated cgroup: the defaults.
DEFAULT_LIMITS: Final = cgroup_limits(limits_with_defaults(sandbox_pb2.SandboxSpec()))

DEFAULT_DISK_BYTES: Final = limits_with_defaults(sandbox_pb2.SandboxSpec()).disk_bytes


class PreallocatedResources:
    """Keeps a launcher, a cgroup, and a sandbox directory with a disk ready for the next start.

    Each `take` method works also if nothing is ready. Methods that are marked "thread-safe" may be
    called from any thread, all others only from the event loop.

    Args:
        program: Path of the supervisor program.
        cgroups: The cgroups of the sandboxes; None if there are none.
        directory: Where the directory for the next sandbox is created. A start renames it.
        ids: Allocates user and group ids to the sandboxes.
        disks: Creates disks for the sandboxes; None if they have none.
    """

    def __init__(
        self,
        program: Path,
        cgroups: Cgroups | None,
        directory: Path,
        ids: IdRanges | OnlyRange,
        disks: Disks | None = None,
    ) -> None:
        self._program = program
        self._cgroups = cgroups
        self._directory = directory
        self._ids = ids
        self._disks = disks
        #: Descriptor of the mounted disk in the ready directory; -1 if there is none.
        self._disk = -1
        #: Listening control socket in the ready directory; -1 if no directory is ready.
        self._listener = -1
        #: Held while the directory is created or renamed.
        self._directory_lock = threading.Lock()
        self._launchers: deque[Launcher] = deque()
        #: Unused launchers that were told to end and are not reaped yet.
        self._stopped_launchers: deque[Launcher] = deque()
        self._ready_cgroups: deque[str] = deque()
        #: Name of the cgroup that is being created. It is set before the cgroup exists, so that a
        #: concurrent sweep does not remove it.
        self._new_cgroup = ""
        self._timer: asyncio.TimerHandle | None = None
        self._refilling: asyncio.Future[None] | None = None

    @property
    def cgroups(self) -> set[str]:
        """The names of the cgroups that no sandbox uses yet."""
        return {*self._ready_cgroups, self._new_cgroup} - {""}

    def take_launcher(self) -> Launcher:
        """Return a launcher, and start one if none is ready. Thread-safe.

        Raises:
            OSError: The process limit is reached.
        """
        while self._launchers:
            try:
                launcher = self._launchers.popleft()
            except IndexError:  # another thread took it
                break
            if not launcher.has_ended():
                return launcher
            self.stop_launcher(launcher)
        return self._create_launcher()

    def _create_launcher(self) -> Launcher:
        first_id = self._ids.take()
        try:
            return Launcher(self._program, first_id)
        except BaseException:
            self._ids.release(first_id)
            raise

    def stop_launcher(self, launcher: Launcher) -> None:
        """Tell an unused launcher to exit, and reap the launchers that have exited. Thread-safe."""
        launcher.stop()
        self._ids.release(launcher.first_id)
        self._stopped_launchers.append(launcher)
        for _ in range(len(self._stopped_launchers)):
            with contextlib.suppress(IndexError):
                each = self._stopped_launchers.popleft()
                if not each.has_ended():
                    self._stopped_launchers.append(each)

    def take_cgroup(self) -> str:
        """Return the name of a cgroup with `DEFAULT_LIMITS`; empty if none is ready."""
        return self._ready_cgroups.popleft() if self._ready_cgroups else ""

    def take_directory(self, directory: Path, disk_bytes: int) -> tuple[int, int]:
        """Create a sandbox's directory, from the one that is ready if possible. Thread-safe.

        Returns:
            Two descriptors. The first is the listening control socket, to be passed to the
            supervisor. The second is the mount of the new disk, or -1 if no disk of this size was
            ready.

        Raises:
            OSError: The directory cannot be created, for example because the disk is full.
        """
        # A restarted sandbox has a directory with its files already. A start does not wait for the
        # lock, because it can create the directory itself.
        if (
            self._listener >= 0
            and not directory.exists()
            and self._directory_lock.acquire(blocking=False)
        ):
            try:
                listener = self._listener
                self._listener = -1
                disk = self._disk
                self._disk = -1
                if disk >= 0 and disk_bytes != DEFAULT_DISK_BYTES:
                    # Before the rename, or the sandbox would keep it if the agent is killed.
                    os.close(disk)
                    disk = -1
                    (self._directory / DISK).unlink()
                if listener >= 0:
                    self._directory.rename(directory)
                    return listener, disk
            except OSError:
                os.close(listener)
                if disk >= 0:
                    os.close(disk)
            finally:
                self._directory_lock.release()
        return prepare_directory(directory), -1

    def refill(self) -> None:
        """Create the missing resources after a short delay. Another call restarts the delay."""
        if self._timer is not None:
            self._timer.cancel()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(_REFILL_DELAY_S, self._start_refill)

    def _start_refill(self) -> None:
        self._timer = None
        if self._refilling is None or self._refilling.done():
            self._refilling = start_in_thread(self._create_missing)

    def _create_missing(self) -> None:
        # Ignore errors: the next start creates what is missing, and reports why it fails.
        with contextlib.suppress(OSError, StartError):
            if not self._launchers:
                self._launchers.append(self._create_launcher())
            if self._cgroups is not None and not self._ready_cgroups:
                self._new_cgroup = generate_id(CGROUP_PREFIX)
                _create_cgroup(self._cgroups, self._new_cgroup)
                self._ready_cgroups.append(self._new_cgroup)
                self._new_cgroup = ""
            with self._directory_lock:
                if self._listener < 0:
                    listener = create_complete_directory(self._directory)
                    try:
                        if self._disks is not None:
                            disk = self._directory / DISK
                            self._disks.create(disk, DEFAULT_DISK_BYTES)
                            self._disk = self._disks.mount(disk)
                    except BaseException:
                        os.close(listener)
                        raise
                    self._listener = listener

    async def close(self) -> None:
        """Remove all resources that no sandbox has taken."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._refilling is not None:
            await asyncio.wait({self._refilling})
        while self._launchers:
            self.stop_launcher(self._launchers.popleft())
        if self._listener >= 0:
            os.close(self._listener)
            self._listener = -1
        if self._disk >= 0:
            os.close(self._disk)
            self._disk = -1
        await run_in_thread(remove_tree, self._directory)
        while self._cgroups is not None and self._ready_cgroups:
            await run_in_thread(self._cgroups.remove, self._ready_cgroups.popleft())


def _create_cgroup(cgroups: Cgroups, name: str) -> None:
    try:
        cgroups.create(name, DEFAULT_LIMITS)
    except OSError:
        with contextlib.suppress(OSError):
            cgroups.remove(name)
        raise
