"""No log and no idle client stalls a daemon, and a daemon that stands still is restarted."""

import asyncio
import contextlib
import fcntl
import os
import re
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from prism_agent.node.purge import purge
from prism_daemon_base.process import raise_open_files_limit
from tests import needs
from tests.rigs.agent.process import MAIN
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED
from tests.rigs.gateway import GatewayClient, run_gateway
from tests.rigs.ports import free_port
from tests.rigs.waiting import WAIT_S, until, wait_for

_FEW_FILES = "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))"
#: SIGUSR1 blocks the loop while a file is locked.
_BLOCKS = """
import fcntl, signal
from prism_daemon_base import watchdog
watchdog._STALL_S = 1.5
watchdog._DUMP_INTERVAL_S = 1
def planted(*_):
    with open("{}") as file:
        fcntl.flock(file, fcntl.LOCK_SH)
signal.signal(signal.SIGUSR1, planted)
"""
#: SIGUSR1 makes the loop call a function that keeps the GIL.
_HOLDS_GIL = """
import ctypes, signal
def planted(*_):
    while True:
        ctypes.PyDLL(None).sleep(600)
signal.signal(signal.SIGUSR1, planted)
"""


def _status(address: str, path: str) -> int:
    return GatewayClient(address).request("GET", path).status


@contextlib.contextmanager
def _connections(addresses: list[str], data: bytes) -> Iterator[None]:
    """Keep 300 connections to each address, which send the data and then nothing."""
    raise_open_files_limit()
    with contextlib.ExitStack() as stack:
        for address in addresses * 300:
            host, port = address.split(":")
            client = stack.enter_context(socket.create_connection((host, int(port)), WAIT_S))
            with contextlib.suppress(ConnectionError):
                client.sendall(data)
        yield


@pytest.mark.parametrize("is_file", [False, True], ids=["standard error", "--log-file"])
async def test_prismd_serves_and_stops_while_its_logs_are_a_full_pipe(
    tmp_path: Path, is_file: bool
) -> None:
    os.mkfifo(path := tmp_path / "pipe")
    prelude = f"import os\nfor it in 1, 2: os.dup2(os.open('{path}', os.O_WRONLY), it)"
    flags = (f"--log-file={path}", f"--audit-log={path}") if is_file else ("--audit-log=-",)
    with open(os.open(path, os.O_RDWR | os.O_NONBLOCK), "r+b", buffering=0) as pipe:  # noqa: ASYNC230
        async with Cluster(tmp_path, 1, *flags, prelude=prelude) as cluster:
            while pipe.write(b"\n"):
                pass
            await cluster.add_agents("--runtime=fake", names=["one"])
            await cluster.prism.create()
            text = bytearray()
            await until(lambda: text.extend(pipe.read(1 << 16) or b"") or b"CreateSandbox" in text)
            while pipe.write(b"\n"):
                pass
            assert cluster.control.stop() == 0
            cluster.control.start().wait_ready()


@pytest.mark.parametrize(
    "data", [b"", b"P", b"GET /metrics HTTP/1.1\r\n\r\n"], ids=["idle", "slow", "no reader"]
)
def test_clients_without_a_token_cannot_use_up_the_files_of_prismd(
    tmp_path: Path, data: bytes
) -> None:
    with Cluster(tmp_path, 1, CLOSED, prelude=_FEW_FILES) as cluster:
        node = cluster.control
        assert node.process is not None
        process = psutil.Process(node.process.pid)
        threads = process.num_threads()
        with _connections([node.metrics, node.api, node.raft], data):
            for path in ("/healthz", "/readyz", "/metrics"):
                assert node.get(path)[0] == 200
            node.cluster()
            assert process.num_fds() < 200
            assert process.num_threads() < threads + 20
        assert "Too many open files" not in node.log


async def test_clients_without_a_token_cannot_use_up_the_files_of_an_agent(tmp_path: Path) -> None:
    port = free_port()
    metrics = f"127.0.0.1:{free_port()}"
    flags = "--runtime=fake", f"--metrics={metrics}", f"--direct-port={port}"
    async with Cluster(
        tmp_path, agents=["one"], agent_flags=flags, agent_prelude=_FEW_FILES
    ) as cluster:
        agent = cluster.agents["one"]
        with _connections([metrics, agent.address, f"127.0.0.1:{port}"], b"P"):
            assert _status(metrics, "/metrics") == 200
            assert psutil.Process(agent.pid).num_fds() < 200
        assert "Too many open files" not in agent.log.read_text()


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"POST /v1/sandboxes HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        b"Content-Length: 9\r\n\r\n{",
    ],
    ids=["idle", "slow body"],
)
def test_clients_without_a_token_cannot_use_up_the_files_of_a_gateway(
    tmp_path: Path, data: bytes
) -> None:
    prelude = f"""{_FEW_FILES}
from prism_gateway import protocol, responses
protocol.HEAD_TIMEOUT_S = responses._BODY_TIMEOUT_S = 3600
"""
    with (
        Cluster(tmp_path) as cluster,
        run_gateway(cluster.api, prelude=prelude) as gateway,
        _connections([gateway.address], data),
    ):
        wait_for("the gateway answers", gateway.is_ready)


async def test_each_daemon_reports_a_blocked_loop_and_recovers(tmp_path: Path) -> None:
    prelude = _BLOCKS.format(tmp_path / "lock")
    metrics = f"127.0.0.1:{free_port()}"
    log = tmp_path / "gateway.log"
    async with Cluster(tmp_path, prelude=prelude) as cluster:
        flags = "--runtime=fake", f"--metrics={metrics}"
        agent = (await cluster.add_agents(*flags, names=["one"], prelude=prelude))["one"]
        node = cluster.control
        assert node.process is not None
        probes = [(it, path) for it in (node.metrics, metrics) for path in ("/healthz", "/readyz")]
        with run_gateway(cluster.api, f"--log-file={log}", prelude=prelude) as gateway:
            with (tmp_path / "lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                for pid in (node.process.pid, agent.pid, gateway.pid):
                    os.kill(pid, signal.SIGUSR1)
                await until(lambda: all(_status(*it) == 503 for it in probes))
                logs = node.log_file, agent.log, log
                stack = re.compile(r"stood still.*\nevent loop.*\n.* in planted")
                await until(lambda: all(stack.search(it.read_text()) for it in logs))
            await until(lambda: all(_status(*it) == 200 for it in probes))
            await until(gateway.is_ready)


async def test_prismd_does_not_restart_its_agent_during_sigstop(tmp_path: Path) -> None:
    prelude = "from prism_control.node import agent_heartbeats; agent_heartbeats._TIMEOUT_S = 6"
    flags = "--agent=true", "--agent-flags=--runtime=fake"
    async with Cluster(tmp_path, 1, *flags, prelude=prelude) as cluster:
        node = cluster.control
        try:
            node.wait_for_ready_nodes(node.name)
            agent = psutil.Process(int((node.data / "agent.pid").read_text()))
            agent.suspend()
            await asyncio.sleep(8)  # the length of the fault
            agent.resume()
            await cluster.prism.create()
            assert "is restarted" not in node.log
        finally:
            node.stop(60)


@needs.root
@needs.sandboxes
async def test_prismd_restarts_its_agent_that_stands_still_and_the_sandbox_runs_on(
    tmp_path: Path,
) -> None:
    """With the default times, the stall lasts for two leases."""
    prelude = f"""
import sys
from prism_control.node import local_agent
local_agent._PROGRAM = (sys.executable, "-c", {_HOLDS_GIL + MAIN!r})
"""
    flags = "--agent=true", "--agent-flags=--runtime=namespaces --zram=false --disk=4096Gi"
    async with Cluster(tmp_path, 1, *flags, prelude=prelude) as cluster:
        node = cluster.control
        pid_file = node.data / "agent.pid"
        try:
            node.wait_for_ready_nodes(node.name)
            sandbox = await cluster.prism.create(on_node_loss="reschedule")
            await sandbox.exec("sleep 600 >/dev/null 2>&1 & echo $! >/tmp/pid")
            os.kill(int(pid_file.read_text()), signal.SIGUSR1)
            await asyncio.sleep(25)  # a stall of this length causes no restart
            assert "is restarted" not in node.log
            await until(lambda: node.log.count(": serving") == 2)
            assert re.search(r"Aborted.* in planted", node.log, re.DOTALL)
            assert (await sandbox.exec("kill -0 $(cat /tmp/pid)")).exit_code == 0
        finally:
            node.stop(60)
            await purge(node.data / "agent")
