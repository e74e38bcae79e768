"""Talks to the processes in the jail of a VM.

They are untrusted, so each wait has a timeout.
"""

import contextlib
import errno
import json
import os
import select
import socket
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Self

from prism_agent.data.disks.saved_machine import STATE_BYTES_MAX

#: Sockets in the sandbox's directory: for QEMU's monitor, for save requests to the bridge, and for
#: the helper that copies the memory.
MONITOR_SOCKET: Final = "monitor"
SAVING_SOCKET: Final = "saving"
COPIES_SOCKET: Final = "copies"
#: Time for one step of the bridge or the helper, and for all steps of QEMU on one connection. They
#: may wait for the node's disk, or for data of the image.
STEP_TIMEOUT_S: Final = 30.0
#: Size of one read from QEMU. More than twice as much unparsed data is a protocol error.
_LINE_BYTES_MAX: Final = 64 * 1024
_CAPABILITIES: Final = [
    {"capability": name, "state": True} for name in ("x-ignore-shared", "events")
]
_PARAMETERS: Final[dict[str, Any]] = {"max-bandwidth": 1 << 40}


def connect(path: Path, kind: int, *, with_sender: bool = False) -> socket.socket:
    """Return a connection to a socket whose path may be too long for a socket address."""
    with contextlib.ExitStack() as undo:
        connection = undo.enter_context(socket.socket(socket.AF_UNIX, kind))
        connection.settimeout(STEP_TIMEOUT_S)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, with_sender)
        path_fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
        try:
            connection.connect(f"/proc/self/fd/{path_fd}")
        finally:
            os.close(path_fd)
        undo.pop_all()
        return connection


class Monitor:
    """A connection to QEMU, with its protocol QMP. All methods block, and raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._socket = connect(directory / MONITOR_SOCKET, socket.SOCK_STREAM)
        self._deadline_s = time.monotonic() + STEP_TIMEOUT_S
        self._received = b""
        #: The last state of a migration that QEMU has reported.
        self._migration: object = None
        #: The socket for the state of the devices, until its end. QEMU 7.2 has no `file:` for
        #: migrations, and QEMU 10 deprecates files with `fd:`.
        self._stream: socket.socket | None = None
        self._state = bytearray()
        #: The part of a state that QEMU has yet to load.
        self._unsent = memoryview(b"")

    def __enter__(self) -> Self:
        try:
            self.call("qmp_capabilities")
        except BaseException:
            self._socket.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._close_stream()
        self._socket.close()

    def call(self, command: str, descriptors: Sequence[int] = (), **arguments: object) -> object:
        """Run a command, and return its result."""
        request = json.dumps({"execute": command, "arguments": arguments}).encode()
        socket.send_fds(self._socket, [request], descriptors)
        while "return" not in (message := self._read()):
            if "error" in message:
                raise OSError(errno.EIO, f"QEMU refuses {command}: {message['error']!a:.300}")
        return message["return"]

    def prepare(self) -> None:
        """Give QEMU the socket through which it saves or loads the state of its devices."""
        self.call("migrate-set-capabilities", capabilities=_CAPABILITIES)
        self.call("migrate-set-parameters", **_PARAMETERS)
        self._stream, other = socket.socketpair()
        self._stream.setblocking(False)
        with other:
            self.call("getfd", [other.fileno()], fdname="state")

    def begin_save(self) -> None:
        """Begin to save the state of the devices."""
        self._migration = None
        self.call("migrate", uri="fd:state")

    def finish_save(self) -> bytes:
        """Return the state that `begin_save` has asked for."""
        self._wait_for_migration()
        while self._stream is not None:
            self._exchange()
        return bytes(self._state)

    def load(self, state: bytes) -> None:
        """Load the state of the devices."""
        self._migration = None
        self._unsent = memoryview(state)
        self.call("migrate-incoming", uri="fd:state")
        self._wait_for_migration()

    def _wait_for_migration(self) -> None:
        while self._migration != "completed":
            if self._migration in ("failed", "cancelled"):
                raise OSError(errno.EIO, "QEMU cannot transfer the state of its devices")
            self._read()
        # QEMU reports the end a moment before it can resume.
        while "finish-migrate" in repr(self.call("query-status")):
            if time.monotonic() > self._deadline_s:
                raise TimeoutError
            time.sleep(0.001)

    def resume(self) -> None:
        """Resume the VM, no matter at which step a save was interrupted."""
        self.call("migrate_cancel")
        # Until the migration has ended, QEMU refuses these commands, and may still stop the
        # VM.
        while time.monotonic() < self._deadline_s:
            try:
                self.call("migrate-set-capabilities", capabilities=[])
                self.call("cont")
                return
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
            time.sleep(0.01)
        raise OSError(errno.ETIMEDOUT, "QEMU does not resume")

    def _read(self) -> dict[str, Any]:
        while b"\n" not in self._received:
            self._exchange()
        line, _, self._received = self._received.partition(b"\n")
        try:
            message = dict(json.loads(line))
            if message.get("event") == "MIGRATION":
                self._migration = message["data"]["status"]
        except (ValueError, TypeError, KeyError, RecursionError):
            raise OSError(errno.EPROTO, "QEMU sends an invalid answer") from None
        return message

    def _exchange(self) -> None:
        """Wait once, and serve both sockets: QEMU may not answer while the state has to wait."""
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        if self._stream is not None:
            poll.register(self._stream, select.POLLOUT if self._unsent else select.POLLIN)
        if not (ready := dict(poll.poll(max(self._deadline_s - time.monotonic(), 0.001) * 1000))):
            raise TimeoutError
        if self._stream is not None and self._stream.fileno() in ready:
            self._transfer(self._stream)
        if self._socket.fileno() in ready:
            if not (data := self._socket.recv(_LINE_BYTES_MAX)):
                raise OSError(errno.EPIPE, "QEMU has ended")
            self._received += data
        if len(self._received) > 2 * _LINE_BYTES_MAX or time.monotonic() > self._deadline_s:
            raise OSError(errno.EPROTO, "QEMU does not answer")

    def _transfer(self, stream: socket.socket) -> None:
        """Send or receive the next part of the state."""
        try:
            if self._unsent:
                self._unsent = self._unsent[stream.send(self._unsent) :]
                if not self._unsent:
                    stream.shutdown(socket.SHUT_WR)
            elif data := stream.recv(_LINE_BYTES_MAX):
                self._state += data
            else:
                self._close_stream()
        except ConnectionError:  # QEMU reports whether the migration has failed
            self._close_stream()
        if len(self._state) >= STATE_BYTES_MAX:
            raise OSError(errno.EFBIG, "the state of the machine's devices is too large")

    def _close_stream(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None
