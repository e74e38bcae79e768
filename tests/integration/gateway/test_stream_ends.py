"""A stream that cannot go on tells its client why."""

import urllib.request
from collections.abc import Iterator
from typing import Any

import pytest

from tests.integration import harness
from tests.integration.gateway.client import E2BSandbox, GatewayClient
from tests.integration.gateway.conftest import run_gateway
from tests.integration.gateway.sockets import SocketClient
from tests.integration.gateway.test_e2b import serve

SLEEP = {"cmd": "/bin/sleep", "args": ["600"]}
TERMINAL = {"size": {"rows": 24, "cols": 80}}


def open_streams(sandbox: E2BSandbox) -> list[Iterator[dict[str, Any]]]:
    """Begin each kind of stream that E2B's API has."""
    command = sandbox.follow("process.Process/Start", process=SLEEP)
    others = [
        sandbox.follow("process.Process/Connect", process=next(command)["event"]["start"]),
        sandbox.follow("process.Process/Start", process=SLEEP, pty=TERMINAL),
        sandbox.follow("filesystem.Filesystem/WatchDir", path="/etc"),
    ]
    for each in others:
        assert "error" not in next(each)
    return [command, *others]


def check_ends(streams: list[Iterator[dict[str, Any]]], code: str, words: str) -> None:
    for [end] in streams:
        assert end["error"]["code"] == code
        assert words in end["error"]["message"]


def test_streams_end_with_an_error_when_their_sandbox_is_killed(gateway: GatewayClient) -> None:
    sandbox = gateway.create()
    streams = open_streams(sandbox)
    url = f"http://{gateway.address}/v1/sandboxes/{sandbox.id}/files:watch?path=/tmp"
    with urllib.request.urlopen(url, timeout=harness.WAIT_S) as events:
        assert gateway.api("DELETE", f"/sandboxes/{sandbox.id}").status == 204
        assert b"event: error" in events.read()
    check_ends(streams, "unavailable", "sandbox was killed")


@pytest.mark.usefixtures("agent")
def test_streams_end_with_an_error_when_the_gateway_stops(cluster: harness.Cluster) -> None:
    impatient = "from prism_gateway import server; server._STOP_TIMEOUT_S = 0.1"
    with run_gateway(cluster.nodes[0].api, prelude=impatient) as gateway:
        streams = open_streams(gateway.create())
    check_ends(streams, "unavailable", "the gateway is shutting down")


def test_the_websocket_of_a_port_is_cut_only_by_its_program(gateway: GatewayClient) -> None:
    sandbox = gateway.create()
    serve(sandbox, "echo_server.py", 8000)
    with SocketClient(gateway.address, "/", sandbox.headers(8000)) as chat:
        chat.send(b"the program drops a client that sends bytes")
        assert chat.receive() is None
        assert chat.close_code == 1006
    with SocketClient(gateway.address, "/", sandbox.headers(8000)) as chat:
        assert gateway.api("DELETE", f"/sandboxes/{sandbox.id}").status == 204
        assert chat.receive() is None
        assert chat.close_code == 1011
        assert sandbox.id in chat.close_reason
