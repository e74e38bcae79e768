"""The resources of a node: total, used, offered to sandboxes and allocated to them."""

from pathlib import Path

import psutil
from prism.agent.v1 import agent_pb2
from prism.node.v1 import node_pb2

from prism_agent.data.images.store import ImageStore
from prism_agent.linux.capacity import cores, measure_total, shortage
from prism_agent.linux.cgroups import Cgroups
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.access import SandboxAccess
from prism_agent.storage.disk_speed import DiskSpeed
from prism_contract import limits
from prism_daemon_base.isolation import overhead_bytes


class Resources:
    """Measures the resources of this node.

    Args:
        node_id: The ID of this node.
        name: The name of this node.
        data_dir: The data directory; disk space is that of its file system.
        offered: The resources that are offered to sandboxes.
        runtimes: The status of each runtime when the agent started.
        sandboxes: The sandboxes of this node.
        disk: Measures the sync latency of the disk.
        cgroups: The cgroups of the sandboxes; None means that they have none.
        images: The images of this node.
    """

    def __init__(
        self,
        node_id: str,
        name: str,
        data_dir: Path,
        offered: node_pb2.ResourceAmounts,
        runtimes: list[node_pb2.RuntimeStatus],
        sandboxes: SandboxAccess,
        disk: DiskSpeed,
        cgroups: Cgroups | None,
        images: ImageStore,
    ) -> None:
        self.node_id = node_id
        self.name = name
        self._data_dir = data_dir
        self._offered = offered
        self._runtimes = runtimes
        self._sandboxes = sandboxes
        self._disk = disk
        self._cgroups = cgroups
        self._images = images
        # The first result covers the time since the process started, so it is discarded.
        psutil.cpu_percent(interval=None)

    def allocated(self) -> node_pb2.ResourceAmounts:
        """Return the resources that are reserved for sandboxes. A stopped one has only its disk."""
        amounts = node_pb2.ResourceAmounts()
        for sandbox, spec in self._sandboxes.live():
            amounts.disk_bytes += spec.limits.disk_bytes or limits.DISK_BYTES_DEFAULT
            if sandbox.phase is Phase.STOPPED:
                continue
            amounts.cpu_millicores += spec.limits.reserved_cpu_millicores
            amounts.memory_bytes += spec.limits.reserved_memory_bytes + overhead_bytes(
                spec.runtime, spec.privileged
            )
            amounts.slots += 1
            for kind, count in spec.devices.items():
                amounts.devices[kind] += count
        return amounts

    def used(self) -> node_pb2.ResourceAmounts:
        """Return the resources in use on the machine, also by other programs."""
        memory = psutil.virtual_memory()
        return node_pb2.ResourceAmounts(
            cpu_millicores=int(psutil.cpu_percent(interval=None) * 10 * cores()),
            memory_bytes=memory.total - memory.available,
            disk_bytes=psutil.disk_usage(str(self._data_dir)).used,
            slots=sum(each.phase is not Phase.STOPPED for each, _ in self._sandboxes.live()),
        )

    def load(self, vitals: agent_pb2.Vitals | None) -> agent_pb2.Heartbeat:
        """Return a heartbeat with the load, and why the node takes no new sandboxes now."""
        sandboxes = self._sandboxes.reconciler.sandboxes.values()
        is_starting = any(each.phase is Phase.STARTING for each in sandboxes)
        problem = shortage(self._data_dir, self._cgroups) or self._disk.problem(is_starting)
        load = psutil.getloadavg()[0] / cores()
        return agent_pb2.Heartbeat(
            used=self.used(), load_per_core=load, shortage=problem or "", vitals=vitals
        )

    def measure(self) -> node_pb2.GetResourcesResponse:
        """Measure everything now."""
        total = measure_total(self._data_dir)
        used = self.used()
        allocated = self.allocated()
        response = node_pb2.GetResourcesResponse(
            node_id=self.node_id,
            node_name=self.name,
            total=total,
            used=used,
            capacity=self._offered,
            allocated=allocated,
            load_average=psutil.getloadavg(),
            runtimes=self._runtimes,
            score=score(total, used, self._offered, allocated, psutil.getloadavg()[0] / cores()),
        )
        data = response.data
        fetcher = self._images.fetcher
        data.limit_bytes = self._images.content.accounts.limit_bytes
        data.stored_bytes = self._images.chunks.used_bytes
        data.failed_reads = fetcher.failed_reads
        data.received_bytes.update(fetcher.received_bytes.copy())
        data.wait_time.FromMicroseconds(round(fetcher.waited_s * 1e6))
        response.measure_time.GetCurrentTime()
        return response


def score(
    total: node_pb2.ResourceAmounts,
    used: node_pb2.ResourceAmounts,
    offered: node_pb2.ResourceAmounts,
    allocated: node_pb2.ResourceAmounts,
    load_per_core: float,
) -> float:
    """Return how suitable the node is for one more sandbox, from 0 to 100.

    The weights are: CPU 30 %, memory 40 %, disk 20 %, load 10 %. CPU, memory and disk each score
    the smaller of two fractions: the unallocated one and the unused one. A node without a free slot
    scores 0.
    """
    if allocated.slots >= offered.slots:
        return 0.0
    cpu = min(
        _free_fraction(allocated.cpu_millicores, offered.cpu_millicores),
        _free_fraction(used.cpu_millicores, total.cpu_millicores),
    )
    memory = min(
        _free_fraction(allocated.memory_bytes, offered.memory_bytes),
        _free_fraction(used.memory_bytes, total.memory_bytes),
    )
    disk = min(
        _free_fraction(allocated.disk_bytes, offered.disk_bytes),
        _free_fraction(used.disk_bytes, total.disk_bytes),
    )
    load = max(0.0, 1.0 - load_per_core)
    return round(100 * (0.3 * cpu + 0.4 * memory + 0.2 * disk + 0.1 * load), 1)


def _free_fraction(used: int, total: int) -> float:
    return max(0.0, 1.0 - used / total) if total > 0 else 0.0
