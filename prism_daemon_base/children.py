"""Starts a child process with pipes, without a fork.

For asyncio's subprocesses, uvloop calls `fork`. That runs gRPC's fork handlers, which stop and
restart its threads and pollers under running calls, and can crash the daemon. `subprocess.Popen`
calls `vfork`, which runs no handlers. So lint forbids asyncio's subprocesses in daemons.

This module reads and writes the pipes itself, because uvloop's pipe transports close them twice.
"""

import asyncio
import os
import subprocess
from collections.abc import Mapping, Sequence
from typing import IO, Final, cast

from prism_contract.backoff import Backoff
from prism_contract.limits import KIB

#: The capacity of a pipe.
_PIPE_BYTES: Final = 64 * KIB
#: The first pause of `Child.wait`. It doubles, because most callers know that the end is near.
_POLL_MIN_S: Final = 0.001
#: The longest pause of `Child.wait`.
_POLL_MAX_S: Final = 0.05


class Child:
    """A process in its own session. Its owner must `wait` for its end, and call `close`.

    Args:
        command: The program and its arguments.
        errors: The descriptor for its standard error; None means a pipe to `stderr`.
        environment: Its variables; None means those of this process.
        directory: Its working directory; None means that of this process.
        line_bytes_max: The longest line that `readline` accepts from the process.

    Raises:
        OSError: The program cannot be started.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        errors: int | None = None,
        environment: Mapping[str, str] | None = None,
        directory: str | None = None,
        line_bytes_max: int = _PIPE_BYTES,
    ) -> None:
        self._process = process = subprocess.Popen(  # noqa: S603
            command,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE if errors is None else errors,
            cwd=directory,
            env=environment,
            start_new_session=True,
        )
        self.pid = process.pid
        self.stdin = _Input(cast("IO[bytes]", process.stdin))
        self.stdout = asyncio.StreamReader(line_bytes_max)
        self.stderr = asyncio.StreamReader(line_bytes_max)
        self._outputs = [_Output(cast("IO[bytes]", process.stdout), self.stdout)]
        if process.stderr is None:
            self.stderr.feed_eof()
        else:
            self._outputs.append(_Output(process.stderr, self.stderr))

    def kill(self) -> None:
        """Kill the process, unless it has ended."""
        self._process.kill()

    async def wait(self) -> int:
        """Return the exit status, or the negative signal. Others may still have the pipes open."""
        backoff = Backoff(_POLL_MIN_S, _POLL_MAX_S, jitter=0)
        while (status := self._process.poll()) is None:  # noqa: ASYNC110 - no event tells it
            await asyncio.sleep(backoff.next_s())
        return status

    def close(self) -> None:
        """Close the pipes."""
        self.stdin.close()
        for output in self._outputs:
            output.close()


class _Input:
    """The standard input of a child. What the child will never read is dropped."""

    def __init__(self, pipe: IO[bytes]) -> None:
        self._loop = asyncio.get_running_loop()
        self._pipe = pipe
        self._unsent = bytearray()
        self._is_complete = False
        os.set_blocking(pipe.fileno(), False)

    def write(self, data: bytes) -> None:
        """Send data in the background."""
        self._unsent += data
        self._send()

    def write_eof(self) -> None:
        """Close the pipe when all data is sent."""
        self._is_complete = True
        self._send()

    def close(self) -> None:
        """Close the pipe now."""
        self._unsent.clear()
        if not self._pipe.closed:
            self._loop.remove_writer(self._pipe.fileno())
            self._pipe.close()

    def _send(self) -> None:
        try:
            while self._unsent and not self._pipe.closed:
                del self._unsent[: os.write(self._pipe.fileno(), self._unsent)]
        except BlockingIOError:
            self._loop.add_writer(self._pipe.fileno(), self._send)
        except BrokenPipeError:
            self.close()
        else:
            if self._is_complete or self._pipe.closed:
                self.close()
            else:
                self._loop.remove_writer(self._pipe.fileno())


class _Output(asyncio.ReadTransport):
    """Passes the data of a pipe to a reader, which pauses it while its buffer is full."""

    def __init__(self, pipe: IO[bytes], reader: asyncio.StreamReader) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._pipe = pipe
        self._reader = reader
        os.set_blocking(pipe.fileno(), False)
        reader.set_transport(self)
        self.resume_reading()

    def pause_reading(self) -> None:
        if not self._pipe.closed:
            self._loop.remove_reader(self._pipe.fileno())

    def resume_reading(self) -> None:
        if not self._pipe.closed:
            self._loop.add_reader(self._pipe.fileno(), self._read)

    def close(self) -> None:
        self.pause_reading()
        self._pipe.close()
        self._reader.feed_eof()

    def _read(self) -> None:
        try:
            data = os.read(self._pipe.fileno(), _PIPE_BYTES)
        except BlockingIOError:
            return
        if data:
            self._reader.feed_data(data)
        else:
            self.close()
