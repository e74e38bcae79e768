"""A cluster behind the load balancers that deploy/haproxy.cfg and deploy/nginx.conf configure."""

import asyncio
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from prism_client import AsyncPrism
from tests import needs
from tests.rigs import programs
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.ports import free_port
from tests.rigs.proxies import DOMAIN, LoadBalancer
from tests.rigs.terminal import TerminalSession
from tests.rigs.waiting import wait_for

ECHO = (Path(__file__).parent / "gateway" / "echo_server.py").read_text()


@pytest.mark.parametrize("program", ["haproxy", "nginx"])
async def test_terminal_survives_the_loss_of_its_control_node(program: str, tmp_path: Path) -> None:
    needs.sandboxes.check()
    balancer = LoadBalancer(program, tmp_path)
    gateway = f"127.0.0.1:{free_port()}"
    environment = programs.environment() | {"PRISM_API": balancer.api, "TERM": "vt220"}
    agent = AgentProcess(tmp_path / "data", balancer.api, "--on-exit=delete")
    with Cluster(tmp_path / "cluster", 3) as cluster:
        balancer.start(cluster.nodes, gateway, f"127.0.0.1:{free_port()}")
        flags = (f"--listen={gateway}", f"--api={balancer.api}", f"--domain={DOMAIN}")
        command = [sys.executable, "-m", "prism_gateway.main", *flags]
        serving = await asyncio.to_thread(subprocess.Popen, command, env=environment)
        session: TerminalSession | None = None
        try:
            await agent.start()
            await asyncio.to_thread(cluster.control.wait_for_ready_nodes, agent.name)
            async with AsyncPrism(balancer.api) as prism:
                web = await prism.create(name="web")
                await web.files.write("/tmp/server.py", ECHO)
                await web.start_exec("python3 /tmp/server.py 8000")
            host = f"8000-{web.id}.{DOMAIN}"
            session = TerminalSession(("sandbox", "exec", "-it", "web", "--", "sh"), environment)
            session.press_keys(b"echo $((6 * 7))\n")
            await asyncio.to_thread(session.wait_for_output, b"42")
            await asyncio.to_thread(use_socket, balancer, host)
            used = balancer.used(cluster.nodes)
            assert used
            used[0].kill()
            session.press_keys(b"echo $((7 * 7))\n")
            await asyncio.to_thread(session.wait_for_output, b"49")
            await asyncio.to_thread(use_socket, balancer, host)
            session.press_keys(b"exit 3\n")
            assert await asyncio.to_thread(session.wait_for_exit) == 3
        finally:
            if session is not None:
                session.close()
            serving.terminate()
            serving.wait(20)
            await agent.end()
            balancer.end()


def use_socket(balancer: LoadBalancer, host: str) -> None:
    """Send a message to a port of the sandbox through a WebSocket, and wait for the echo."""
    from wsproto import ConnectionType, WSConnection, events

    trusted = ssl.create_default_context(cafile=str(balancer.directory / "authority" / "ca.pem"))
    address, _, port = balancer.web.partition(":")

    def echo() -> str | None:
        client = WSConnection(ConnectionType.CLIENT)
        with (
            socket.create_connection((address, int(port)), timeout=30) as plain,
            trusted.wrap_socket(plain, server_hostname=host) as connection,
        ):

            def receive() -> events.Event:
                while True:
                    for event in client.events():
                        return event
                    client.receive_data(connection.recv(65536) or None)

            connection.sendall(client.send(events.Request(host=host, target="/chat")))
            if not isinstance(receive(), events.AcceptConnection):
                return None  # the program in the sandbox has not started yet
            connection.sendall(client.send(events.TextMessage("42")))
            answer = receive()
            return answer.data if isinstance(answer, events.TextMessage) else None

    assert wait_for("an echo", echo) == '["/chat", 42]'
