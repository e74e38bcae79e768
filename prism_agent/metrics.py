"""The agent's Prometheus metrics. To limit cardinality, no label has a sandbox's ID or name."""

import collections
import functools
from collections.abc import Callable, Iterator

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from prism_agent.data.chunks.fetcher import Fetcher
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.linux.cgroups import CgroupUsage


class AgentMetrics:
    """Metrics of sandboxes, execs and the control session."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.sandboxes = Gauge(
            "prism_agent_sandboxes", "Sandboxes on this node.", ("state",), registry=registry
        )
        self.start = Histogram(
            "prism_agent_start_seconds",
            "Time from the decision to start a sandbox to READY.",
            ("runtime",),
            registry=registry,
            buckets=(0.005, 0.01, 0.02, 0.03, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 20),
        )
        execs = Counter(
            "prism_agent_exec_total",
            "Ended execs: exited, signaled, timeout, overloaded, out_of_memory, not_started, lost.",
            ("result",),
            registry=registry,
        )
        self.execs_with_result = functools.cache(execs.labels)
        #: Plain numbers, because each command adds to them. `Vitals` exports them.
        self.command_s = self.cpu_wait_s = self.cpu_limited_s = 0.0
        self.memory_pressure_stops = Counter(
            "prism_agent_memory_pressure_stops",
            "Sandboxes that were stopped because the node ran out of memory.",
            registry=registry,
        )
        self.disk_pressure_stops = Counter(
            "prism_agent_disk_pressure_stops",
            "Sandboxes that were stopped because the disk of the node ran full.",
            registry=registry,
        )
        self.disk_sync = Gauge(
            "prism_agent_disk_sync_seconds",
            "Time that the disk needed for the last sync of the journal.",
            registry=registry,
        )
        self.control_session = Gauge(
            "prism_agent_control_session",
            "1 while a session with the leader is open.",
            registry=registry,
        )


class UsageMetrics(Collector):
    """Total usage of all sandboxes. Each scrape reads it from their cgroups."""

    def __init__(self, registry: CollectorRegistry, total: Callable[[], CgroupUsage]) -> None:
        self._total = total
        registry.register(self)

    def collect(self) -> Iterator[CounterMetricFamily | GaugeMetricFamily]:
        """Return the current values."""
        total = self._total()
        yield GaugeMetricFamily(
            "prism_agent_sandbox_memory_bytes",
            "Memory of all sandboxes, including their files and kernel memory.",
            total.memory_bytes,
        )
        yield CounterMetricFamily(
            "prism_agent_sandbox_oom_kills",
            "Processes that the kernel killed because their sandbox ran out of memory.",
            value=total.oom_kills,
        )
        if total.cpu_ns is not None:
            yield CounterMetricFamily(
                "prism_agent_sandbox_cpu_seconds",
                "CPU time of all sandboxes, including deleted ones.",
                value=total.cpu_ns / 1e9,
            )


class DataMetrics(Collector):
    """Metrics of image and snapshot data: its sources, its size and its failures."""

    def __init__(self, registry: CollectorRegistry, chunks: ChunkStore, fetcher: Fetcher) -> None:
        self._chunks = chunks
        self._fetcher = fetcher
        registry.register(self)

    def collect(self) -> Iterator[CounterMetricFamily | GaugeMetricFamily]:
        """Return the current values."""
        received = CounterMetricFamily(
            "prism_agent_data_received_bytes",
            "Data of images and snapshots on the network, by source: registry, neighbour, "
            "object_store, leader, region, log.",
            labels=["source"],
        )
        # Start the counters at 0: Prometheus needs an earlier sample to compute a rate.
        totals = collections.Counter(registry=0, neighbour=0)
        totals.update(dict(self._fetcher.received_bytes))
        for source, size_bytes in sorted(totals.items()):
            received.add_metric([source], size_bytes)
        yield received
        yield CounterMetricFamily(
            "prism_agent_data_failed_reads",
            "Requests for data of images that no source has served.",
            value=self._fetcher.failed_reads,
        )
        yield GaugeMetricFamily(
            "prism_agent_data_stored_bytes",
            "Size of all chunks on this node.",
            self._chunks.used_bytes,
        )
        yield GaugeMetricFamily(
            "prism_agent_data_damaged_layers",
            "Layers of images and snapshots that have lost chunks, and are not repaired yet.",
            len(self._chunks.damaged),
        )
