"""Writes logs without blocking their callers.

A daemon that crashes loses the lines in its queue. Standard error is not a pipe that a thread
copies, because the message of a crash would stay in that pipe. If the log is a regular file, a disk
that hangs can still block the caller.
"""

import atexit
import contextlib
import io
import logging
import os
import queue
import select
import stat
import threading
import time
from collections import Counter, deque
from typing import Final

from prism_contract.errors import StartupError
from prism_contract.limits import MIB
from prism_daemon_base.token_bucket import TokenBucket

logger = logging.getLogger(__name__)

#: The text that can wait for one destination: about 20,000 lines. Further lines are dropped.
QUEUE_BYTES_MAX: Final = 4 * MIB
#: How long a process that exits waits for each destination.
_EXIT_TIMEOUT_S: Final = 2.0
#: The thread pauses after it has emptied the queue, so that it does not take the GIL for each line.
_PAUSE_S: Final = 0.005
#: In the long run, writes wait for a slow reader for at most this part of the time between them.
_WAITING_SHARE: Final = 0.25
#: How many old files a rotation keeps.
_OLD_FILES: Final = 3

#: The lines that this process has dropped or failed to write, by the name of their log.
lost_lines: Final = Counter[str]()


class _Writer(io.TextIOBase):
    """A text stream with a bounded queue, which a thread writes to a descriptor."""

    #: The size of one write, unless a single line is longer.
    _batch_bytes = QUEUE_BYTES_MAX

    def __init__(self, name: str, descriptor: int) -> None:
        self._name = name
        self._descriptor = descriptor
        #: Reentrant like `_wake`, because finalizers and signal handlers can write too.
        self._lock = threading.RLock()
        self._wake = queue.SimpleQueue[None]()
        self._queue = deque[bytes]()
        #: The size of the queue, and of the batch that the thread is writing.
        self._waiting_bytes = 0
        #: Lost lines that the log has not mentioned yet.
        self._unreported = 0
        #: Whether the last write has failed. Only the first error of an outage is logged.
        self._is_failing = False
        #: Whether a failed write, also of an earlier process, may have left a part of a line.
        self._may_be_cut = True
        self._is_started = False
        atexit.register(self.drain)

    def start(self) -> None:
        """Start the thread, unless it runs."""
        if not self._is_started:
            threading.Thread(target=self._run, name=self._name, daemon=True).start()
            self._is_started = True

    def write(self, text: str) -> int:
        """Write, queue or drop a text."""
        data = text.encode(errors="backslashreplace")
        with self._lock:
            if self._waiting_bytes + len(data) > QUEUE_BYTES_MAX:
                self._count_lost(data)
            elif rest := (data if self._waiting_bytes else self._write_at_once(data)):
                self._waiting_bytes += len(rest)
                self._queue.append(rest)
                if self._wake.empty():
                    self._wake.put(None)
            is_written = not self._waiting_bytes and len(data) <= QUEUE_BYTES_MAX
        if is_written and (self._is_failing or self._unreported) and text.endswith("\n"):
            self._report(None)  # the thread does not see a write that succeeds at once
        return len(text)

    def drain(self, timeout_s: float = _EXIT_TIMEOUT_S) -> None:
        """Wait until the queue is written, or until a timeout."""
        end_s = time.monotonic() + timeout_s
        while self._waiting_bytes and time.monotonic() < end_s:
            self.start()
            time.sleep(_PAUSE_S)

    def _write_at_once(self, data: bytes) -> bytes:
        """Write as much as is possible without waiting, and return the rest."""
        return data

    def _prepare(self) -> None:
        """Called in the thread before each batch."""

    def _count_lost(self, data: bytes) -> None:
        with self._lock:
            lost_lines[self._name] += data.count(b"\n")
            self._unreported += data.count(b"\n")

    def _run(self) -> None:
        while True:
            if not self._queue:
                time.sleep(_PAUSE_S)
                self._wake.get()
            batch = self._take_batch()
            if not batch:
                continue
            self._prepare()
            error = self._write_all(batch)
            with self._lock:
                self._waiting_bytes -= len(batch)
            self._report(error)

    def _report(self, error: OSError | None) -> None:
        """Take the result of a write. Log the start of an outage, and at its end the lost lines."""
        with self._lock:
            was_failing = self._is_failing
            self._is_failing = error is not None
            lost = 0 if error or self._queue else self._unreported
            self._unreported -= lost
        if error and not was_failing:
            logger.error("cannot write the %s: %s", self._name, error.strerror)
        if lost:
            logger.warning("%d lines of the %s were lost", lost, self._name)

    def _end_cut_line(self) -> None:
        """End an incomplete last line, which would damage the next one. Raises an OSError."""
        if self._may_be_cut and _ends_inside_line(self._descriptor):
            os.write(self._descriptor, b"\n")
        self._may_be_cut = False

    def _take_batch(self) -> bytes:
        batch = bytearray()
        while self._queue and (not batch or len(batch) + len(self._queue[0]) <= self._batch_bytes):
            batch += self._queue.popleft()
        return bytes(batch)

    def _write_all(self, data: bytes) -> OSError | None:
        while data:
            try:
                self._end_cut_line()
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:
                _wait_writable(self._descriptor, None)
            except OSError as error:
                self._may_be_cut = True
                self._count_lost(data)
                return error
        return None


class StreamWriter(_Writer):
    """Writes to a descriptor, and makes it non-blocking if possible, also for native code.

    Text is queued only while the reader is behind, so a crash does not lose the last lines.
    If the stream is a regular file, Linux still blocks while its disk hangs.

    Args:
        name: The name of the log.
        descriptor: The destination.
        timeout_s: How long a burst of writes waits for the reader. After a timeout, no write waits
            until the queue is empty again.
    """

    #: Up to this size, a pipe does not mix the writes of several processes.
    _batch_bytes = select.PIPE_BUF

    def __init__(self, name: str, descriptor: int, *, timeout_s: float = 0.0) -> None:
        super().__init__(name, descriptor)
        #: The time that writes may still wait. Its clock stands still during writes.
        self._budget = TokenBucket(_WAITING_SHARE, timeout_s)
        #: The total time of all writes.
        self._writing_s = 0.0
        self._is_blocking = True
        with contextlib.suppress(OSError):  # it is closed
            self._is_blocking = not _make_non_blocking(descriptor)

    def fileno(self) -> int:
        """Return the descriptor."""
        return self._descriptor

    def _write_at_once(self, data: bytes) -> bytes:
        if self._is_blocking and os.isatty(self._descriptor):
            return data  # a writable terminal may have room for only one byte
        now_s = time.monotonic()
        budget_clock_s = now_s - self._writing_s
        budget_s = self._budget.tokens(budget_clock_s)
        end_s = now_s + budget_s
        with contextlib.suppress(OSError):  # the thread tries again
            self._end_cut_line()
            if not self._is_blocking:
                with contextlib.suppress(BlockingIOError):
                    data = data[os.write(self._descriptor, data) :]
            while data and _wait_writable(self._descriptor, max(0, end_s - time.monotonic())):
                try:
                    data = data[os.write(self._descriptor, data[: select.PIPE_BUF]) :]
                except BlockingIOError:  # another process was faster
                    if time.monotonic() >= end_s:
                        break
        took_s = time.monotonic() - now_s
        self._writing_s += took_s
        self._budget.charge(budget_clock_s, min(took_s, budget_s))
        return data


def _ends_inside_line(descriptor: int) -> bool:
    """Return whether a regular file lacks its last newline; False if it cannot be read."""
    with contextlib.suppress(OSError):
        status = os.fstat(descriptor)
        if stat.S_ISREG(status.st_mode) and status.st_size:
            with open(f"/proc/self/fd/{descriptor}", "rb", buffering=0) as file:
                return os.pread(file.fileno(), 1, status.st_size - 1) not in (b"", b"\n")
    return False


def _wait_writable(descriptor: int, timeout_s: float | None) -> bool:
    poll = select.poll()
    poll.register(descriptor, select.POLLOUT)
    return bool(poll.poll(None if timeout_s is None else 1000 * timeout_s))


def _make_non_blocking(descriptor: int) -> bool:
    """Return False if writes still wait for a reader."""
    mode = os.fstat(descriptor).st_mode
    if stat.S_ISREG(mode):
        return True
    try:
        # Open it again, because the flag would also apply to other processes, such as a shell.
        own = os.open(f"/proc/self/fd/{descriptor}", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
    except OSError:  # it is a socket, or belongs to another user
        if stat.S_ISSOCK(mode) and os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid()):
            os.set_blocking(descriptor, False)  # systemd has connected it for this process
    else:
        os.dup2(own, descriptor, inheritable=os.get_inheritable(descriptor))
        os.close(own)
    return not os.get_blocking(descriptor)


class FileWriter(_Writer):
    """Appends to the file of --log-file. After the first `open`, only the thread uses the disk.

    Args:
        name: The name of the log.
        path: The file.
        rotate_bytes: The size at which the file is rotated.

    Raises:
        StartupError: The file cannot be written.
    """

    def __init__(self, name: str, path: str, *, rotate_bytes: int) -> None:
        self._path = os.path.abspath(path)
        self._rotate_bytes = rotate_bytes
        super().__init__(name, self._open())
        # A rotation must not rename a symbolic link, such as /dev/stdout.
        self._path = os.path.realpath(path)

    def _open(self, mode: int = 0o666) -> int:
        try:
            return os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, mode)
        except OSError as error:
            raise StartupError(f"--log-file: cannot write {self._path}: {error.strerror}") from None

    def _prepare(self) -> None:
        with contextlib.suppress(OSError, StartupError):  # the next batch tries again
            status = os.fstat(self._descriptor)
            if status.st_size >= self._rotate_bytes:
                self._rotate()
                self._use(self._open(stat.S_IMODE(status.st_mode)))

    def _rotate(self) -> None:
        if not os.path.exists(self._path):
            return
        paths = [self._path, *(f"{self._path}.{it + 1}" for it in range(_OLD_FILES))]
        for number in reversed(range(_OLD_FILES)):
            with contextlib.suppress(FileNotFoundError):
                os.replace(paths[number], paths[number + 1])

    def _use(self, descriptor: int) -> None:
        os.dup2(descriptor, self._descriptor, inheritable=False)
        os.close(descriptor)
