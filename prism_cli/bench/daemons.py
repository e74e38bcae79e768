"""Measures the CPU time and the memory of those daemons of a cluster that run on this machine."""

import socket
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

import psutil

from prism_client.aio.operations.cluster import list_control_nodes
from prism_client.aio.operations.nodes import list_nodes
from prism_client.sync.client import Client

#: The start of the name of a control node.
_CONTROL: Final = "prismd/"


class Usage(NamedTuple):
    """The CPU time of a daemon in a period, and its resident memory at the end."""

    cpu_s: float
    memory_mb: float


def list_daemons(client: Client) -> dict[str, str]:
    """Return the API address of each control node and each node, by a name for reports."""
    control = client.run(list_control_nodes)
    return {
        **{_CONTROL + each.name: each.api_address for each in control},
        **{f"prism-agent/{each.name}": each.address for each in client.run(list_nodes)},
    }


class DaemonMeter:
    """Finds daemons by the addresses on which they listen, so it also finds restarted ones."""

    def __init__(self, addresses: dict[str, str]) -> None:
        self._addresses = addresses
        self._cpu_s: dict[psutil.Process, float] = {}

    def take_usage(self) -> dict[str, Usage]:
        """Return the usage since the last call, without the daemons that are not found."""
        usage = {}
        pids = _listening_pids()
        for name, address in sorted(self._addresses.items()):
            host, _, port = address.rpartition(":")
            host = "127.0.0.1" if host == "localhost" else host.strip("[]")
            if pid := pids.get((host, port)):
                with suppress(psutil.Error):
                    process = psutil.Process(pid)
                    # A control node's children are its workers. An agent's include sandboxes.
                    workers = process.children() if name.startswith(_CONTROL) else []
                    parts = [self._take_part(process)]
                    for worker in workers:
                        with suppress(psutil.Error):  # it has ended
                            parts.append(self._take_part(worker))
                    usage[name] = Usage(*map(sum, zip(*parts, strict=True)))
        return usage

    def _take_part(self, process: psutil.Process) -> Usage:
        times = process.cpu_times()
        before_s = self._cpu_s.get(process, 0.0)
        self._cpu_s[process] = cpu_s = times.user + times.system
        return Usage(cpu_s - before_s, process.memory_info().rss / 1e6)


def _listening_pids() -> dict[tuple[str, str], int | None]:
    """Return the process that listens on each host and port of this machine."""
    own = [each.address for interface in psutil.net_if_addrs().values() for each in interface]
    own.append(socket.gethostname())
    return {
        (host, str(each.laddr.port)): each.pid
        for each in psutil.net_connections("tcp")
        if each.status == psutil.CONN_LISTEN and each.laddr
        for host in (own if ip_address(each.laddr.ip).is_unspecified else [each.laddr.ip])
    }
