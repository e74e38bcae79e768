"""The guest of the runtime `vm`. The node sees only the processes of QEMU and the bridge."""

import asyncio
import contextlib
import errno
import os
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from prism_agent import limits
from prism_agent.data.disks.block_map import map_of
from prism_agent.data.disks.disk import GUEST_HEADER
from prism_agent.data.disks.disk_copy import disk_data_bytes
from prism_agent.data.disks.saved_machine import read_header
from prism_agent.data.disks.user import GuestMemory
from prism_agent.guest.files.base import FileAccess, Files
from prism_agent.guest.ports.forward import PortForward
from prism_agent.guest.supervisor.link import SupervisorLink
from prism_agent.linux.guest_calls import ROOT_DESCRIPTOR, GuestSystem
from prism_agent.linux.kernel import current
from prism_agent.linux.network_namespace import run_in_new_thread
from prism_agent.linux.process import Process
from prism_agent.runtime.framed_forward import FramedForward
from prism_agent.runtime.guest import ROOT, User
from prism_agent.runtime.namespaces.guest import DescriptorChannel, open_rings_bytes
from prism_agent.runtime.namespaces.sandbox_directory import CONTROL_SOCKET
from prism_agent.runtime.node_files.files import NodeFiles
from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.user import become_user
from prism_agent.runtime.node_files.user_database import find_user, is_root
from prism_agent.runtime.process_guest import ProcessGuest, SandboxLocation
from prism_agent.runtime.runtime_state import RuntimeState
from prism_contract.errors import PrismError, QueueFullError, SandboxGoneError, WrongStateError
from prism_formats.archive.system import redirect

#: Files in the sandbox's directory: the bridge's socket for streams, and the guest's status.
STREAMS_SOCKET: Final = "streams"
STATUS: Final = "status"
_STATUS: Final = struct.Struct("=3Q")
#: Timeout for one system call of a guest that is not paused. The call may block while image data is
#: fetched.
_CALL_TIMEOUT_S: Final = 90.0
#: Timeout for a guest to flush its data to the disk.
SYNC_TIMEOUT_S: Final = 20.0
#: Time for an ended file call to remove its unfinished files.
_CLEAN_UP_S: Final = 5.0
#: Maximum number of ended file calls per VM whose cleanup is still running. Each has a thread,
#: which no other limit counts.
_STREAMS_IN_CLEANUP_MAX: Final = limits.FILE_CALLS_MAX
#: A watch polls the guest for this long, and then checks whether it has been ended.
_WATCH_POLL_S: Final = 0.5
#: The threads of file calls need no privileges on the node. As this user, they have none.
_NOBODY: Final = User(65_534, 65_534)


class _BridgeChannel(DescriptorChannel):
    """The `ExecChannel` of a bridge, which passes each exec on to its machine."""

    #: The pipe is outside of the machine, so a saved machine does not have its content.
    may_enlarge_input = False

    def withdraw(self, number: int, ring: str) -> bool:
        """Return False: the supervisor in the machine has its own copy of the files."""
        del number, ring
        return False


class Status(NamedTuple):
    """The last status that a guest has reported. It is untrusted, and only shown to its owner."""

    oom_kills: int
    processes: int
    disk_bytes: int


def read_status(directory: Path) -> Status | None:
    """Return the status of the VM in a sandbox's directory; None if it has not booted."""
    try:
        with (directory / STATUS).open("rb", buffering=0) as file:
            oom_kills, processes, disk_bytes = _STATUS.unpack(file.read(_STATUS.size))
    except (OSError, struct.error):
        return None
    # The values must fit into the fields of the API, also when they are added up.
    return Status(oom_kills % 2**31, processes % 2**31, disk_bytes % 2**48)


def stored_bytes(disk: Path) -> int:
    """Return the disk space of the files that QEMU can write: a disk and its block map."""
    files = (disk, map_of(disk)) if map_of(disk).exists() else (disk,)
    return sum(map(disk_data_bytes, files))


def restore_header(disk: Path) -> None:
    """Write the header of a VM's disk if QEMU has changed it. QEMU must not run meanwhile."""
    with disk.open("r+b", buffering=0) as file:
        if file.read(len(GUEST_HEADER)) != GUEST_HEADER and read_header(file.fileno()) is None:
            os.pwrite(file.fileno(), GUEST_HEADER, 0)
            os.fsync(file.fileno())


def open_stream(directory: Path) -> socket.socket:
    """Return a new stream to the VM in a sandbox's directory. It does not block.

    Raises:
        SandboxGoneError: The VM has ended.
        QueueFullError: The bridge's backlog of new streams is full.
    """
    with contextlib.ExitStack() as undo:
        stream = undo.enter_context(socket.socket(socket.AF_UNIX))
        stream.setblocking(False)
        try:
            # Through a descriptor, since the path may be too long for a socket address.
            descriptor = os.open(directory / STREAMS_SOCKET, os.O_PATH | os.O_CLOEXEC)
            try:
                stream.connect(f"/proc/self/fd/{descriptor}")
            finally:
                os.close(descriptor)
        except BlockingIOError:
            raise QueueFullError("the sandbox has too many new calls", retry_after_s=1.0) from None
        except (FileNotFoundError, ConnectionError):
            raise SandboxGoneError("the sandbox ended") from None
        undo.pop_all()
        return stream


def _interrupt(stream: socket.socket) -> None:
    """Shut a stream down, which also wakes a thread that is blocked on it."""
    with contextlib.suppress(OSError):
        stream.shutdown(socket.SHUT_RDWR)


def sync_guest(directory: Path) -> None:
    """Tell the guest of a sandbox to sync its file systems. Blocking. Raises OSError."""
    try:
        with open_stream(directory) as stream, contextlib.ExitStack() as stack:
            # One timeout for the whole exchange: a hostile guest can send each byte just in time.
            timer = threading.Timer(SYNC_TIMEOUT_S, _interrupt, (stream,))
            timer.start()
            stack.callback(timer.join)
            stack.callback(timer.cancel)
            stream.setblocking(True)
            system = GuestSystem(stream, lambda: False)
            system.begin()
            system.sync()
    except PrismError as error:
        text = f"the sandbox failed to sync its disk: {error.message}"
        raise OSError(errno.EIO, text) from None


class VmGuest(ProcessGuest):
    """A sandbox whose first process on the node is the bridge to its VM.

    Args:
        location: The user id, disk and cgroup of the sandbox.
        runtime_state: The runtime-specific part of the sandbox's record.
        bridge: The bridge. The guest closes it.
        memory: Saves the VM with its memory.
    """

    def __init__(
        self,
        location: SandboxLocation,
        runtime_state: RuntimeState,
        bridge: Process,
        memory: GuestMemory | None,
    ) -> None:
        self._directory = location.disk.parent
        super().__init__(location, _BridgeChannel(self._directory / CONTROL_SOCKET), bridge)
        self._runtime_state = runtime_state
        self._memory = memory
        #: Serializes user lookups, because each lookup needs a thread.
        self._user_lookup_lock = asyncio.Lock()
        #: The streams of ended calls that still clean up, oldest first.
        self._streams_in_cleanup: deque[socket.socket] = deque()

    @property
    def memory(self) -> GuestMemory | None:
        """The object that saves the VM with its memory."""
        return self._memory

    def files_bytes(self) -> int:
        """Return the space that the disk takes on the node, regardless of the guest's report."""
        return stored_bytes(self._location.disk)

    def output_bytes(self) -> int:
        """Return the disk space of the ring files that can still grow."""
        return open_rings_bytes(self._process.pid)

    async def find_user(self, text: str) -> User:
        """Find a user in the guest's /etc/passwd and /etc/group."""
        if is_root(text):
            return ROOT
        async with self._user_lookup_lock:
            call = self._begin_call(FileAccess())
            try:
                return await call.run(lambda _: find_user(ROOT_DESCRIPTOR, text))
            finally:
                call.end()

    def open_files(self, access: FileAccess) -> Files:
        """Begin a file call. It waits while the guest is frozen."""
        return self._begin_call(access)

    def _begin_call(self, access: FileAccess) -> "_GuestFiles":
        stream = open_stream(self._directory)
        return _GuestFiles(
            stream,
            self._location,
            access,
            lambda: bool(self._runtime_state.is_frozen),
            self._streams_in_cleanup,
        )

    def connect(self, link: SupervisorLink) -> PortForward:
        """Return a port forwarder that goes through the guest's supervisor."""
        del link
        return _StreamForward(self._directory)

    def oom_kills(self) -> int:
        """Return the OOM kills in the guest, and those of QEMU on the node."""
        status = read_status(self._directory)
        return super().oom_kills() + (status.oom_kills if status else 0)

    async def freeze(self) -> None:
        """Sync the guest's disk, then freeze QEMU. The sync protects data if the VM is killed."""
        if not self._runtime_state.is_frozen:
            # A guest that does not answer must not prevent its pause.
            with contextlib.suppress(OSError):
                await run_in_new_thread(partial(sync_guest, self._directory))
        await super().freeze()
        self._runtime_state.is_frozen = 1

    async def thaw(self) -> None:
        """Thaw QEMU."""
        await super().thaw()
        self._runtime_state.is_frozen = 0

    def open_changes(self) -> int:
        """Open a stream to the guest, which reads its own disk."""
        if self._runtime_state.is_frozen:
            raise WrongStateError("a paused virtual machine cannot tell its changes: resume it")
        return open_stream(self._directory).detach()

    @contextlib.contextmanager
    def freeze_disk(self) -> Iterator[None]:
        """Tell the guest to sync its disk, then freeze QEMU.

        A copy of the disk is then consistent, because ext4 replays its journal.
        """
        cgroups = self._location.cgroups
        name = self._location.cgroup
        with contextlib.ExitStack() as stack:
            if cgroups is not None and not self._runtime_state.is_frozen:
                sync_guest(self._directory)
                cgroups.freeze(name)
                stack.callback(cgroups.thaw, name)
            yield


class _StreamForward(FramedForward):
    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory

    async def _reach_supervisor(self, port: int) -> socket.socket:
        stream = open_stream(self._directory)
        with contextlib.suppress(OSError):  # the caller reads the status next, and sees the error
            stream.send(port.to_bytes(4, "little"))
        return stream


class _GuestFiles(NodeFiles):
    """A file call whose thread makes its system calls in the guest."""

    def __init__(
        self,
        stream: socket.socket,
        location: SandboxLocation,
        access: FileAccess,
        is_frozen: Callable[[], bool],
        cleaning: deque[socket.socket],
    ) -> None:
        super().__init__(ROOT_DESCRIPTOR, location.uid, access, SandboxIds(0), location.project)
        stream.settimeout(_CALL_TIMEOUT_S)
        self._stream = stream
        self._streams_in_cleanup = cleaning
        self._system = GuestSystem(stream, is_frozen, self._work.wait_for_turn)
        self._has_begun = False

    def _begin_step(self) -> None:
        self._system.begin_step()

    def _become_user(self) -> None:
        if not self._has_begun:
            self._has_begun = True
            redirect(self._system)
            current.kernel = self._system
            become_user(self._uid, _NOBODY)
            try:
                self._system.begin()
            except OSError as error:
                text = f"the sandbox cannot begin a file call: {error.strerror}"
                raise QueueFullError(text, retry_after_s=1.0) from None
        if (user := self._tree.find_user(self._user)) is not ROOT:
            self._system.become(user.uid, user.gid, user.groups)

    async def wait_readable(self, descriptor: int) -> None:
        while True:
            if await self.run(lambda _: self._system.wait_readable(descriptor, _WATCH_POLL_S)):
                return
            # Sleep, because a hostile guest could answer at once and cause a busy loop.
            await asyncio.sleep(_WATCH_POLL_S / 50)

    def end(self, why: str = "") -> "asyncio.Future[None]":
        is_first = self._closing is None
        closing = super().end(why)
        if is_first:
            timer = asyncio.get_running_loop().call_later(_CLEAN_UP_S, _interrupt, self._stream)
            closing.add_done_callback(lambda _: timer.cancel())
            closing.add_done_callback(lambda _: self._close_stream())
            self._streams_in_cleanup.append(self._stream)
            if len(self._streams_in_cleanup) > _STREAMS_IN_CLEANUP_MAX:
                _interrupt(self._streams_in_cleanup.popleft())
        return asyncio.shield(closing)  # a cancelled caller must not run the callbacks early

    def _close_stream(self) -> None:
        with contextlib.suppress(ValueError):
            self._streams_in_cleanup.remove(self._stream)
        self._stream.close()

    def _close(self) -> None:
        if self._has_begun:
            self._begin_step()
            with contextlib.suppress(PrismError):
                super()._close()
