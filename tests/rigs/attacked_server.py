"""Runs a server in a process of its own, to measure how much memory an attack makes it use."""

import contextlib
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from prism_contract.limits import KIB


class AttackedServer:
    """The process.

    Args:
        process: It prints its port when it listens on 127.0.0.1.
    """

    def __init__(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        self.address = "127.0.0.1", int(process.stdout.readline())
        self._files = Path(f"/proc/{process.pid}")
        self._files.joinpath("clear_refs").write_text("5")  # forget the peak of the start
        self._before = self._peak()

    def _peak(self) -> int:
        found = re.search(r"VmHWM:\s+(\d+) kB", self._files.joinpath("status").read_text())
        assert found is not None
        return int(found[1]) * KIB

    @property
    def growth(self) -> int:
        """How many bytes of memory the process has used at most since its start."""
        return self._peak() - self._before


@contextlib.contextmanager
def start(module: str) -> Iterator[AttackedServer]:
    """Run a module until the end of the block."""
    command = [sys.executable, "-m", module]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield AttackedServer(process)
        finally:
            process.kill()
