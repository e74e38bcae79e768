"""Starts `prismctl` on a pseudo-terminal, or with other streams than files."""

import fcntl
import os
import pty
import select
import struct
import termios
import time
from collections.abc import Mapping, Sequence
from typing import IO

from tests.rigs import forks

WAIT_S = 30.0
#: A fork has the stream objects of its server. This code opens them as a new interpreter would.
_MAIN = """
import os, runpy, sys
encoding = os.environ.get("PYTHONIOENCODING", "utf-8")
sys.stdin = open(0, encoding=encoding, closefd=False)
sys.stdout = open(1, "w", encoding=encoding, closefd=False)
sys.stderr = open(2, "w", 1, encoding, "backslashreplace", closefd=False)
runpy.run_module("prism_cli", run_name="__main__", alter_sys=True)
"""


def start_prismctl(
    args: Sequence[str],
    environment: Mapping[str, str],
    stdin: IO[bytes],
    stdout: IO[bytes],
    stderr: IO[bytes],
) -> forks.Process:
    """Start `prismctl` with streams that may be pipes or terminals."""
    return forks.start("prismctl", ["-c", _MAIN, *args], environment, stdout, stderr, stdin)


class TerminalSession:
    """`prismctl` on a pseudo-terminal."""

    def __init__(self, args: tuple[str, ...], environment: dict[str, str]) -> None:
        self.keyboard, self.terminal = pty.openpty()
        self.resize(30, 100)
        self.before = termios.tcgetattr(self.terminal)
        self.output = b""
        with open(self.terminal, "r+b", buffering=0, closefd=False) as file:
            self.process = start_prismctl(args, environment, file, file, file)

    def press_keys(self, keys: bytes) -> None:
        os.write(self.keyboard, keys)

    def resize(self, rows: int, columns: int) -> None:
        fcntl.ioctl(self.terminal, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def wait_for_output(self, words: bytes) -> None:
        end = time.monotonic() + WAIT_S
        while words not in self.output:
            ready, _, _ = select.select([self.keyboard], [], [], max(0.0, end - time.monotonic()))
            assert ready, f"{words!r} is not in {self.output!r}"
            self.output += os.read(self.keyboard, 65536)

    def wait_for_exit(self) -> int:
        """Wait for the exit status, and check that the terminal settings are restored."""
        status = self.process.wait(WAIT_S)
        assert termios.tcgetattr(self.terminal) == self.before
        return status

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self.keyboard)
        os.close(self.terminal)
