"""The gauges of a control node. They are computed at each scrape, not at each change."""

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from prism_control.batching.batcher import Batcher
from prism_control.driver.driver import Driver
from prism_control.driver.replica import Replica
from prism_control.node.status import NodeStatus
from prism_control.raft.types import Role
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxState
from prism_control.state.nodes import NodeState
from prism_control.transport.errors import Cause

#: Maximum projects with their own metrics. Each has up to 24 series.
PROJECTS_MAX: Final = 500


class Gauges:
    """A collector for Prometheus. It runs in the thread of the metrics server, and only reads."""

    def __init__(
        self, driver: Driver, status: NodeStatus, replica: Replica, batcher: Batcher
    ) -> None:
        self._driver = driver
        self._status = status
        self._replica = replica
        self._batcher = batcher

    def collect(self) -> Iterator[Metric]:
        """Yield all gauges."""
        machine = self._replica.machine
        yield from self._raft()
        yield from self._peers()
        yield from self._queues()
        yield from _sandboxes_and_nodes(machine)
        yield from _projects(machine)
        yield from _node_groups(machine)

    def _raft(self) -> Iterator[Metric]:
        driver = self._driver
        core = self._driver.core
        for name, text, value in (
            ("term", "Current Raft term.", core.term),
            ("is_leader", "1 if this node is the leader, else 0.", core.role is Role.LEADER),
            ("last_index", "Last log index.", core.log.last_index),
            ("commit_index", "Highest committed log index.", core.commit),
            ("applied_index", "Highest applied log index.", core.applied_index),
            ("snapshot_bytes", "Size of the last snapshot.", driver.snapshot_bytes),
        ):
            yield GaugeMetricFamily(f"prism_raft_{name}", text, value)
        yield CounterMetricFamily(
            "prism_raft_leader_changes", "Leader changes seen here.", driver.leader_changes
        )
        names = {member.id: member.name for member in driver.configuration.members}
        yield _gauge(
            "prism_raft_peer_match_index",
            "Highest log index known to be on the disk of a peer; only on the leader.",
            "peer",
            {names[key]: index for key, index in self._status.matches().items() if key in names},
        )
        now_s = time.monotonic()
        yield _gauge(
            "prism_raft_peer_last_contact_seconds",
            "Time since the last message from a peer, or since the start of this process.",
            "peer",
            {
                name: now_s - self._status.last_contact(key)
                for key, name in names.items()
                if key != core.config.id
            },
        )

    def _peers(self) -> Iterator[Metric]:
        voters, reachable = self._status.count_voters()
        yield GaugeMetricFamily("prism_raft_voters", "Control nodes that vote.", voters)
        yield GaugeMetricFamily(
            "prism_raft_reachable_voters", "Voters that count for a majority now.", reachable
        )
        family = GaugeMetricFamily(
            "prism_raft_peer_error",
            "1 if this node cannot work with a peer, and this is the cause of the last error.",
            labels=["peer", "cause"],
        )
        errors = self._status.health.own_errors()
        for peer in self._driver.configuration.members:
            if peer.id != self._driver.core.config.id:
                error = errors.get(peer.id)
                for cause in Cause:
                    family.add_metric([peer.name, cause], bool(error and error.cause is cause))
        yield family

    def _queues(self) -> Iterator[Metric]:
        queues = self._batcher.queues()
        for position, name, text in (
            (0, "queue_length", "Requests that wait in a queue."),
            (1, "queue_capacity", "Maximum number of requests in a queue."),
            (2, "batching", "1 if requests share log entries now, else 0."),
        ):
            values = {op: queue[position] for op, queue in queues.items()}
            yield _gauge(f"prism_batcher_{name}", text, "op", values)


def _gauge(name: str, text: str, label: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(name, text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


def _sandboxes_and_nodes(machine: Machine) -> Iterator[Metric]:
    counts = machine.counts
    sandboxes = {state.name: count for state, count in counts.items()}
    yield _gauge("prism_sandboxes", "Number of sandboxes.", "state", sandboxes)
    yield GaugeMetricFamily(
        "prism_scheduler_pending", "Sandboxes that wait for a node.", counts[SandboxState.PENDING]
    )
    by_state = Counter(row.state for row in machine.nodes())
    nodes = {state.name: by_state[state] for state in NodeState}
    yield _gauge("prism_nodes", "Number of worker nodes.", "state", nodes)
    histories = {"state": len(machine.histories.rows), "archive": machine.histories.archive.count}
    yield _gauge("prism_histories", "Number of histories.", "place", histories)


def _projects(machine: Machine) -> Iterator[Metric]:
    """Yield the resource usage of each project, including its stopped sandboxes."""
    sandboxes, cpu, memory, disk = (
        GaugeMetricFamily(f"prism_project_{name}", text, labels=["project"])
        for name, text in (
            ("sandboxes", "Number of sandboxes that are not deleted."),
            ("cpu_cores", "Sum of the CPU limits of these sandboxes."),
            ("memory_bytes", "Sum of the memory limits of these sandboxes."),
            (
                "disk_bytes",
                "Sum of the disk limits of these sandboxes, and of the sizes of volumes.",
            ),
        )
    )
    for name, held, _ in machine.project_amounts(PROJECTS_MAX):
        project = name or "default"
        sandboxes.add_metric([project], held.sandboxes)
        cpu.add_metric([project], held.cpu_millicores / 1000)
        memory.add_metric([project], held.memory_bytes)
        disk.add_metric([project], held.disk_bytes)
    yield from (sandboxes, cpu, memory, disk)


def _node_groups(machine: Machine) -> Iterator[Metric]:
    groups = machine.node_groups()
    counts = machine.instance_counts()
    nodes = GaugeMetricFamily(
        "prism_node_group_nodes",
        "Nodes of a node group: READY, STARTING or LEAVING, and the MAX that it may have.",
        labels=["group", "state"],
    )
    for group in groups:
        numbers = (*counts[group.name], group.nodes_max)
        for state, number in zip(("READY", "STARTING", "LEAVING", "MAX"), numbers, strict=True):
            nodes.add_metric([group.name, state], number)
    yield nodes
    yield _gauge(
        "prism_node_group_failing",
        "1 if the provider of a node group fails.",
        "group",
        {group.name: bool(group.problem) for group in groups},
    )
    yield _gauge(
        "prism_node_group_limited",
        "1 if sandboxes wait for a node group that must not have more nodes.",
        "group",
        {group.name: bool(group.limit) for group in groups},
    )
