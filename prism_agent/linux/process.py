"""A process on the host, identified by its pid and start time."""

import asyncio
import errno
import os
import select
import signal


class Process:
    """A process on the host. Its start time distinguishes it from a later process with its pid.

    Args:
        pid: The process id on the host.
        start_ticks: The expected start time in clock ticks since boot; 0 accepts any.

    Raises:
        ProcessLookupError: The process has ended.
    """

    def __init__(self, pid: int, start_ticks: int = 0) -> None:
        self.pid = pid
        self._pidfd = open_pidfd(pid)
        try:
            self.start_ticks = process_start_ticks(pid)
            if start_ticks not in (0, self.start_ticks):
                raise ProcessLookupError(pid)
        except BaseException:
            os.close(self._pidfd)
            raise

    async def wait(self) -> None:
        """Wait until the process has ended. It need not be a child of this process."""
        loop = asyncio.get_running_loop()
        ended = asyncio.Event()
        descriptor = os.dup(self._pidfd)
        loop.add_reader(descriptor, ended.set)
        try:
            await ended.wait()
        finally:
            loop.remove_reader(descriptor)
            os.close(descriptor)

    def has_ended(self) -> bool:
        """Return whether the process has ended."""
        poll = select.poll()
        poll.register(self._pidfd, select.POLLIN)
        return bool(poll.poll(0))

    def send_signal(self, number: int) -> None:
        """Send a signal to the process. Raises ProcessLookupError if it has ended."""
        signal.pidfd_send_signal(self._pidfd, number)

    def open_root(self) -> int:
        """Return a file descriptor of the process's root directory.

        Raises:
            ProcessLookupError: The process has ended.
        """
        return self._open("root", os.O_PATH | os.O_DIRECTORY)

    def open_network_namespace(self) -> int:
        """Return a file descriptor of the process's network namespace.

        Raises:
            ProcessLookupError: The process has ended.
        """
        return self._open("ns/net", os.O_RDONLY)

    def open_pid_namespace(self) -> int:
        """Return a file descriptor of the process's PID namespace.

        Raises:
            ProcessLookupError: The process has ended.
        """
        return self._open("ns/pid", os.O_RDONLY)

    def _open(self, name: str, flags: int) -> int:
        try:
            descriptor = os.open(f"/proc/{self.pid}/{name}", flags | os.O_CLOEXEC)
        except FileNotFoundError:
            raise ProcessLookupError(self.pid) from None
        try:
            # Check after the open: then no other process had this pid at the time of the open.
            if process_start_ticks(self.pid) != self.start_ticks:
                raise ProcessLookupError(self.pid)
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    def close(self) -> None:
        """Close the process's file descriptor. The process continues to run."""
        if self._pidfd >= 0:
            os.close(self._pidfd)
            self._pidfd = -1


def open_pidfd(pid: int) -> int:
    """Return a descriptor of a process.

    Raises:
        ProcessLookupError: The process has ended.
    """
    try:
        return os.pidfd_open(pid)
    except OSError as error:
        # The number is still in use, but only for a process group, a session or a thread.
        if error.errno in (errno.EINVAL, errno.ENOENT):
            raise ProcessLookupError(pid) from None
        raise


def process_start_ticks(pid: int) -> int:
    """Return the start time of a process in clock ticks since boot.

    Raises:
        ProcessLookupError: The process has ended.
    """
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            stat = file.readall()
    except FileNotFoundError:
        raise ProcessLookupError(pid) from None
    # The process name is in parentheses and can contain any character, also a parenthesis. All
    # fields after the last parenthesis are numbers.
    return int(stat.rpartition(b")")[2].split()[19])
