"""The process from which workers are forked, for images, files and requests of sandboxes.

Starting a new Python would take 0.1 s or more per worker. So this process imports everything that
workers need, and forks. It reads no user data. It exits with the agent, or after an idle timeout.

Its standard input is a socket. Each packet has the name of a task, up to three standard descriptors
for the worker, and a socket to which the worker sends a descriptor of its process. A packet without
descriptors only prepares for the task.
"""

import atexit
import errno
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import IO, Final

from prism_agent.linux.missing_calls import add_missing_calls
from prism_agent.linux.project_processes import raise_oom_score
from prism_agent.paths import python_environment

#: By default, the parent ends after this time without a task.
_IDLE_TIMEOUT_S: Final = 60.0
#: The buffer for the message with the name of a task.
_NAME_BYTES_MAX: Final = 4096


def make_workers(
    run: Callable[[str], object],
    prepare: Callable[[str], object] = str,
    idle_timeout_s: float | None = _IDLE_TIMEOUT_S,
) -> None:
    """Be the parent. For each task, call `prepare` here, and then `run` in a new worker."""
    add_missing_calls()
    raise_oom_score()
    _close_other_descriptors()
    os.chdir("/")
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    agent = socket.socket(fileno=os.dup(0))
    agent.settimeout(idle_timeout_s)
    while True:
        try:
            name, descriptors, _, _ = socket.recv_fds(agent, _NAME_BYTES_MAX, 4)
        except TimeoutError:
            return
        if not name:
            return
        prepare(name.decode())
        if descriptors and not os.fork():
            try:
                agent.close()
                _set_up_descriptors(descriptors)
                run(name.decode())
            except BaseException:  # noqa: BLE001 - the agent logs it
                sys.excepthook(*sys.exc_info())
            finally:
                os._exit(0)
        for each in descriptors:
            os.close(each)


def _set_up_descriptors(descriptors: list[int]) -> None:
    """Send this worker's pidfd to the agent, and keep only the three standard descriptors."""
    with socket.socket(fileno=descriptors.pop()) as answer:
        socket.send_fds(answer, [b"\0"], [os.pidfd_open(os.getpid())])
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
    _close_other_descriptors()


def _close_other_descriptors() -> None:
    # A Python that was built for an old Linux makes a system call for each number in the range.
    os.closerange(3, max(map(int, os.listdir("/proc/self/fd"))) + 1)


class Parent:
    """The agent's side. When a worker is needed, it starts a module that calls `make_workers`."""

    def __init__(self, module: str) -> None:
        self._module = module
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        #: The monotonic time before which `prepare` has nothing to do.
        self._prepared_until_s = 0.0
        atexit.register(self.close)

    def fork(self, task: str, descriptors: list[int]) -> IO[bytes]:
        """Start a worker, and return a descriptor of its process.

        Raises:
            OSError: It cannot be started.
        """
        # The parent can end at any time.
        for _ in range(2):
            agent_socket, worker_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with self._lock, agent_socket:
                parent = self._socket = self._socket or self._start()
                with worker_socket, suppress(ConnectionError):
                    socket.send_fds(parent, [task.encode()], [*descriptors, worker_socket.fileno()])
                for process in socket.recv_fds(agent_socket, 1, 1)[1]:
                    os.set_inheritable(process, False)
                    return open(process, "rb", buffering=0)
                self.close()
        raise OSError(errno.EIO, "the node cannot start a worker")

    def prepare(self, task: str) -> None:
        """Start the process or keep it alive, and do not wait for it. Errors are ignored."""
        if time.monotonic() < self._prepared_until_s:
            return
        self._prepared_until_s = time.monotonic() + _IDLE_TIMEOUT_S / 6
        with self._lock:
            for _ in range(2):
                with suppress(OSError):
                    self._socket = self._socket or self._start()
                    self._socket.send(task.encode(), socket.MSG_DONTWAIT)
                    return
                self.close()

    def close(self) -> None:
        """Let the process end."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _start(self) -> socket.socket:
        agent_socket, parent_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with parent_socket:
            # `os.posix_spawn` cannot start a session if Python was built for an old Linux.
            process = subprocess.Popen(  # noqa: S603
                # Without the module `site`, it starts in half the time.
                [sys.executable, "-SP", "-m", self._module],
                env=python_environment(),
                stdin=parent_socket.fileno(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                close_fds=False,  # `make_workers` closes them
                start_new_session=True,
            )
        threading.Thread(target=process.wait, name="workers", daemon=True).start()
        return agent_socket
