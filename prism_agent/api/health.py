"""Health checks of a node."""

import time
from pathlib import Path
from typing import Final

import psutil
from prism.node.v1 import node_pb2

from prism_agent.cluster.session import Session
from prism_agent.linux.capacity import disk_shortage, memory_shortage
from prism_agent.linux.cgroups import Cgroups
from prism_agent.network.namespace import has_ipv6
from prism_agent.storage.journal import Journal
from prism_daemon_base.capabilities import Capability

_OK: Final = node_pb2.HEALTH_STATUS_OK
_WARNING: Final = node_pb2.HEALTH_STATUS_WARNING
_CRITICAL: Final = node_pb2.HEALTH_STATUS_CRITICAL

#: If the clock shows an earlier time (in 2023), it was never set.
_CLOCK_MIN_S: Final = 1_700_000_000


def _check(name: str, status: node_pb2.HealthStatus.ValueType, text: str) -> node_pb2.HealthCheck:
    return node_pb2.HealthCheck(name=name, status=status, message=text)


class Health:
    """Runs the health checks. The worst result is the health of the node.

    Args:
        node_id: The ID of this node.
        data_dir: The data directory; the check covers its file system.
        runtimes: The status of each runtime when the agent started.
        cgroup: A description of the cgroups in use, and of any missing features.
        cgroups: The cgroups of the sandboxes; None means that they have none.
        journal: The journal of the sandboxes.
        egress: Whether sandboxes can have a network.
        isolated: Why this node cannot connect sandboxes to each other; None means that it can.
        session: The control session; None means that the agent has no control nodes.
    """

    def __init__(
        self,
        node_id: str,
        data_dir: Path,
        runtimes: list[node_pb2.RuntimeStatus],
        cgroup: tuple[str, str | None],
        cgroups: Cgroups | None,
        journal: Journal,
        egress: node_pb2.EgressStatus,
        isolated: str | None,
        session: Session | None,
    ) -> None:
        self._node_id = node_id
        self._data_dir = data_dir
        self._runtimes = runtimes
        self._cgroup = cgroup
        self._cgroups = cgroups
        self._journal = journal
        self._egress = egress
        self._isolated = isolated
        self._session = session

    def measure(self) -> node_pb2.GetHealthResponse:
        """Run all checks, and return their results."""
        checks = [
            self._check_runtime(),
            self._check_cgroup(),
            self._check_disk(),
            self._check_journal(),
            self._check_network(),
            self._check_memory(),
            self._check_clock(),
            self._check_session(),
        ]
        return node_pb2.GetHealthResponse(
            node_id=self._node_id, status=max(each.status for each in checks), checks=checks
        )

    def _check_runtime(self) -> node_pb2.HealthCheck:
        ready = [each for each in self._runtimes if each.ready]
        text = ", ".join(
            f"{each.name} {each.version}".strip() + (f" ({each.message})" if each.message else "")
            for each in ready
        )
        for each in self._runtimes:
            if not each.ready:
                text += f"; not {each.name}: {each.message[:300]}"
        runs_programs = any(Capability.PROGRAMS in each.capabilities for each in ready)
        return _check("runtime", _OK if runs_programs else _WARNING, text)

    def _check_cgroup(self) -> node_pb2.HealthCheck:
        description, missing = self._cgroup
        if missing:
            return _check("cgroup", _WARNING, missing)
        return _check("cgroup", _OK, description)

    def _check_disk(self) -> node_pb2.HealthCheck:
        usage = psutil.disk_usage(str(self._data_dir))
        usable_bytes = usage.used + usage.free  # without the reserved blocks
        text = f"{usage.free / 2**30:.1f} GiB of {usable_bytes / 2**30:.1f} GiB are free"
        if shortage := disk_shortage(self._data_dir) or self._journal.disk.problem():
            text += f"; the node takes no new sandboxes: it {shortage}"
        free_fraction = usage.free / usable_bytes
        warning = bool(shortage) or free_fraction < 0.1
        return _check(
            "disk", _CRITICAL if free_fraction < 0.02 else _WARNING if warning else _OK, text
        )

    def _check_journal(self) -> node_pb2.HealthCheck:
        problem = self._journal.problem
        return _check("journal", _WARNING if problem else _OK, problem or "no damage was found")

    def _check_network(self) -> node_pb2.HealthCheck:
        if not self._egress.ready:
            text = f"sandboxes have no network: {self._egress.message}"
        elif not has_ipv6():
            text = "sandboxes can use IPv4; this node has no IPv6 address"
        else:
            text = "sandboxes can use IPv4 and IPv6"
        if self._isolated:
            text += f"; they cannot be connected to each other: {self._isolated}"
        # Not a problem: the node gets only sandboxes that need no network.
        return _check("network", _OK, text)

    def _check_memory(self) -> node_pb2.HealthCheck:
        memory = psutil.virtual_memory()
        text = f"{memory.available / 2**30:.1f} GiB of {memory.total / 2**30:.1f} GiB are free"
        stalled = _memory_stall()
        if stalled is not None:
            text += f"; processes waited for memory during {stalled:.1f} % of the last minute"
        if shortage := memory_shortage(self._cgroups):
            text += f"; the node takes no new sandboxes: it {shortage}"
        critical = memory.available / memory.total < 0.03 or (stalled or 0.0) > 40
        warning = bool(shortage) or (stalled or 0.0) > 10
        return _check(
            "memory_pressure", _CRITICAL if critical else _WARNING if warning else _OK, text
        )

    def _check_clock(self) -> node_pb2.HealthCheck:
        if time.time() < _CLOCK_MIN_S:
            return _check(
                "clock", _CRITICAL, "the clock is not set: certificates and deadlines do not work"
            )
        return _check("clock", _OK, time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()))

    def _check_session(self) -> node_pb2.HealthCheck:
        session = self._session
        if session is None:
            return _check(
                "control_session", _WARNING, "not configured: start prism-agent with --control"
            )
        if session.connected_to:
            return _check("control_session", _OK, f"connected to {session.connected_to}")
        return _check(
            "control_session",
            _CRITICAL,
            f"not connected; sandboxes keep running ({session.last_error})",
        )


def _memory_stall() -> float | None:
    """Return the percentage of the last minute in which a process waited for memory."""
    try:
        line = Path("/proc/pressure/memory").read_text(encoding="ascii").splitlines()[0]
        return float(line.split("avg60=")[1].split()[0])
    except (OSError, IndexError, ValueError):
        return None
