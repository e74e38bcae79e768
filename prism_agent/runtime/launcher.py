"""Launchers: waiting processes that start a sandbox (`guest/supervisor/src/launcher/wait.c`).

A launcher starts before it is known which sandbox it will start, and creates some of its
namespaces. These steps take a millisecond each and are the same for all sandboxes, so
`PreallocatedResources` does them in advance. An unused launcher ends when the agent ends.

This module uses `posix_spawn` instead of `subprocess`. `subprocess` closes each open descriptor of
the agent in the child, and blocks all threads of the agent meanwhile: 1 ms with a thousand
descriptors, 10 ms with eight thousand. All descriptors of the agent are close-on-exec anyway.
"""

import errno
import os
import signal
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final, Self

#: Number of the first descriptor that the launcher receives, as in `wait.h`.
_FIRST_FD: Final = 4
#: Maximum descriptors that the kernel passes in one message.
_DESCRIPTORS_MAX: Final = 253


class LaunchDescriptors:
    """File descriptors to pass to a launcher. The `with` block closes them in this process."""

    def __init__(self) -> None:
        #: Becomes standard output and standard error of the launched program. Required.
        self.log = -1
        self._others: list[int] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for descriptor in self.all:
            if descriptor >= 0:
                os.close(descriptor)
        self.log = -1
        self._others.clear()

    @property
    def all(self) -> list[int]:
        """All descriptors, in the order in which the launcher receives them."""
        return [self.log, *self._others]

    def add(self, descriptor: int) -> int:
        """Add a descriptor, and return the number that it will have in the launcher."""
        self._others.append(descriptor)
        return _FIRST_FD + len(self._others)

    def add_data(self, content: bytes) -> int:
        """Add an in-memory file with this content; return its future number as `add` does."""
        descriptor = os.memfd_create("data", os.MFD_CLOEXEC)
        number = self.add(descriptor)
        os.write(descriptor, content)
        os.lseek(descriptor, 0, os.SEEK_SET)
        return number


class Launcher:
    """A child process that waits for its arguments, and then starts a sandbox.

    Args:
        program: Path of the supervisor program.
        first_id: The host's id of the sandbox's root.

    Raises:
        OSError: The program does not exist, or the process limit is reached.
    """

    def __init__(self, program: Path, first_id: int) -> None:
        self.first_id = first_id
        self._reaped = False
        #: The exit code after `has_ended`, negative for a signal; None if it is unknown.
        self.exit_code: int | None = None
        self._socket, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            with child_end:
                number = child_end.fileno()
                self.pid = _spawn([str(program), "wait", str(number), str(first_id)], number)
        except BaseException:
            self._socket.close()
            raise

    def launch(self, arguments: Iterable[str], descriptors: LaunchDescriptors) -> None:
        """Send the launcher its arguments, which `wait.h` describes.

        Raises:
            OSError: The launcher has ended.
        """
        if len(descriptors.all) > _DESCRIPTORS_MAX:
            self.stop()
            raise OSError(errno.E2BIG, "its image and its mounts have too many layers together")
        packet = os.fsencode("\0".join((*arguments, "")))
        with self._socket:
            socket.send_fds(self._socket, [packet], descriptors.all)

    def stop(self) -> None:
        """Tell an unused launcher to exit."""
        self._socket.close()

    def kill(self) -> None:
        """Kill the process, no matter which program it executes now."""
        if not self.has_ended():
            os.kill(self.pid, signal.SIGKILL)

    def has_ended(self) -> bool:
        """Return whether the process has ended, and reap it if so."""
        if not self._reaped:
            try:
                pid, status = os.waitpid(self.pid, os.WNOHANG)
                if pid == self.pid:
                    self.exit_code = os.waitstatus_to_exitcode(status)
                    self._reaped = True
            except ChildProcessError:
                self._reaped = True
        return self._reaped


def _spawn(arguments: list[str], passed: int) -> int:
    """Start a program without environment variables. It inherits one descriptor, `passed`."""
    actions = [
        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDWR, 0),
        (os.POSIX_SPAWN_DUP2, 0, 1),
        (os.POSIX_SPAWN_DUP2, 0, 2),
        # Duplicating a descriptor onto itself clears its close-on-exec flag, only in the child.
        (os.POSIX_SPAWN_DUP2, passed, passed),
    ]
    return os.posix_spawn(
        arguments[0],
        arguments,
        {},
        file_actions=actions,
        # Python ignores these signals, and a program would inherit that.
        setsigdef=[signal.SIGPIPE, signal.SIGXFSZ],
        setsigmask=[],
    )
