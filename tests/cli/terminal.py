"""A pseudo-terminal for `prismctl`."""

import fcntl
import os
import pty
import select
import struct
import subprocess
import sys
import termios
import time

WAIT_S = 30.0


class TerminalSession:
    """`prismctl` on a pseudo-terminal."""

    def __init__(self, args: tuple[str, ...], environment: dict[str, str]) -> None:
        self.keyboard, self.terminal = pty.openpty()
        self.resize(30, 100)
        self.before = termios.tcgetattr(self.terminal)
        self.output = b""
        self.process = subprocess.Popen(
            [sys.executable, "-m", "prism_cli", *args],
            env=environment,
            stdin=self.terminal,
            stdout=self.terminal,
            stderr=self.terminal,
        )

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
