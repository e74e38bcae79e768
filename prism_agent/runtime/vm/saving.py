"""Saves a running VM, and resumes a saved one (docs/adr/0160). All functions block."""

import contextlib
import errno
import os
import select
import socket
import struct
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from prism_agent.data.disks import saved_machine
from prism_agent.data.disks.block_map import BLOCK_BYTES
from prism_agent.data.disks.disk import DISK
from prism_agent.data.disks.disk_copy import check_space
from prism_agent.data.disks.saved_machine import SavedMachine, mark_used, write_header
from prism_agent.data.disks.user import MachineCopy
from prism_agent.guest.supervisor.protocol import EXECS_MAX
from prism_agent.linux.cgroups import Cgroups
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.runtime.saved_execs import (
    ENTRY_BYTES,
    HeldExec,
    hold_execs,
    read_execs,
    write_execs,
)
from prism_agent.runtime.saved_guests import (
    INPUT_WAIT_S,
    UNFINISHED,
    USES_NODE_FILES,
    describe_processor,
    input_waits,
)
from prism_agent.runtime.vm import qemu
from prism_agent.runtime.vm.memory_copy import MemoryCopy
from prism_agent.runtime.vm.monitor import SAVING_SOCKET, STEP_TIMEOUT_S, Monitor, connect

#: Increase this when VMs that the last release has saved can no longer be resumed: after a change
#: of the devices, of the channel's frames, or of the format of saved execs.
FORMAT: Final = 2
_EXECS: Final = "execs"
#: The first of `enum saving_kind` in guest/supervisor/src/vm/agent.h: freeze the disk and programs.
_HOLD: Final = struct.pack("=Q", 1)
#: Let the programs go on.
_GO_ON: Final = struct.pack("=Q", 2)
#: Give an exec to a new bridge.
_ADOPT: Final = struct.pack("=Q", 3)
#: Give a restored guest its settings.
_RESUME: Final = struct.pack("=Q", 4)
#: The beginning of each answer: 0, or an errno.
_ERROR: Final = struct.Struct("=q")
#: While the bridge does not answer, `on_part` is called and the deadline is checked this often.
_CHECK_INTERVAL_MS: Final = 100
#: QEMU_USER in guest/supervisor/src/launcher/jail.h.
_QEMU_USER: Final = 1


def describe_machine(accelerator: str, qemu_version: str, kernel_version: str) -> str:
    """Return the format of saved VMs. Only nodes with the same format can resume them."""
    processor = "emulation"
    if accelerator == qemu.KVM:  # the guest has seen the model and the features of this processor
        processor = f"kvm-{describe_processor()}"
    release = ".".join(qemu_version.split(".")[:2])
    return f"{processor}/qemu-{release}/linux-{kernel_version}/{FORMAT}"


def _send_request(bridge: socket.socket, request: bytes, *descriptors: int) -> None:
    socket.send_fds(bridge, [request], descriptors)


def _read_answer(
    bridge: socket.socket, step: str, on_part: Callable[[], None] = lambda: None
) -> bytes:
    deadline_s = time.monotonic() + STEP_TIMEOUT_S
    poll = select.poll()
    poll.register(bridge, select.POLLIN)
    while not poll.poll(_CHECK_INTERVAL_MS):
        on_part()
        if time.monotonic() > deadline_s:
            raise TimeoutError
    packet = bridge.recv(_ERROR.size + EXECS_MAX * ENTRY_BYTES)
    error = _ERROR.unpack_from(packet)[0] if len(packet) >= _ERROR.size else errno.EPIPE
    if error == errno.EINPROGRESS:
        raise input_waits()
    if error:
        raise OSError(errno.EIO, f"the machine cannot {step}: {os.strerror(error % 256)}")
    return packet[_ERROR.size :]


def _hold(bridge: socket.socket, on_part: Callable[[], None], wait_s: float) -> bytes:
    """Freeze the disk and the programs when no input waits for them, and return the execs."""
    deadline_s = time.monotonic() + wait_s
    while True:
        _send_request(bridge, _HOLD)
        try:
            return _read_answer(bridge, "freeze its disk and its programs", on_part)
        except BlockingIOError:
            if time.monotonic() >= deadline_s:
                raise
        on_part()
        time.sleep(_CHECK_INTERVAL_MS / 1000)


def _check_no_new_input(bridge: socket.socket) -> None:
    """End the hold of a stopped VM, and check that no input has come for it since the hold."""
    bridge.shutdown(socket.SHUT_WR)
    if bridge.recv(_ERROR.size):
        raise input_waits()


@contextlib.contextmanager
def _memory_file(content: bytes) -> Iterator[int]:
    with open(os.memfd_create("settings", os.MFD_CLOEXEC), "r+b") as file:
        file.write(content)
        file.seek(0)
        yield file.fileno()


@contextlib.contextmanager
def _translate_timeout() -> Iterator[None]:
    try:
        yield
    except TimeoutError:
        raise OSError(errno.ETIMEDOUT, "the machine does not answer") from None


def resume(directory: Path, file: int, saved: SavedMachine, settings: bytes) -> None:
    """Load a saved VM into a waiting QEMU, mark the saved state as used, and resume it.

    Args:
        directory: The sandbox's directory.
        file: The open file with the VM.
        saved: The saved VM's header.
        settings: The new settings for the guest (`guest/supervisor/src/vm/resuming.h`).
    """
    with (
        _translate_timeout(),
        connect(directory / SAVING_SOCKET, socket.SOCK_SEQPACKET) as bridge,
        _memory_file(settings) as settings_file,
    ):
        execs = read_execs(directory / _EXECS, file, saved.execs_offset, saved.execs_bytes)
        for entry, ring in execs:
            _send_request(bridge, _ADOPT + entry, ring)
            _read_answer(bridge, "take over a saved exec")
        with Monitor(directory) as monitor:
            monitor.prepare()
            monitor.load(os.pread(file, saved.state_bytes, saved.state_offset))
            saved_machine.use_up(directory / DISK, directory / saved_machine.SHARED)
            monitor.call("cont")
            _send_request(bridge, _RESUME, settings_file)
        _read_answer(bridge, "resume")


@dataclass(slots=True)
class _Checkpoint:
    """The state of a VM at one moment. Its disk stays frozen while `bridge` is open."""

    bridge: socket.socket
    memory: MemoryCopy
    state: bytes
    execs: list[HeldExec]


@dataclass(frozen=True, slots=True)
class VmMemory:
    """The `GuestMemory` of a VM.

    Attributes:
        directory: The sandbox's directory.
        runtime_state: The runtime's part of its record.
        cgroups: The cgroups of all sandboxes.
        sync: Tells the guest to sync its file systems.
        set_save_limits: With True, raises the cgroup's limits for a save. With False, lowers them.
        is_resumed: See `GuestMemory`.
    """

    directory: Path
    runtime_state: RuntimeState
    cgroups: Cgroups
    sync: Callable[[], None]
    set_save_limits: Callable[[bool], None]
    is_resumed: bool = False

    @property
    def obstacle(self) -> str | None:
        """Why the VM cannot be saved; None if it can.

        A VM with a file server cannot be saved, because the server has state outside QEMU.
        """
        if self.runtime_state.machine:
            return None
        return USES_NODE_FILES

    def _description(self) -> SavedMachine:
        return msgspec.json.decode(self.runtime_state.machine, type=SavedMachine)

    def save_copy(self, copy: MachineCopy, on_part: Callable[[], None]) -> SavedMachine:
        """Save a copy. Programs pause briefly, and their writes block until the disk is read."""
        machine = self._description()
        with (
            tempfile.TemporaryFile(dir=self.directory) as state_file,
            self._capture(on_part, resumes_at_once=not self.runtime_state.is_frozen) as checkpoint,
        ):

            def release() -> None:
                _check_held(checkpoint.bridge)
                if not self.runtime_state.is_frozen:
                    checkpoint.bridge.close()

            copy.add_disk(machine.disk_bytes, release)
            blocks = checkpoint.memory.changed_blocks()
            if self.runtime_state.base == DISK:
                blocks.update(self._saved_blocks())
            elif self.runtime_state.base:
                copy.keep(machine.memory_offset, machine.state_offset)
            for position in sorted(blocks):
                copy.put(machine.memory_offset + position, checkpoint.memory.read(position))
            machine = self._write_state_and_execs(checkpoint, state_file.fileno())
            copy.add_file(state_file.fileno(), machine.state_offset, machine.end)
        return machine

    def save_and_end(self, on_part: Callable[[], None]) -> None:
        """Save the VM in its own disk, and end it.

        If it was resumed from that disk, only changed pages are written.
        """
        blocks = self._saved_blocks() if self.runtime_state.base == saved_machine.SHARED else []
        with (
            (self.directory / DISK).open("r+b", buffering=0) as disk,
            self._capture(on_part, resumes_at_once=False) as checkpoint,
        ):
            file = disk.fileno()
            machine = self._description()
            # The size that the file must keep if the save fails and the VM continues.
            kept_bytes = (
                machine.state_offset if self.runtime_state.base == DISK else machine.disk_bytes
            )
            mark_used(file, machine)
            try:
                os.ftruncate(file, kept_bytes)
                os.ftruncate(file, machine.state_offset)
                size_bytes = len(blocks) * BLOCK_BYTES + checkpoint.memory.changed_bytes()
                check_space(self.directory, min(size_bytes, machine.memory_bytes))
                checkpoint.memory.write(file, machine.memory_offset, blocks, on_part)
                saved = self._write_state_and_execs(checkpoint, file)
                os.fsync(file)
                write_header(file, saved)
                os.fdatasync(file)
                _check_no_new_input(checkpoint.bridge)
                self.cgroups.kill(self.runtime_state.cgroup)
            except BaseException:
                write_header(file, replace(machine, is_used=True))
                os.ftruncate(file, kept_bytes)
                os.fsync(file)
                raise

    def _saved_blocks(self) -> list[int]:
        """Return the blocks that have data in the saved memory from which the VM resumed."""
        base = self.runtime_state.base
        machine = self._description()
        return saved_machine.saved_blocks(self.directory / base, machine, is_ticket=base != DISK)

    def _write_state_and_execs(self, checkpoint: _Checkpoint, file: int) -> SavedMachine:
        """Write the device state and the execs to a file, and return the updated header."""
        machine = self._description()
        if os.pwrite(file, checkpoint.state, machine.state_offset) != len(checkpoint.state):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        machine = replace(machine, state_bytes=len(checkpoint.state))
        size = write_execs(self.directory / _EXECS, checkpoint.execs, file, machine.execs_offset)
        return replace(machine, execs_bytes=size)

    @contextlib.contextmanager
    def _capture(
        self, on_part: Callable[[], None], *, resumes_at_once: bool
    ) -> Iterator[_Checkpoint]:
        """Stop the VM, and yield its state.

        With `resumes_at_once` the VM continues immediately, otherwise after the `with` block.
        """
        runtime_state = self.runtime_state
        directory = self.directory
        if not runtime_state.is_frozen:
            self.sync()  # so that the freeze of the disk is shorter
        with _translate_timeout(), contextlib.ExitStack() as stack:
            (directory / UNFINISHED).touch(mode=0o600)
            bridge = stack.enter_context(connect(directory / SAVING_SOCKET, socket.SOCK_SEQPACKET))
            stack.callback(self.finish_save)
            self.set_save_limits(True)
            if runtime_state.is_frozen:
                self.cgroups.thaw(runtime_state.cgroup)
            with Monitor(directory) as monitor:
                monitor.prepare()
                # The programs of a paused VM would run during the wait.
                entries = _hold(bridge, on_part, 0 if runtime_state.is_frozen else INPUT_WAIT_S)
                monitor.call("stop")
                monitor.begin_save()
                execs = hold_execs(directory / _EXECS, entries)
                size_bytes = self._description().memory_bytes
                memory = MemoryCopy(directory, runtime_state.uid + _QEMU_USER, size_bytes)
                stack.callback(memory.close)
                state = monitor.finish_save()
                _check_held(bridge)
                if resumes_at_once:
                    _send_request(bridge, _GO_ON)
                    monitor.call("cont")
            yield _Checkpoint(bridge, memory, state, execs)

    def finish_save(self) -> None:
        """Clean up after a save, also one of an earlier agent process, and resume the VM.

        If the VM is saved in its own disk, kill it.
        """
        if not (self.directory / UNFINISHED).exists():
            return
        if saved_machine.find_saved(self.directory / DISK):  # it must not run twice
            self.cgroups.kill(self.runtime_state.cgroup)
        with contextlib.ExitStack() as stack:
            # Remove the marker even after an error. Otherwise a QEMU that stalls would delay each
            # later start of the agent.
            stack.callback((self.directory / UNFINISHED).unlink)
            if self.cgroups.pids(self.runtime_state.cgroup):
                self.cgroups.thaw(self.runtime_state.cgroup)
                stack.callback(self.set_save_limits, False)
                if self.runtime_state.is_frozen:
                    stack.callback(self.cgroups.freeze, self.runtime_state.cgroup)
                stack.enter_context(Monitor(self.directory)).resume()


def _check_held(bridge: socket.socket) -> None:
    """Check that the bridge has not released the freeze, as it does when the lease expires."""
    timeout_s = bridge.gettimeout()
    bridge.setblocking(False)
    try:
        bridge.recv(1)
    except BlockingIOError:
        return
    finally:
        bridge.settimeout(timeout_s)
    raise OSError(errno.EINTR, "the machine has resumed too early; try again")
