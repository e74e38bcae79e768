"""Measures the waits, the disk and the limits of this node, for heartbeats and for Prometheus."""

import asyncio
import logging
import re
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from prism.agent.v1 import agent_pb2
from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from prism_agent.linux.capacity import PID_SHARE, cores
from prism_agent.linux.cgroups import Cgroups, read_number, read_text
from prism_agent.linux.cpu_load import IdleTime, read_idle_time
from prism_daemon_base.disk_trend import DiskTrend, measure_disk
from prism_daemon_base.limit_use import LimitUse, fullest
from prism_daemon_base.metrics_server import LimitGauges, open_files

logger = logging.getLogger(__name__)

#: The time between two samples.
_INTERVAL_S: Final = 5.0
#: The oldest and the newest of this many samples are a minute apart.
_SAMPLES: Final = 13
#: The counters of work. Each is a field of `RecentWork`, and a metric.
_COUNTERS: Final = {
    "command_seconds": "Run time of the commands that have ended, except detached ones.",
    "cpu_wait_seconds": "Time in which these commands have waited for a CPU that other work used.",
    "cpu_limited_seconds": "Run time of the commands that ran at the CPU limit of their sandbox.",
    "files_wait_seconds": "Time in which calls have waited until the last step's files were read.",
    "data_wait_seconds": "Time in which programs have waited for data of images and snapshots.",
    "steps": "Steps of histories.",
    "step_gaps": "Steps whose files were not recorded.",
    "segment_writes": "Segments of logs that were written to the object store or another node.",
    "segment_write_seconds": "Time that these writes took.",
}


class Vitals:
    """Takes samples on the event loop, so that a scrape reads no table while it changes.

    Args:
        registry: Gets the metrics.
        data_dir: The data directory.
        totals: Returns the counters of work since the start, by name. Any thread may call it.
        limit_uses: Returns the use of each limit, except for those of the disk.
    """

    def __init__(
        self,
        registry: CollectorRegistry,
        data_dir: Path,
        totals: Callable[[], Mapping[str, float]],
        limit_uses: Callable[[], Iterable[LimitUse]],
    ) -> None:
        self._data_dir = data_dir
        self._totals = totals
        self._limit_uses = limit_uses
        self._trend = DiskTrend()
        self._samples = deque[tuple[IdleTime, Mapping[str, float]]](maxlen=_SAMPLES)
        self._uses: list[LimitUse] = []
        #: The last sample; None if it has failed.
        self.latest: agent_pb2.Vitals | None = None
        registry.register(self)
        registry.register(LimitGauges(lambda: self._uses))

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            try:
                self.latest = self._sample()
            except Exception:  # a measurement must never end the agent
                logger.warning("cannot measure the limits of this node", exc_info=True)
                self.latest = None
            await asyncio.sleep(_INTERVAL_S)

    def _sample(self) -> agent_pb2.Vitals:
        self._uses = [*measure_disk(self._data_dir), *self._limit_uses()]
        disk, *others = self._uses
        idle = read_idle_time()
        totals = self._totals()
        self._samples.append((idle, totals))
        first_idle, first = self._samples[0]
        cpu_s = (idle.time_s - first_idle.time_s) * cores()
        busy = 1 - (idle.idle_s - first_idle.idle_s) / cpu_s if cpu_s else 0
        return agent_pb2.Vitals(
            work=agent_pb2.RecentWork(**{key: totals[key] - first[key] for key in _COUNTERS}),
            cpu_busy=min(1, max(0, busy)),
            disk_bytes=disk.maximum,
            disk_used_bytes=disk.used,
            disk_full_in_s=self._trend.add(time.monotonic(), disk.maximum - disk.used),
            limit=fullest(others).limit,
            limit_ratio=fullest(others).ratio,
        )

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics."""
        totals = self._totals()
        for name, text in _COUNTERS.items():
            yield CounterMetricFamily(f"prism_agent_{name}", text, value=totals[name])
        yield GaugeMetricFamily(
            "prism_agent_cpu_busy_ratio",
            "The part of the last minute in which the CPUs of the node were busy.",
            (self.latest or agent_pb2.Vitals()).cpu_busy,
        )


def machine_limit_uses(cgroups: Cgroups | None) -> Iterator[LimitUse]:
    """Yield the limits that all sandboxes share. Threads and sockets of other programs count."""
    yield open_files()
    limit_bytes, needed_bytes = (0, 0) if cgroups is None else cgroups.shared_memory()
    if limit_bytes:
        yield LimitUse("memory", needed_bytes, limit_bytes)
    # A container can hide these files.
    threads = re.search(r"/(\d+)", read_text("/proc/loadavg"))
    if threads and (pid_max := read_number("/proc/sys/kernel/pid_max")):
        yield LimitUse("processes", int(threads[1]), int(PID_SHARE * pid_max))
    # IPv4 and IPv6 share their ports, but TCP and UDP do not.
    counts = read_text("/proc/net/sockstat") + "\n" + read_text("/proc/net/sockstat6")
    sockets = [re.findall(rf"{each}6?: inuse (\d+)", counts) for each in ("TCP", "UDP")]
    if any(sockets) and (ends := read_text("/proc/sys/net/ipv4/ip_local_port_range").split()):
        used = max(sum(map(int, each)) for each in sockets)
        yield LimitUse("ports", used, (int(ends[1]) - int(ends[0])) * 5 // 8)
