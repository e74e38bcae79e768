"""Network policies of a gVisor sandbox, on a node that also has the runtime `namespaces`."""

import pytest

from tests.integration.agent.conftest import why_no_gvisor
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.internet import (
    HOST,
    METADATA,
    NAMED,
    OTHER,
    PUBLIC,
    UDP,
    FakeInternet,
    InternetAgent,
    egress,
    probe,
    rule,
    start_sandbox,
)
from tests.integration.agent.port_connection import ECHO_SERVER, PortConnection, listen
from tests.integration.agent.steps import wait_until


@pytest.fixture
def agent(internet_agent: InternetAgent) -> InternetAgent:
    return internet_agent


async def test_gvisor_sandbox_reaches_only_allowed_addresses_and_serves_its_ports(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    if reason := why_no_gvisor():
        pytest.skip(f"gvisor: {reason}")
    spec = egress(rule(NAMED, 80), rule(PUBLIC, 80, protocol=UDP))
    spec.runtime = "gvisor"
    sandbox = await start_sandbox(control_plane, "sb-1", spec)
    assert control_plane.reports[sandbox].runtime == "gvisor"
    targets = {
        f"tcp/{NAMED}/80": HOST,
        f"udp/{PUBLIC}/80": HOST,
        f"tcp/{NAMED}/443": "refused",
        f"tcp/{OTHER}/80": "refused",
        f"tcp/{METADATA}/80": "refused",
        f"tcp/{HOST}/80": "refused",
        "tcp/good.example.org/80": "name",
    }
    assert await probe(agent, sandbox, *targets) == targets
    for kind in ("AF_INET, SOCK_RAW, 1", "AF_PACKET, SOCK_RAW, 0"):
        raw = await agent.python(sandbox, f"from socket import *; socket({kind})")
        assert b"PermissionError" in raw.stderr, raw

    await listen(agent, sandbox, ECHO_SERVER, 8080)
    call = await PortConnection(agent.stub, sandbox, 8080).connect()
    await call.send(b"hello")
    await call.send_eof()
    assert await call.receive() == b"hello|5"

    await control_plane.delete(sandbox, grace_s=0)
    await wait_until(lambda: not internet.relays())
