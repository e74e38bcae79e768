"""What processes use, and the file with the results of a run."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import psutil

from bench.faults import processor_s
from prism_cli.bench.report import describe, format_number


def memory_mb(pid: int) -> float:
    """Return the resident memory of a process."""
    return psutil.Process(pid).memory_info().rss / 1e6


class ProcessorUsage:
    """Measures the CPU usage of some processes.

    Args:
        pids: The processes, by any name.
    """

    def __init__(self, pids: Mapping[str, int]) -> None:
        self._pids = pids
        self._since_s, self._used_s = self._read()

    def _read(self) -> tuple[float, dict[str, float]]:
        used_s = {}
        for name, pid in self._pids.items():
            with contextlib.suppress(OSError):  # the process has ended
                used_s[name] = processor_s(pid)
        return time.monotonic(), used_s

    def take_cores(self) -> dict[str, float]:
        """Return how many cores each running process has used since the last call."""
        since_s = self._since_s
        before_s = self._used_s
        self._since_s, self._used_s = self._read()
        took_s = self._since_s - since_s
        return {name: (self._used_s[name] - before_s[name]) / took_s for name in self._used_s}


class Results:
    """A JSON file that is written after each sample, so a run that fails keeps what it has.

    Args:
        path: The file.
        benchmark: Tells `bench.scale.plot` what to draw.
        settings: The sizes of the run.
    """

    def __init__(self, path: Path, benchmark: str, **settings: Any) -> None:
        self._path = path
        self._data = {"benchmark": benchmark, "machine": describe(), **settings, "samples": []}
        self.update()

    def add(self, sample: Mapping[str, float]) -> None:
        """Print a sample, and save it."""
        print(", ".join(f"{key} {format_number(each)}" for key, each in sample.items()), flush=True)
        self._data["samples"].append({key: round(each, 4) for key, each in sample.items()})
        self.update()

    def update(self, **fields: Any) -> None:
        """Save further fields."""
        self._data |= fields
        self._path.write_text(json.dumps(self._data, indent=1) + "\n")
