"""A stream that cannot go on tells its client why."""

import urllib.request

from tests.integration.gateway.e2b_sandboxes import check_ends, open_streams, serve
from tests.integration.gateway.sockets import SocketClient
from tests.rigs.gateway import GatewayClient, run_gateway
from tests.rigs.shared import Project
from tests.rigs.waiting import WAIT_S


def test_streams_end_with_an_error_when_their_sandbox_is_killed(gateway: GatewayClient) -> None:
    sandbox = gateway.create()
    streams = open_streams(sandbox)
    url = f"http://{gateway.address}/v1/sandboxes/{sandbox.id}/files:watch?path=/tmp"
    with urllib.request.urlopen(url, timeout=WAIT_S) as events:
        assert gateway.api("DELETE", f"/sandboxes/{sandbox.id}").status == 204
        assert b"event: error" in events.read()
    check_ends(streams, "unavailable", "sandbox was killed")


def test_streams_end_with_an_error_when_the_gateway_stops(gateway_project: Project) -> None:
    impatient = "from prism_gateway import server; server._STOP_TIMEOUT_S = 0.1"
    with run_gateway(gateway_project.api, prelude=impatient) as gateway:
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
