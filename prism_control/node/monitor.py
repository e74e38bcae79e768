"""Measures the limits and the protection of a cluster, for Prometheus and for `prismctl info`."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

from msgspec.structs import asdict
from prism.agent.v1 import agent_pb2
from prism.cluster.v1 import cluster_pb2

from prism_contract.names import DEFAULT_PROJECT
from prism_control.batching.batcher import Batcher
from prism_control.calls import shared_channels
from prism_control.calls.context import ApiContext
from prism_control.data.quota import stored_amounts
from prism_control.metrics import ControlMetrics
from prism_control.node import findings
from prism_control.node.gauges import PROJECTS_MAX
from prism_control.state.failure_domains import Domain
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxState
from prism_control.state.nodes import NodeState
from prism_daemon_base.disk_trend import DiskTrend, measure_disk
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.limit_use import LimitUse, fullest
from prism_daemon_base.metrics_server import LimitGauges, open_files

logger = logging.getLogger(__name__)

#: Pause between two measurements.
_INTERVAL_S: Final = 5.0
#: A new leader needs this time to notice that a node does not answer its calls.
_NEW_LEADER_S: Final = 10.0
#: How long findings are reused. Any viewer can ask for them, and their cost grows with the nodes.
_FINDINGS_KEPT_S: Final = 1.0


class Monitor:
    """Takes samples on the event loop, so that a scrape reads no table while it changes.

    Args:
        api: This control node.
        data_dir: Its data directory.
        calls: Limits the calls of its clients.
        vitals: Returns what a node has last reported, by its id; None if it has not.
        metrics: Gets the gauges.
        batcher: The queues of proposals; None if batching is turned off.
        short_nodes: Returns the ids of the nodes that have a shortage.
        voters: Returns by name where the voting control nodes run.
    """

    def __init__(
        self,
        api: ApiContext,
        data_dir: Path,
        calls: CallLimiter,
        vitals: Callable[[str], agent_pb2.Vitals | None],
        metrics: ControlMetrics,
        batcher: Batcher | None,
        short_nodes: Callable[[], Collection[str]] = tuple,
        voters: Callable[[], Mapping[str, Domain]] = dict,
    ) -> None:
        self._api = api
        self._data_dir = data_dir
        self._calls = calls
        self._vitals = vitals
        self._short_nodes = short_nodes
        self._voters = voters
        self._metrics = metrics.leader
        self._batch_metrics = metrics.batcher
        self._batcher = batcher
        self._trend = DiskTrend()
        #: The last sample.
        self._uses: list[LimitUse] = []
        self._own = agent_pb2.Vitals()
        self._missing = findings.MissingReplicas()
        #: The last term in which this member has led; -1 if there is none.
        self._term = -1
        #: The monotonic time of the first sample in `_term`.
        self._term_since_s = 0.0
        self._findings: tuple[cluster_pb2.Finding, ...] = ()
        self._findings_until_s = 0.0
        metrics.registry.register(LimitGauges(lambda: self._uses))

    async def run(self) -> None:
        """Take samples until cancelled."""
        while True:
            try:
                self._sample()
            except Exception:  # a measurement must never end the control node
                logger.warning("cannot measure the limits of this control node", exc_info=True)
            await asyncio.sleep(_INTERVAL_S)

    def _sample(self) -> None:
        machine = self._api.machine()
        leads = self._api.forwarder.leads
        if leads and self._term != self._api.leader_term():
            self._term = self._api.leader_term()
            self._term_since_s = time.monotonic()
        self._missing = self._find_missing() if leads else findings.MissingReplicas()
        self._metrics.copies_missing_age.set(self._missing.age_s)
        disk, inodes = measure_disk(self._data_dir)
        limits = [inodes, self._calls.limit_use("calls"), shared_channels.limit_use()]
        limits.append(open_files(0.5))  # clients get half of the files
        limits += machine.limit_uses() if leads else ()
        self._own = agent_pb2.Vitals(
            disk_bytes=disk.maximum,
            disk_used_bytes=disk.used,
            disk_full_in_s=self._trend.add(time.monotonic(), disk.maximum - disk.used),
            limit=fullest(limits).limit,
            limit_ratio=fullest(limits).ratio,
        )
        # A run may be meant to use all room or all of its quota, so these are no findings.
        limits += (*_room(machine), *self._quotas(machine)) if leads else ()
        self._uses = [disk, *limits]

    def _find_missing(self) -> findings.MissingReplicas:
        memory = self._api.memory
        now_s = asyncio.get_running_loop().time()
        logs = self._api.machine().histories.logs.rows
        memory.single_logs = {key: it for key, it in memory.single_logs.items() if key in logs}
        objects_s = memory.replicas.wanting_since_ms(int(1000 * now_s)) / 1000
        since_s = min((objects_s, *memory.single_logs.values()))
        counts = memory.replicas.wanting_count, len(memory.single_logs)
        return findings.MissingReplicas(*counts, int(now_s - since_s))

    def _quotas(self, machine: Machine) -> Iterator[LimitUse]:
        for name, held, quota in machine.project_amounts(PROJECTS_MAX):
            if limits := {key: it for key, it in asdict(quota).items() if it}:
                used = asdict(held.plus(machine.used_elsewhere(name)))
                used |= stored_amounts(self._api, name)._asdict()
                for key in limits.keys() & used.keys():
                    yield LimitUse(f"quota_{key}", used[key], limits[key], name or DEFAULT_PROJECT)

    def findings(self) -> Iterable[cluster_pb2.Finding]:
        """Answer the questions of the person on call. Works only on the leader."""
        if (now_s := time.monotonic()) >= self._findings_until_s:
            self._findings = self._find(now_s)
            self._findings_until_s = now_s + _FINDINGS_KEPT_S
        return self._findings

    def _find(self, now_s: float) -> tuple[cluster_pb2.Finding, ...]:
        is_new = self._term != self._api.leader_term() or now_s < self._term_since_s + _NEW_LEADER_S
        machine = self._api.machine()
        nodes = dict[str, agent_pb2.Vitals]()
        silent = list[str]()
        for row in machine.nodes():
            if row.state is not NodeState.READY or row.id in self._api.memory.silent_writers:
                silent.append(f"node {row.name}")
            if row.state is NodeState.READY and (vitals := self._vitals(row.id)) is not None:
                nodes[f"node {row.name}"] = vitals
        machines = nodes | {"the leader": self._own}
        return (
            *findings.protection(machine, None if is_new else self._missing, nodes, silent),
            *findings.failure_domains(machine, self._voters(), self._short_nodes()),
            *findings.speed(nodes, machine.counts[SandboxState.PENDING]),
            *findings.disks(machines, len(machine.nodes()) - len(nodes)),
            findings.limits(machines),
            *findings.batching(self._batching_queues(), *self._batch_metrics.totals()),
        )

    def _batching_queues(self) -> list[str] | None:
        if self._batcher is None:
            return None
        return [name for name, (*_, is_batching) in self._batcher.queues().items() if is_batching]


def _room(machine: Machine) -> Iterator[LimitUse]:
    """Yield how much of the nodes is reserved; or, if the cluster can grow, how much it has."""
    if groups := [it for it in machine.node_groups() if it.nodes_max > it.nodes_min]:
        counts = machine.instance_counts()
        yield fullest(
            LimitUse("room_machines", sum(counts[it.name]), it.nodes_max) for it in groups
        )
        return
    reserved = Counter[str]()
    offered = Counter[str]()
    for node in machine.nodes():
        if node.state is NodeState.READY and not node.cordoned:
            for sums, amounts in ((reserved, machine.allocated(node.id)), (offered, node.capacity)):
                sums.update(asdict(amounts) | {"devices": sum(dict(amounts.devices).values())})
    yield from (LimitUse(f"room_{key}", reserved[key], it) for key, it in offered.items() if it)
