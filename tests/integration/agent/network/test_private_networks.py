"""Private networks: sandboxes reach each other by name, and nothing else."""

import asyncio
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2 as pb

from tests.rigs.agent.private_networks import FIRST, member, serve
from tests.rigs.agent.process import AgentProcess, running
from tests.rigs.agent.steps import (
    kill_and_restart,
    wait_until_removed,
)
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import (
    HOST,
    PUBLIC,
    InternetAgent,
    egress,
    expect,
    logged,
    probe,
    rule,
)

#: Tries to reach an address through each device that leads to another sandbox.
ON_LINK = """
import socket, sys
for _, device in socket.if_nameindex():
    one = socket.socket()
    one.settimeout(0.3)
    try:
        one.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
        one.connect((sys.argv[1], int(sys.argv[2])))
        print("reached through", device)
    except OSError:
        pass
"""


async def test_sandboxes_of_a_network_reach_each_other_by_name_and_nothing_else(
    control_plane: FakeControlPlane, internet_agent: InternetAgent
) -> None:
    agent = internet_agent
    web = egress(rule(PUBLIC, 80))
    web.MergeFrom(member("shop", "web"))
    await control_plane.create("sb-web", spec=web)
    await asyncio.gather(
        control_plane.create("sb-db", spec=member("shop", "db", "my_db.local")),
        control_plane.create("sb-other", spec=member("other", "other")),
    )
    assert control_plane.registrations[0].has_private_networks
    await serve(agent, "sb-db")
    outcomes = dict.fromkeys(("tcp/db/80", "udp/DB/80", "tcp/my_db.local/80"), FIRST)
    outcomes |= {"tcp/db/99": "refused", "tcp/other/80": "name"}
    outcomes |= {f"tcp/{PUBLIC}/80": HOST, f"tcp/{PUBLIC}/443": "refused"}
    await expect(agent, "sb-web", outcomes)
    await serve(agent, "sb-other")
    await expect(agent, "sb-other", {"tcp/other/80": FIRST})  # although it is alone
    await expect(agent, "sb-other", {"tcp/198.18.1.2/80": "refused", "tcp/db/80": "name"})
    # The other sandbox is no way out, and its own addresses are hidden, even on the device to it.
    await expect(agent, "sb-db", {f"tcp/{PUBLIC}/80": "refused"})
    await serve(agent, "sb-web")
    for address in (PUBLIC, "127.0.0.53", "198.18.0.2"):
        result = await agent.run("sb-db", ["python3", "-c", ON_LINK, address, "80"])
        assert result.code == 0, address
        assert b"peer" not in result.stdout, address


async def test_a_host_name_that_others_look_up_has_the_same_address_inside(
    control_plane: FakeControlPlane, internet_agent: InternetAgent
) -> None:
    broker = member("shop", "broker")
    broker.hostname = "Broker"
    await control_plane.create("sb-broker", spec=broker)
    script = "hostname; python3 -c 'import socket as s; print(s.gethostbyname(s.gethostname()))'"
    assert (await internet_agent.sh("sb-broker", script)).split() == ["Broker", FIRST]


async def test_sandboxes_without_a_common_segment_neither_find_nor_reach_each_other(
    control_plane: FakeControlPlane, internet_agent: InternetAgent
) -> None:
    for name, segments in {"db": ["back"], "app": ["back", "front"], "proxy": ["front"]}.items():
        spec = member("tiers", name)
        spec.network.private.segments.extend(segments)
        await control_plane.create(f"sb-{name}", spec=spec)
    await serve(internet_agent, "sb-db")
    await expect(internet_agent, "sb-app", {"tcp/db/80": "198.18.1.2"})
    outcomes = {"tcp/db/80": "name", "tcp/198.18.1.1/80": "refused", "tcp/app/80": "refused"}
    await expect(internet_agent, "sb-proxy", outcomes)


async def test_no_rule_reaches_a_sandbox_of_another_network_so_the_log_suggests_none(
    control_plane: FakeControlPlane, internet_agent: InternetAgent
) -> None:
    agent = internet_agent
    await control_plane.create("sb-db", spec=member("shop", "db"))
    await control_plane.create("sb-web", spec=egress(rule(FIRST, 80)))
    await serve(agent, "sb-db")
    # sb-db would answer with the address of its client.
    assert "198.18." not in (await probe(agent, "sb-web", f"tcp/{FIRST}/80"))[f"tcp/{FIRST}/80"]
    await expect(agent, "sb-web", {f"tcp/{FIRST}/81": "refused", "tcp/10.1.2.3/81": "refused"})
    request = pb.ListConnectionsRequest(sandbox="sb-web", only_refused=True)
    async with asyncio.timeout(60):
        while len(refused := logged(await agent.stub.ListConnections(request))) < 2:
            pass
    assert refused == {f"TCP {FIRST} 81": "needs ", "TCP 10.1.2.3 81": "needs --allow 10.1.2.3:81"}


async def test_network_works_after_a_restart_of_the_agent_and_with_new_members(
    runtime: str, control_plane: FakeControlPlane, tmp_path: Path
) -> None:
    flags = (f"--runtime={runtime}", "--on-exit=delete")
    async with running(AgentProcess(tmp_path / "data", control_plane.address, *flags)) as agent:
        await control_plane.create("sb-web", spec=member("shop", "web"))
        await control_plane.create("sb-db", spec=member("shop", "db"))
        await serve(agent, "sb-db")
        await kill_and_restart(agent, control_plane)
        await expect(agent, "sb-web", {"tcp/db/80": FIRST, "udp/db/80": FIRST})
        await control_plane.delete("sb-db", grace_s=0)
        await expect(agent, "sb-web", {"tcp/db/80": "name"})
        await control_plane.create("sb-new", spec=member("shop", "db"))
        await serve(agent, "sb-new")
        await expect(agent, "sb-web", {"tcp/db/80": FIRST})
        await wait_until_removed(agent, "sb-db")
