"""Saves a running gVisor sandbox (docs/adr/0057). All functions block.

A save has these stages, and `finish_save` undoes them after any of them:

1. The supervisor closes what gVisor cannot save (`hold.py`).
2. `runsc pause` stops the programs, so that the files stay those of the checkpoint.
3. `runsc checkpoint` writes the memory to the node's disk (`image.py`).
4. The files are saved or synced. Then the sandbox goes on, or is killed.
"""

import contextlib
import ctypes
import errno
import fcntl
import logging
import os
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from prism_agent.data.disks import saved_machine
from prism_agent.data.disks.disk import DISK, open_top
from prism_agent.data.disks.disk_copy import check_space
from prism_agent.data.disks.saved_machine import SavedMachine
from prism_agent.data.disks.user import MachineCopy
from prism_agent.linux.cgroups import Cgroups
from prism_agent.linux.libc import check, libc
from prism_agent.runtime.gvisor import image, obstacles
from prism_agent.runtime.gvisor.commands import RunscCommands
from prism_agent.runtime.gvisor.hold import End, Hold
from prism_agent.runtime.gvisor.shared_files import SharedChannel
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.runtime.saved_execs import hold_execs, write_execs
from prism_agent.runtime.saved_guests import INPUT_WAIT_S, UNFINISHED
from prism_agent.storage.directory import sync_path
from prism_agent.storage.file_remover import remove_tree
from prism_contract.limits import MIB
from prism_daemon_base.files import sync_directory

logger = logging.getLogger(__name__)

_CHECKPOINT: Final = "checkpoint"
_DRAFT: Final = "machine.new"
#: The timeout of each step: this time, plus a second for each `_BYTES_PER_S` of the memory limit.
#: A kernel that is slower while its programs go on is killed, so the time is generous.
_STEP_S: Final = 60.0
_BYTES_PER_S: Final = 16 * MIB
#: Time between two holds while a command has unread input.
_RETRY_S: Final = 0.1
#: A paused sandbox is frozen again when the agent has reconnected, or after this time.
_RECONNECT_S: Final = 1.0
#: Time for the sandbox's kernel to close the files of a checkpoint.
_CLOSE_S: Final = 10.0
_SYNC_FILE_RANGE_WRITE: Final = 2
_DELETED: Final = b" (deleted)"


@dataclass(slots=True)
class _Checkpoint:
    """A sandbox whose memory is written, and whose programs wait."""

    machine: SavedMachine
    pages: Path
    #: Raises if stdin has come since the checkpoint.
    check_no_input: Callable[[], None]
    #: Lets the programs go on.
    release: Callable[[], None]


@dataclass(frozen=True, slots=True)
class GvisorMemory:
    """The `GuestMemory` of a gVisor sandbox.

    Attributes:
        directory: The sandbox's directory.
        runtime_state: The runtime's part of its record.
        cgroups: The cgroups of all sandboxes.
        channel: The channel to its supervisor.
        runsc: The path of runsc.
        memory_format: The format that this runsc resumes.
        set_save_limits: With True, raises the cgroup's limits for a save. With False, lowers them.
            Returns the process limit of the sandbox's kernel.
        is_resumed: See `GuestMemory`.
    """

    directory: Path
    runtime_state: RuntimeState
    cgroups: Cgroups
    channel: SharedChannel
    runsc: str
    memory_format: str
    set_save_limits: Callable[[bool], int]
    is_resumed: bool = False

    @property
    def obstacle(self) -> str | None:
        """Why the sandbox cannot be saved; None if it can."""
        if self.runtime_state.machine and self._description().machine == self.memory_format:
            return None
        return self.runtime_state.obstacle or (
            "it was started before an upgrade of Prism or gVisor: stop it, and start it again"
        )

    def _description(self) -> SavedMachine:
        return msgspec.json.decode(self.runtime_state.machine, type=SavedMachine)

    def save_copy(self, copy: MachineCopy, on_part: Callable[[], None]) -> SavedMachine:
        """Save a copy. Programs wait until the memory is written and the files are read."""
        with (
            tempfile.TemporaryFile(dir=self.directory) as state,
            self._checkpoint(state.fileno(), on_part) as checkpoint,
            checkpoint.pages.open("rb", buffering=0) as pages,
        ):
            machine = checkpoint.machine
            copy.add_disk(machine.disk_bytes, checkpoint.release)
            copy.add_file(pages.fileno(), 0, machine.memory_bytes, machine.memory_offset)
            copy.add_file(state.fileno(), machine.state_offset, machine.end)
        return machine

    def save_and_end(self, on_part: Callable[[], None]) -> None:
        """Save the sandbox beside its disk, and end it."""
        disk = self.directory / DISK
        draft = self.directory / _DRAFT

        def write_ahead() -> None:
            on_part()
            _begin_writing(self.directory / _CHECKPOINT / image.PAGES)

        with contextlib.ExitStack() as stack:
            stack.callback(draft.unlink, missing_ok=True)
            file = stack.enter_context(draft.open("wb", buffering=0)).fileno()
            checkpoint = stack.enter_context(self._checkpoint(file, write_ahead))
            saved_machine.write_header(file, checkpoint.machine)
            os.fsync(file)
            sync_path(checkpoint.pages)
            _sync_files(disk)
            on_part()
            checkpoint.check_no_input()
            try:
                os.chown(checkpoint.pages, 0, 0)
                checkpoint.pages.rename(saved_machine.pages_of(disk))
                sync_directory(self.directory)
                draft.rename(saved_machine.machine_of(disk))
                sync_directory(self.directory)
                self.cgroups.kill(self.runtime_state.cgroup)
            except BaseException:
                saved_machine.forget_memory(disk)
                raise

    @contextlib.contextmanager
    def _checkpoint(self, file: int, on_part: Callable[[], None]) -> Iterator[_Checkpoint]:
        """Stop the programs and write their memory. `file` gets the state and the execs."""
        commands = self._commands()
        execs = self.directory / "execs"
        used_bytes = self.cgroups.needed_memory(self.runtime_state.cgroup)
        check_space(self.directory, used_bytes)
        obstacles.check_heap(self.runtime_state.pid, self.runtime_state.memory_bytes, used_bytes)
        with contextlib.ExitStack() as stack, contextlib.ExitStack() as held:
            (self.directory / UNFINISHED).touch(mode=0o600)
            stack.callback(self._clean_up)
            processes_max = self.set_save_limits(True)
            commands.prepare(self.directory / "runsc")
            paused_s = self._paused_s()
            hold, entries = self._hold(held, self._checking(on_part))
            listing = hold.open_files()
            obstacles.check_sockets(listing)
            obstacles.check_removed(self._removed_files(), self.runtime_state.memory_bytes, listing)
            held_execs = hold_execs(execs, b"".join(entries))
            for command in (commands.pause, commands.checkpoint):
                if (output := command(self._checking(on_part))) is not None:
                    raise obstacles.explain_failure(output, listing)
            self._check_closed()
            self._check_size()
            if (commands.directory / image.PAGES).stat().st_size > self.runtime_state.memory_bytes:
                raise OSError(errno.EFBIG, "it could not resume with its memory limit: raise that")
            bundle = self.directory / "bundle"
            machine = image.pack(
                commands.directory, bundle, self._description(), file, processes_max, paused_s
            )
            size = write_execs(hold.rings, held_execs, file, machine.execs_offset)
            yield _Checkpoint(
                replace(machine, execs_bytes=size),
                commands.directory / image.PAGES,
                partial(hold.check_no_input, entries),
                held.close,
            )

    def _hold(
        self, held: contextlib.ExitStack, on_part: Callable[[], None]
    ) -> tuple[Hold, list[bytes]]:
        """Hold the supervisor when no stdin waits for a command, until `held` is closed."""
        is_frozen = bool(self.runtime_state.frozen_ms)
        # The programs of a paused sandbox would run during the wait.
        deadline_s = time.monotonic() + (0 if is_frozen else INPUT_WAIT_S)
        while True:
            hold = held.enter_context(contextlib.closing(Hold(self.channel.shared)))
            held.callback(self._go_on, hold, End.RELEASED, self._paused_s())
            hold.request(self._removed_files())
            if is_frozen:
                self.cgroups.thaw(self.runtime_state.cgroup)
            try:
                return hold, hold.wait(on_part)
            except BlockingIOError:
                if time.monotonic() >= deadline_s:
                    raise
            held.close()
            time.sleep(_RETRY_S)

    def _paused_s(self) -> float:
        frozen_ms = self.runtime_state.frozen_ms
        return max(0.0, time.time() - frozen_ms / 1000) if frozen_ms else 0.0

    def _removed_files(self) -> dict[bytes, int]:
        """Return the sizes of the removed files that the sandbox's kernel has open, by path."""
        sizes = {}
        for entry in Path(f"/proc/{self.runtime_state.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                path = os.readlink(os.fsencode(entry))
                if path.endswith(_DELETED) and not path.startswith(b"/memfd:"):
                    sizes[path.removesuffix(_DELETED)] = entry.stat().st_size
        return sizes

    def _commands(self) -> RunscCommands:
        cgroup_files = self.cgroups.procs_files(self.runtime_state.cgroup)
        directory = self.directory / _CHECKPOINT
        return RunscCommands(self.runsc, directory, self.runtime_state.uid, cgroup_files)

    def _checking(self, on_part: Callable[[], None] = lambda: None) -> Callable[[], None]:
        """Return the `on_part` for a step that begins now."""
        deadline_s = time.monotonic() + _STEP_S + self.runtime_state.memory_bytes / _BYTES_PER_S

        def check_step() -> None:
            on_part()
            self._check_size()
            if not self._runs():
                raise OSError(errno.ESRCH, "the sandbox has ended")
            if time.monotonic() > deadline_s:
                raise OSError(errno.ETIMEDOUT, "gVisor does not answer")

        return check_step

    def _runs(self) -> bool:
        return self.runtime_state.pid in self.cgroups.pids(self.runtime_state.cgroup)

    def _files(self) -> list[Path]:
        paths = (self.directory / _CHECKPOINT / name for name in image.FILES)
        return [path for path in paths if path.exists()]

    def _check_size(self) -> None:
        """Raise an OSError if the sandbox's kernel writes more than its memory can have."""
        size_bytes = sum(path.stat().st_size for path in self._files())
        if size_bytes > self.runtime_state.memory_bytes + saved_machine.OVERHEAD_BYTES_MAX:
            raise OSError(errno.EFBIG, "its memory and its removed files are too large")

    def _check_closed(self) -> None:
        """Kill a kernel that keeps a file of its checkpoint open. It could fill the node's disk."""
        deadline_s = time.monotonic() + _CLOSE_S
        while any(map(_is_open_for_writing, self._files())):
            if time.monotonic() > deadline_s:
                self.cgroups.kill(self.runtime_state.cgroup)
                raise OSError(errno.EIO, "gVisor does not close its checkpoint, and was killed")
            time.sleep(0.005)

    def _go_on(self, hold: Hold, end: End, paused_s: float) -> None:
        """End a hold and the pause of runsc. A sandbox that cannot go on is killed."""
        runtime_state = self.runtime_state
        if saved_machine.find_saved(self.directory / DISK):  # it must not run twice
            self.cgroups.kill(runtime_state.cgroup)
        if not self._runs():
            return
        frozen_ms = runtime_state.frozen_ms
        commands = self._commands()
        try:
            self.cgroups.thaw(runtime_state.cgroup)
            self.channel.connected.clear()
            hold.end(end, paused_s)
            if commands.may_have_paused() and (output := commands.resume(self._checking())):
                raise obstacles.explain_failure(output, "")
            hold.wait_until_listening(self._checking())
            if frozen_ms:
                self.channel.connected.wait(_RECONNECT_S)
                self.cgroups.freeze(runtime_state.cgroup)
                runtime_state.frozen_ms = int(time.time() * 1000)
        except OSError as error:
            logger.warning("a sandbox cannot go on after a save", extra={"error": str(error)})
            self.cgroups.kill(runtime_state.cgroup)
            raise

    def _clean_up(self) -> None:
        with contextlib.ExitStack() as stack:
            # The files go first, because their cache counts as memory of the sandbox.
            stack.callback(self.set_save_limits, False)
            stack.callback(remove_leftovers, self.directory)
            self._check_closed()

    def finish_save(self) -> None:
        """Clean up after a save of an earlier agent process, and let the sandbox go on.

        If the sandbox is saved beside its disk, kill it.
        """
        if (self.directory / UNFINISHED).exists():
            try:
                self._go_on(Hold(self.channel.shared), End.ABANDONED, self._paused_s())
            finally:
                self._clean_up()


def remove_leftovers(directory: Path) -> None:
    """Remove what a save or a resume has left in the directory of a sandbox."""
    disk = directory / DISK
    remove_tree(directory / _CHECKPOINT)
    in_bundle = (f"bundle/{name}" for name in image.FILES)
    for name in (_DRAFT, f"{_CHECKPOINT}.log", image.USED, *in_bundle):
        (directory / name).unlink(missing_ok=True)
    if not (saved_machine.machine_of(disk).exists() or saved_machine.ticket_of(disk).exists()):
        saved_machine.pages_of(disk).unlink(missing_ok=True)
    (directory / UNFINISHED).unlink(missing_ok=True)


def _is_open_for_writing(path: Path) -> bool:
    with path.open("rb", buffering=0) as file:
        try:
            # An open() would break the lease with a signal. The default, SIGIO, ends a process.
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        except OSError as error:  # other errors mean that the file system has no leases
            return error.errno == errno.EAGAIN
    return False


def _begin_writing(path: Path) -> None:
    """Let the disk work while gVisor writes. For 500 MB, the sync is then 0.15 s shorter."""
    with contextlib.suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
        whole = ctypes.c_int64(0), ctypes.c_int64(0)
        libc.sync_file_range(file.fileno(), *whole, _SYNC_FILE_RANGE_WRITE)


def _sync_files(disk: Path) -> None:
    top = open_top(disk, is_mounted=True)
    try:
        check(libc.syncfs(top), "sync the sandbox's disk")
    finally:
        os.close(top)
