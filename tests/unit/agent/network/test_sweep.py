"""The removal of networks leaves no relay behind."""

import asyncio
import signal
import socket
import sys
import threading
from asyncio.subprocess import PIPE
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.network import egress
from prism_agent.network.dns_server import DnsServers
from prism_agent.network.egress import NetworkManager
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record

#: Holds the lock of a connector until its input ends.
_CONNECTOR = """
import fcntl, sys
file = open(sys.argv[1], "w")
fcntl.lockf(file, fcntl.LOCK_EX, 1, 1)
print(flush=True)
sys.stdin.read()
"""


async def test_sweep_ends_a_connector_that_has_no_relay(tmp_path: Path) -> None:
    with closing(Journal(tmp_path / "sandboxes")) as journal:
        directory = journal.directory("sb-1")
        directory.mkdir(parents=True)
        networks = NetworkManager(journal, DnsServers([]))
        connector = await asyncio.create_subprocess_exec(  # noqa: TID251
            sys.executable, "-Sc", _CONNECTOR, directory / "relay", stdin=PIPE, stdout=PIPE
        )
        try:
            assert connector.stdout is not None
            await connector.stdout.readline()
            assert await networks.sweep({"sb-1"}) == []
            assert await networks.sweep(set()) == ["relay of sb-1"]
        finally:
            await connector.communicate(b"")
        assert connector.returncode == -signal.SIGKILL


async def test_a_repeated_removal_waits_for_a_relay_that_is_starting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(egress.relay_process, "end", end := Mock())
    with closing(Journal(tmp_path / "sandboxes")) as journal:
        networks = NetworkManager(journal, DnsServers([]))
        lock = asyncio.Lock()
        networks._active["sb-1"] = Mock(lock=lock)  # noqa: SLF001
        record = Mock(sandbox_id="sb-1")
        async with lock:  # as during the restart of a relay
            for _ in range(2):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(networks.remove(record), 0.1)
        end.assert_not_called()
        await networks.remove(record)
        end.assert_called_once()


async def test_a_cancelled_start_closes_the_descriptors_of_its_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They would keep the network namespace as long as the agent runs."""
    loop = asyncio.get_running_loop()
    is_cancelled = threading.Event()
    device, peer = socket.socketpair()

    def configure(*_: object) -> list[int]:
        loop.call_soon_threadsafe(start.cancel)
        loop.call_soon_threadsafe(is_cancelled.set)
        is_cancelled.wait()
        return [device.detach()]

    monkeypatch.setattr(egress.namespace, "create", Path.touch)
    monkeypatch.setattr(egress.namespace, "configure", configure)
    monkeypatch.setattr(egress.tools, "can_rewrite_packets", Mock(return_value=True))
    monkeypatch.setattr(egress, "enter_network_namespace", Mock())
    with closing(Journal(tmp_path)) as journal, device, peer:
        networks = NetworkManager(journal, DnsServers([]))
        networks.status.ready = True
        spec = sandbox_pb2.SandboxSpec()
        spec.network.mode = sandbox_pb2.NETWORK_MODE_EGRESS
        async with asyncio.TaskGroup() as group:
            start = group.create_task(networks.create(Record.unassigned("sb-1", "", "vm"), spec))
        assert start.cancelled()
        assert peer.recv(1, socket.MSG_DONTWAIT) == b""
