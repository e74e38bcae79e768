"""Limits the CPU time of execs, and estimates how long they wait for a CPU.

The limit uses the counter of the sandbox's cgroup: RLIMIT_CPU counts whole seconds, and each
process separately. The wait is the sampled time in which any thread was runnable, minus the time
that the used CPU time takes. Only time without an idle CPU counts, because a program can bias the
samples.

`cpu.pressure` is missing on some nodes, and includes waits for the sandbox's own quota.
`/proc/PID/schedstat` disappears with its thread, and includes waits for the sandbox's own threads.
"""

import asyncio
import random
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from prism_agent import limits
from prism_agent.guest.supervisor.protocol import Reason, RingHeader, State
from prism_agent.linux.cpu_load import TICK_S, IdleTime, is_any_runnable, read_idle_time
from prism_agent.runtime.guest import CpuFootprint
from prism_agent.sandboxes.execs.exec import Exec
from prism_contract.errors import NotServedError

#: A timeout is the cluster's failure if the exec has waited for this part of it. The docs promise
#: it for a half; the difference is for the error of the estimate.
OVERLOAD_SHARE: Final = 1 / 3
#: The mean time between samples while an exec is new: 25 samples a second.
_INTERVAL_MIN_S: Final = 0.04
#: Later, that time is this part of the age of the newest exec. An hour then has about 150 samples.
_INTERVAL_SHARE: Final = 1 / 16
#: A sample reads only this many threads, the newest first.
THREADS_MAX: Final = 256
#: Each thread delays the next sample by this time. So a sandbox with many threads takes about a
#: hundredth of the agent's time, plus one sample for each exec.
_THREAD_DELAY_S: Final = 0.002
#: An exec without a time limit needs no verdict. It is measured only from this age on, so that
#: short execs cost no samples.
_LONG_S: Final = 1.0
#: An exec has run at the CPU limit of its sandbox if the sandbox has used this part of the limit.
_AT_LIMIT_SHARE: Final = 0.9
#: If a check is later than this, the agent has stood still, and may have missed the exec's end.
_LATE_S: Final = 1.0


@dataclass(slots=True)
class CpuWait:
    """Adds up the time in which a sandbox wanted a CPU, and had none because of other work.

    Attributes:
        node: The idle time of the node at the last sample.
        cpu_ns: The CPU time of the sandbox at that sample.
        was_runnable: Whether the sandbox wanted a CPU at that sample.
        total_s: The sum. It can decrease: a sandbox may use its quota just before a sample, and
            wait for the next quota after it.
    """

    node: IdleTime
    cpu_ns: int
    was_runnable: bool = True
    total_s: float = 0.0

    def add(
        self, node: IdleTime, footprint: CpuFootprint, is_runnable: Callable[[], bool] | None = None
    ) -> None:
        """Add the time since the last sample. Without `is_runnable`, assume the last state."""
        passed_s = node.time_s - self.node.time_s
        if passed_s < 2 * TICK_S:  # too short for the idle time to show
            return
        cpu_ns = footprint.cpu_ns() or self.cpu_ns
        # While any CPU is idle, the load is not to blame, whatever the sandbox does.
        busy_share = min(1.0, 1 - (node.idle_s - self.node.idle_s) / passed_s)
        if busy_share > 0:
            runnable = self.was_runnable if is_runnable is None else is_runnable()
            # Each of the two samples stands for half of the time between them.
            wanted_s = passed_s / 2 if self.was_runnable else 0.0
            if runnable:
                wanted_s += passed_s / 2
            # This is how long the work takes on an idle node, with the sandbox's own quota.
            served_s = (cpu_ns - self.cpu_ns) / 1e9 / min(1.0, footprint.cpu_limit_cores())
            self.total_s += busy_share * (wanted_s - served_s)
            self.was_runnable = runnable
        else:
            self.was_runnable = False
        self.node = node
        self.cpu_ns = cpu_ns


class CpuWatcher:
    """Watches those execs of a sandbox that have a time limit, or that run for long.

    Args:
        kill: Kills an exec. It is called again if the exec does not end.
    """

    def __init__(self, kill: Callable[[Exec], None]) -> None:
        #: The counters of the running sandbox; None means that it is not measured.
        self.footprint: CpuFootprint | None = None
        self._kill = kill
        self._wait = CpuWait(IdleTime(0, 0), 0)
        #: The watched execs, oldest first, each with the sum of `_wait` at its start.
        self._running: dict[Exec, float] = {}
        #: The next check of each exec with a limit of CPU time, or the delayed start of a watch.
        self._checks: dict[Exec, asyncio.TimerHandle] = {}
        self._sampler: asyncio.TimerHandle | None = None
        #: The mean time until the next sample, and the least that the number of threads allows.
        self._interval_s = self._interval_min_s = _INTERVAL_MIN_S

    def begin(self, exec_: Exec) -> None:
        """Watch a new exec, before its record is saved.

        Raises:
            NotServedError: It has a limit of CPU time, which this node does not measure.
        """
        self.watch(exec_)
        if exec_.record.cpu_time_ns and exec_ not in self._running:
            raise NotServedError("cpu_time in a sandbox whose CPU time is not measured")
        if exec_ not in self._running and not exec_.record.detached:
            self._checks[exec_] = asyncio.get_running_loop().call_later(_LONG_S, self._watch, exec_)

    def watch(self, exec_: Exec) -> None:
        """Watch a new or an adopted exec, if it has a limit."""
        if _has_limit(exec_) and exec_ not in self._running:
            self._watch(exec_)

    def _watch(self, exec_: Exec) -> None:
        record = exec_.record
        footprint = self.footprint
        if footprint is None or (cpu_ns := footprint.cpu_ns()) is None:
            return
        if self._running:
            self._wait.add(read_idle_time(), footprint)
        else:
            self._wait = CpuWait(read_idle_time(), cpu_ns)
            self._interval_min_s = _INTERVAL_MIN_S  # the threads of earlier execs may be gone
        self._running[exec_] = self._wait.total_s
        if self._sampler is None or self._interval_s > self._interval_min_s:
            self._sample_later(footprint)
        if record.cpu_time_ns:
            # A resumed virtual machine can have a new cgroup, which counts from 0.
            if record.cpu_start_ns is None or record.cpu_start_ns > cpu_ns:
                record.cpu_start_ns = cpu_ns
            self._check_later(exec_, footprint, TICK_S)

    def end(self, exec_: Exec, header: RingHeader) -> float:
        """Add the verdicts to the record of an exec that has ended. Return its wait in seconds."""
        record = exec_.record
        footprint = self.footprint
        before_s = self._running.get(exec_)
        is_late = record.cpu_time_ns > 0 and self._is_late(exec_)
        self.forget(exec_)
        if footprint is None:
            return 0.0
        # Also if it has ended by itself: the verdict must not depend on the time of a check.
        if record.cpu_time_ns and (excess_s := -_left_s(exec_, footprint)) > 0:
            if is_late:
                _judge_late(exec_, header, excess_s, footprint.cpu_limit_cores())
            else:
                record.cpu_time_exceeded = True
        if before_s is None:
            return 0.0
        self._wait.add(read_idle_time(), footprint)
        wait_s = max(0.0, min(self._wait.total_s - before_s, header.exit_s - record.start_time_s))
        record.overloaded |= (
            header.reason is Reason.TIMEOUT and wait_s > OVERLOAD_SHARE * record.timeout_s > 0
        )
        if record.usage is not None and _has_limit(exec_):
            record.usage.cpu_wait_ns = int(wait_s * 1e9)
            run_s = min(header.exit_s - header.start_s, _age_s(exec_))
            record.usage.run_ns = int(max(0.0, run_s) * 1e9)
        return wait_s

    def was_at_limit(self, exec_: Exec, run_s: float) -> bool:
        """Return whether a long exec that has ended has run at the CPU limit of its sandbox."""
        usage = exec_.record.usage
        footprint = self.footprint
        if run_s < _LONG_S or usage is None or footprint is None:
            return False
        return usage.cpu_ns / 1e9 >= _AT_LIMIT_SHARE * run_s * footprint.cpu_limit_cores()

    def forget(self, exec_: Exec) -> None:
        """Stop watching an exec."""
        self._running.pop(exec_, None)
        if (check := self._checks.pop(exec_, None)) is not None:
            check.cancel()
        if not self._running and self._sampler is not None:
            self._sampler.cancel()
            self._sampler = None

    def _is_late(self, exec_: Exec) -> bool:
        """Return whether the agent has restarted or stood still since it has checked an exec."""
        check = self._checks.get(exec_)
        return check is None or asyncio.get_running_loop().time() > check.when() + _LATE_S

    def _check_later(self, exec_: Exec, footprint: CpuFootprint, delay_s: float) -> None:
        loop = asyncio.get_running_loop()
        self._checks[exec_] = loop.call_later(delay_s, self._check, exec_, footprint)

    def _check(self, exec_: Exec, footprint: CpuFootprint) -> None:
        """Kill an exec that is over its limit, or check again when it can first be."""
        if self._is_late(exec_) and (header := exec_.refresh()) and header.state >= State.EXITED:
            return  # `end` has the verdict
        left_s = _left_s(exec_, footprint)
        if left_s < 0:
            exec_.record.cpu_time_exceeded = True
            self._check_later(exec_, footprint, 2 * limits.END_GRACE_S)
            self._kill(exec_)
        else:
            # An exec that sleeps just below its limit gets fewer and fewer checks.
            least_s = max(TICK_S, min(1.0, _age_s(exec_) / 100))
            self._check_later(exec_, footprint, max(least_s, left_s / footprint.cpu_limit_cores()))

    def _sample_later(self, footprint: CpuFootprint) -> None:
        if self._sampler is not None:
            self._sampler.cancel()
        newest = next(reversed(self._running))
        self._interval_s = max(self._interval_min_s, _INTERVAL_SHARE * _age_s(newest))
        # At random times, so that samples do not follow the rhythm of a program or of its quota.
        delay_s = self._interval_s * random.uniform(0.5, 1.5)  # noqa: S311
        self._sampler = asyncio.get_running_loop().call_later(delay_s, self._sample, footprint)

    def _sample(self, footprint: CpuFootprint) -> None:
        def is_runnable() -> bool:
            threads = footprint.threads()[: -THREADS_MAX - 1 : -1]  # the newest first
            self._interval_min_s = max(_INTERVAL_MIN_S, _THREAD_DELAY_S * len(threads))
            return is_any_runnable(threads)

        self._wait.add(read_idle_time(), footprint, is_runnable)
        self._sample_later(footprint)


def _judge_late(exec_: Exec, header: RingHeader, excess_s: float, cores: float) -> None:
    """Judge an exec that has ended unobserved. Its sandbox is now `excess_s` over the exec's limit.

    Other programs may have used that time after the exit. If that cannot be ruled out, and the exec
    has run long enough to exceed its limit, the cluster has failed to judge it.
    """
    record = exec_.record
    if excess_s > (time.time() - header.exit_s) * cores:
        record.cpu_time_exceeded = True
    elif (header.exit_s - record.start_time_s) * cores > record.cpu_time_ns / 1e9:
        record.overloaded = True


def _has_limit(exec_: Exec) -> bool:
    return bool(exec_.record.timeout_s or exec_.record.cpu_time_ns)


def _age_s(exec_: Exec) -> float:
    return time.time() - exec_.record.start_time_s


def _left_s(exec_: Exec, footprint: CpuFootprint) -> float:
    """Return the CPU time that an exec may still use."""
    record = exec_.record
    return ((record.cpu_start_ns or 0) + record.cpu_time_ns - (footprint.cpu_ns() or 0)) / 1e9
