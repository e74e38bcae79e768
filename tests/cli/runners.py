"""The types of the fixtures that run `prismctl` or serve it."""

import contextlib
import http.server
import os
import subprocess
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import IO, Protocol

from tests.rigs.terminal import TerminalSession, start_prismctl
from tests.rigs.waiting import WAIT_S


class Run(Protocol):
    """Runs `prismctl`, which must end with `status`. None accepts each status."""

    def __call__(
        self,
        *args: str,
        status: int | None = 0,
        stdin: bytes = b"",
        env: dict[str, str] | None = None,
    ) -> subprocess.CompletedProcess[bytes]: ...


def _pipe() -> tuple[IO[bytes], IO[bytes]]:
    reader, writer = os.pipe()
    return os.fdopen(reader, "rb"), os.fdopen(writer, "wb", buffering=0)


class Piped:
    """`prismctl` with pipes as its standard streams, and the main methods of `subprocess.Popen`."""

    def __init__(self, args: Sequence[str], environment: Mapping[str, str]) -> None:
        stdin, self.stdin = _pipe()
        self.stdout, stdout = _pipe()
        self.stderr, stderr = _pipe()
        with stdin, stdout, stderr:
            self._process = start_prismctl(args, environment, stdin, stdout, stderr)
        self.pid = self._process.pid
        self.wait = self._process.wait
        self.send_signal = self._process.send_signal
        self.terminate = self._process.terminate

    @property
    def returncode(self) -> int | None:
        return self._process.returncode

    def communicate(self, data: bytes = b"", timeout: float = WAIT_S) -> tuple[bytes, bytes]:
        """Send the input, wait for the end, and return the rest of the output and of the errors."""
        with ThreadPoolExecutor() as threads:
            threads.submit(self._send, data)
            output = threads.submit(self.stdout.read)
            errors = threads.submit(self.stderr.read)
            try:
                self.wait(timeout)
            finally:
                self._process.kill()
        return output.result(), errors.result()

    def _send(self, data: bytes) -> None:
        with self.stdin, contextlib.suppress(BrokenPipeError):
            self.stdin.write(data)

    def close(self) -> bytes:
        """Kill the process, and return the errors that nobody has read."""
        self._process.kill()
        self.wait()
        self.stdin.close()
        self.stdout.close()
        with self.stderr:
            return self.stderr.read()


Spawn = Callable[..., Piped]
StartTerminal = Callable[..., TerminalSession]


class WebServer(http.server.ThreadingHTTPServer):
    """Answers each request with the same status and body."""

    status = 200
    body = b'{"signedIn":false,"tokensRequired":true}'

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"
