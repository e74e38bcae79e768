"""Measures the resource usage of a sandbox while its execs run.

The counters are those of the whole sandbox, which no program can change. `wait4` would miss
children that nobody waits for, and root of a virtual machine controls it.
"""

import asyncio
from dataclasses import dataclass
from typing import Final

from prism_agent.runtime.guest import Footprint
from prism_agent.sandboxes.execs.exec import Exec, ExecUsage
from prism_contract.backoff import backoff_delay

#: The peak memory is sampled while execs run, so that new page cache does not accumulate in it. The
#: sampling interval starts at this value.
_FIRST_INTERVAL_S: Final = 0.1
#: The interval doubles with each sample up to this value, so long execs cost little.
_INTERVAL_MAX_S: Final = 1.0
#: After this many samples without a new exec, `_RARE_INTERVAL_S` is used, because a server can run
#: for days.
_FREQUENT_READINGS: Final = 600
#: Time between two samples from then on.
_RARE_INTERVAL_S: Final = 30.0


@dataclass(slots=True)
class _Measurement:
    """The sandbox's counters at the start of an exec, and the values observed since then."""

    cpu_ns: int
    files_bytes: int
    overlaps: bool
    peak_memory_bytes: int = 0


class Meter:
    """Measures the execs of one sandbox. All counters cover the whole sandbox."""

    def __init__(self) -> None:
        #: The counters of the running sandbox; None means that it is not measured.
        self.footprint: Footprint | None = None
        self._running: dict[Exec, _Measurement] = {}
        self._timer: asyncio.TimerHandle | None = None
        #: The number of periodic samples since the last exec began.
        self._readings = 0
        #: The last known space of the sandbox's files.
        self._files_bytes = 0

    def begin(self, exec_: Exec, *, overlaps: bool) -> None:
        """Start measuring an exec. `overlaps` says whether other execs are running."""
        if (footprint := self.footprint) is None:
            return
        if self._running:
            self._read_peak(footprint)
        else:
            footprint.reset_peak_memory()
        for each in self._running.values():
            each.overlaps = True
        self._running[exec_] = _Measurement(
            footprint.cpu_ns() or 0, self._read_files(footprint), overlaps
        )
        if self._timer is None or self._readings:
            self._read_later(0)

    def end(self, exec_: Exec, oom_kills: int) -> ExecUsage | None:
        """Return the usage of an exec that has ended; None if its start was not measured.

        Args:
            exec_: The exec.
            oom_kills: The OOM kills since its start.
        """
        footprint = self.footprint
        measurement = self._running.get(exec_)
        if footprint is None or measurement is None:
            return None
        self._read_peak(footprint)
        self.forget(exec_)
        return ExecUsage(
            cpu_ns=max(0, (footprint.cpu_ns() or 0) - measurement.cpu_ns),
            peak_memory_bytes=measurement.peak_memory_bytes,
            written_bytes=max(0, self._read_files(footprint) - measurement.files_bytes),
            oom_kills=oom_kills,
            overlaps=measurement.overlaps,
        )

    def forget(self, exec_: Exec) -> None:
        """End the measurement of an exec, if there is one."""
        self._running.pop(exec_, None)
        if not self._running and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _read_files(self, footprint: Footprint) -> int:
        try:
            self._files_bytes = footprint.files_bytes()
        except OSError:  # the sandbox is ending
            return self._files_bytes
        return self._files_bytes

    def _read_peak(self, footprint: Footprint) -> None:
        peak_bytes = footprint.take_peak_memory_bytes()
        for each in self._running.values():
            each.peak_memory_bytes = max(each.peak_memory_bytes, peak_bytes)

    def _read_later(self, readings: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._readings = readings
        delay_s = _RARE_INTERVAL_S
        if readings < _FREQUENT_READINGS:
            delay_s = backoff_delay(readings, _FIRST_INTERVAL_S, _INTERVAL_MAX_S)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._running and self.footprint is not None:
            self._read_peak(self.footprint)
            self._read_later(self._readings + 1)
