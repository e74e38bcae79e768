"""Networks of sandboxes: reachable addresses and names, and the cleanup."""

import asyncio
import os
import signal
import sys
from contextlib import closing
from pathlib import Path

from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.linux.mounts import mount_points_below
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.storage.journal import Journal
from tests import needs
from tests.rigs.agent.port_connection import ECHO_SERVER, PortConnection, listen
from tests.rigs.agent.process import AgentProcess, ExecCall
from tests.rigs.agent.steps import FAILED
from tests.rigs.fakes import internet as net
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import (
    HOST,
    HOST6,
    NAMED,
    PRIVATE,
    PUBLIC,
    PUBLIC6,
    UDP,
    FakeInternet,
    InternetAgent,
    egress,
    expect,
    expect_soon,
    rule,
)
from tests.rigs.programs import run_program
from tests.rigs.waiting import until

GOOD = [pb.EgressName(name="good.example.org")]
#: Sends each line of its input as a ping, and prints it if the next reply has the same data.
PING = f"""
import socket, sys
one = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM, socket.IPPROTO_ICMPV6)
for line in sys.stdin.buffer:
    one.sendto(bytes([128, 0, 0, 0, 0, 0, 0, 1]) + line, ("{PUBLIC6}", 0))
    data = one.recv(99)[8:]
    assert data == line, data
    print(data.decode(), end="", flush=True)
"""
#: Pings with each identifier whose low 13 bits are the number of a relay's first flow.
NODE_PINGS = f"""
import socket
one = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
for high in range(0, 256, 32):
    one.sendto(bytes([128, 0, 0, 0, high, 0, 0, 1]) + b"from the node", ("{PUBLIC6}", 0))
    one.recv(99)
"""
#: Sends each line of its input on the same UDP flow, and prints the line after the answer.
TALK = """
import socket, sys
one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
one.connect(("good.example.org", 80))
for line in sys.stdin:
    one.send(b"x")
    one.recv(99)
    print(line, end="", flush=True)
"""


async def say(talk: ExecCall, line: bytes) -> None:
    await talk.send(stdin=line + b"\n")
    await talk.read_until(line)


async def network_health(agent: AgentProcess) -> str:
    health = await agent.node.GetHealth(node_pb2.GetHealthRequest())
    return next(check.message for check in health.checks if check.name == "network")


async def test_sandbox_reaches_only_allowed_addresses(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, internet: FakeInternet
) -> None:
    internal = ("10.0.0.0/8", net.METADATA, HOST, "fd00::/8", HOST6)
    specs = {
        "sb-some": egress(
            *(rule(each, 80) for each in (NAMED, net.NAMED6)),
            *(rule(each, 80, protocol=UDP) for each in ("9.0.0.0/8", PUBLIC6)),
        ),
        "sb-public": egress(pb.EgressRule(cidr="0.0.0.0/0")),
        "sb-internal": egress(*(rule(each, 80) for each in internal)),
    }
    await asyncio.gather(*(control_plane.create(name, spec=specs[name]) for name in specs))
    assert control_plane.registrations[0].egress.ready
    assert await network_health(internet_agent) == "sandboxes can use IPv4 and IPv6"
    outcomes = {
        f"tcp/{NAMED}/80": HOST,
        f"udp/{PUBLIC}/80": HOST,
        f"tcp/{net.NAMED6}/80": HOST6,
        f"udp/{PUBLIC6}/80": HOST6,
        f"ping/{net.NAMED6}/0": "answer",
        f"tcp/{NAMED}/443": "refused",
        f"udp/{NAMED}/80": "refused",
        f"tcp/{PUBLIC}/80": "refused",
        f"tcp/{PUBLIC6}/80": "refused",
        f"tcp/{net.NAMED6}/443": "refused",
        "ping/2606:4700:4700::1001/0": "refused",
        "tcp/good.example.org/80": "name",
    }
    await expect(internet_agent, "sb-some", outcomes)

    # Private, metadata and host addresses are reachable only if a rule names them.
    closed = (PRIVATE, net.METADATA, HOST, "192.0.2.2", NAMED, PUBLIC6)
    outcomes = {f"tcp/{each}/80": "refused" for each in closed}
    outcomes |= {f"tcp/{PUBLIC}/443": HOST, f"udp/{PUBLIC}/80": HOST}
    await expect(internet_agent, "sb-public", outcomes)
    outcomes = {f"tcp/{each}/80": HOST for each in (PRIVATE, net.METADATA, HOST)}
    outcomes |= {f"tcp/{each}/80": HOST6 for each in (net.PRIVATE6, HOST6)}
    await expect(internet_agent, "sb-internal", outcomes | {f"tcp/{HOST}/443": "refused"})
    # The node did not begin to forward packets, or to filter and track them.
    assert internet.on_host("sysctl", "-n", "net.ipv4.ip_forward") == "0\n"
    assert internet.on_host("nft", "list", "ruleset") == ""


async def test_only_allowed_names_are_resolved_and_reached(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, internet: FakeInternet
) -> None:
    others = ("six", "both", "rebind", "metadata", "mixed", "host", "missing")
    names = [
        pb.EgressName(name="good.example.org", ports=[pb.PortRange(first=443)]),
        pb.EgressName(name="*.internal"),
        *(pb.EgressName(name=f"{name}.example.org") for name in others),
    ]
    await control_plane.create("sb-1", spec=egress(rule("10.9.0.0/16", 443), names=names))
    await expect(internet_agent, "sb-1", {f"tcp/{PUBLIC}/443": "refused"})
    outcomes = {
        "tcp/good.example.org/443": HOST,
        "tcp/good.example.org/80": "refused",
        f"tcp/{PUBLIC}/443": HOST,
        f"tcp/{PUBLIC6}/80": "refused",
        "tcp/six.example.org/80": HOST6,
        "tcp/bad.example.org/443": "name",
        "tcp/metadata.example.org/80": "name",
        "tcp/host.example.org/80": "name",
        "tcp/missing.example.org/80": "name",
        # A name may resolve to a private address that a rule allows, but does not allow it itself.
        "tcp/db.internal/443": HOST,
        "tcp/db.internal/80": "refused",
    }
    await expect(internet_agent, "sb-1", outcomes)
    assert "bad.example.org." not in internet.dns_queries()

    # A node without IPv6 offers IPv4. Without a rule, private addresses are removed from answers.
    internet.on_host("sysctl", "-qw", "net.ipv6.conf.all.disable_ipv6=1")
    await control_plane.create("sb-2", spec=egress(rule("::/0"), names=names))
    outcomes = {
        "tcp/mixed.example.org/80": HOST,
        "tcp/both.example.org/80": HOST,
        "tcp/rebind.example.org/80": "name",
        "tcp/six.example.org/80": "name",
        f"tcp/{PRIVATE}/80": "refused",
        f"tcp/{PUBLIC6}/80": "refused",
    }
    await expect(internet_agent, "sb-2", outcomes)
    assert "this node has no IPv6 address" in await network_health(internet_agent)


async def test_gvisor_sandbox_reaches_only_allowed_addresses_and_serves_its_ports(
    control_plane: FakeControlPlane, internet_agent: InternetAgent
) -> None:
    needs.gvisor.check()
    spec = egress(rule(NAMED, 80), rule(PUBLIC, 80, protocol=UDP))
    spec.runtime = "gvisor"
    await control_plane.create("sb-1", spec=spec)
    outcomes = {f"tcp/{each}/80": "refused" for each in (net.OTHER, net.METADATA, HOST)}
    outcomes |= {f"tcp/{NAMED}/80": HOST, f"udp/{PUBLIC}/80": HOST, f"tcp/{NAMED}/443": "refused"}
    await expect(internet_agent, "sb-1", outcomes)
    for kind in ("AF_INET, SOCK_RAW, 1", "AF_PACKET, SOCK_RAW, 0"):
        raw = await internet_agent.python("sb-1", f"from socket import *; socket({kind})")
        assert b"PermissionError" in raw.stderr, raw
    await listen(internet_agent, "sb-1", ECHO_SERVER, 8080)
    call = await PortConnection(internet_agent.stub, "sb-1", 8080).connect()
    await call.send_eof()
    assert await call.receive_all() == b"|0"


async def test_network_survives_a_restart_of_the_agent_and_ends_with_its_sandbox(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, internet: FakeInternet
) -> None:
    agent = internet_agent
    for sandbox in ("sb-1", "sb-unknown"):
        await control_plane.create(sandbox, spec=egress(names=GOOD))
    relays = internet.relays()
    await agent.kill()
    _lose_record(agent, "sb-unknown")
    del control_plane.assignments["sb-unknown"]
    await agent.start()
    await control_plane.wait_for_registrations(2)
    await until(lambda: len(internet.relays()) == 1)
    await expect(agent, "sb-1", {"tcp/good.example.org/80": HOST})
    # The relay has the open connections.
    assert set(internet.relays()) < set(relays)

    await control_plane.halt("sb-1")
    assert internet.relays() == internet.relays("prism-connector") == []
    await control_plane.start_again("sb-1")
    await expect(agent, "sb-1", {"tcp/good.example.org/80": HOST})
    await control_plane.delete("sb-1", grace_s=0)
    assert internet.relays() == []
    assert not [each for each in mount_points_below(agent.data_dir) if each.match("sb-1/network")]


async def test_a_restarted_agent_replaces_a_connector_that_has_outlived_its_relay(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, internet: FakeInternet
) -> None:
    agent = internet_agent
    await control_plane.create("sb-1", spec=egress(names=GOOD))
    (relay,) = internet.relays()
    (connector,) = internet.relays("prism-connector")
    await agent.kill()
    os.kill(connector, signal.SIGSTOP)
    os.kill(relay, signal.SIGKILL)
    await until(lambda: internet.relays() == [])
    await agent.start()
    await control_plane.wait_for_registrations(2)
    await expect(agent, "sb-1", {"tcp/good.example.org/80": HOST})
    assert connector not in internet.relays("prism-connector")


async def test_a_sandbox_gets_only_the_replies_to_its_own_pings(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, internet: FakeInternet
) -> None:
    pings = {}
    for sandbox in ("sb-1", "sb-2"):
        await control_plane.create(sandbox, spec=egress(rule(PUBLIC6, 80)))
        pings[sandbox] = internet_agent.start_exec(sandbox, ["python3", "-c", PING], stdin=True)
        await say(pings[sandbox], f"first of {sandbox}".encode())
    internet.on_host(sys.executable, "-c", NODE_PINGS)
    for sandbox, ping in pings.items():
        await say(ping, f"second of {sandbox}".encode())
        ping.cancel()
    await control_plane.create("sb-3", spec=egress(rule(PUBLIC, 80)))
    await expect(internet_agent, "sb-3", {f"ping/{PUBLIC}/0": "answer"})


def _lose_record(agent: AgentProcess, sandbox_id: str) -> None:
    """Remove a sandbox's journal record and kill its processes, as after a disk error."""
    records = agent.records()
    os.kill(RuntimeState(records.pop(sandbox_id)).pid, signal.SIGKILL)
    for file in agent.data_dir.glob("journal*"):
        file.unlink()
    with closing(Journal(agent.data_dir / "sandboxes")) as journal:
        for record in records.values():
            journal.write(record)


async def test_network_of_a_running_sandbox_is_changed_and_repaired(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, internet: FakeInternet
) -> None:
    agent = internet_agent
    old = f"tcp/{NAMED}/80"
    named = "tcp/good.example.org/80"
    await control_plane.create("sb-1", spec=egress(rule(NAMED, 80)))
    spec = egress(names=GOOD)
    control_plane.assign("sb-1", spec=spec)
    await expect_soon(agent, "sb-1", {old: "refused", named: HOST})

    # An open flow continues after its DNS answer has expired, and when the limits change.
    talk = agent.start_exec("sb-1", ["python3", "-c", TALK], stdin=True)
    relays = internet.relays()
    await say(talk, b"before")
    spec.limits.processes_max = 99
    control_plane.assign("sb-1", spec=spec)
    inside = f"--net={agent.data_dir}/sandboxes/sb-1/network"
    run_program("nsenter", inside, "nft", "flush", "set", "inet", "prism", "names0_ipv4")
    await expect(agent, "sb-1", {f"udp/{PUBLIC}/80": "refused", f"tcp/{PUBLIC}/80": "refused"})
    await say(talk, b"after")
    talk.cancel()
    assert internet.relays() == relays

    os.kill(relays[0], signal.SIGKILL)
    await expect(agent, "sb-1", {old: "refused"})
    await until(lambda: internet.relays() not in ([], relays))
    await expect_soon(agent, "sb-1", {old: "refused", named: HOST})
    # The CPU time and the memory of the new relay count as the sandbox's own.
    pids = (*internet.relays(), *internet.relays("prism-connector"), agent.supervised("sb-1")[-1])
    assert len(set(map(_cgroup, pids))) == 1

    control_plane.assign("sb-1", spec=egress())
    await expect_soon(agent, "sb-1", {named: "name", f"tcp/{PUBLIC}/80": "refused"})


async def test_added_rules_keep_flows_and_resolved_addresses_also_after_a_restart_of_the_agent(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, internet: FakeInternet
) -> None:
    agent = internet_agent
    spec = egress(rule(NAMED, 80), names=GOOD)
    await control_plane.create("sb-1", spec=spec)
    await expect(agent, "sb-1", {"tcp/good.example.org/80": HOST, f"tcp/{HOST}/80": "refused"})
    relays = internet.relays()
    await agent.kill()
    await agent.start()
    talk = agent.start_exec("sb-1", ["python3", "-c", TALK], stdin=True)
    await say(talk, b"before")

    # The relay itself refuses the addresses of the node, so it must learn this rule.
    spec.network.allow.append(rule(HOST, 80))
    spec.network.allow_dns.add(name="other.example.net", ports=[pb.PortRange(first=80)])
    control_plane.assign("sb-1", spec=spec)
    await expect_soon(agent, "sb-1", {f"tcp/{HOST}/80": HOST, "tcp/other.example.net/80": HOST})
    await expect(agent, "sb-1", {f"tcp/{PUBLIC}/80": HOST, f"tcp/{net.OTHER}/443": "refused"})
    await say(talk, b"after")
    talk.cancel()
    assert internet.relays() == relays


#: Holds a change of rules after the firewall has the new ones, while a FIFO is open.
HOLD_CHANGE = """
import os
from prism_agent.network import relay_process
def start_and_wait(*arguments, start=relay_process.start):
    start(*arguments)
    if os.path.exists({0!r}):
        open({0!r}).read()
relay_process.start = start_and_wait
"""


async def test_a_lookup_of_a_removed_name_opens_nothing_in_the_new_rules(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, tmp_path: Path
) -> None:
    agent = internet_agent
    fifo = tmp_path / "fifo"
    agent.program = HOLD_CHANGE.format(str(fifo)) + agent.program
    await agent.kill()
    await agent.start()
    await control_plane.create("sb-1", spec=egress(names=GOOD))
    os.mkfifo(fifo)
    control_plane.assign("sb-1", spec=egress(names=[pb.EgressName(name="other.example.net")]))
    with await asyncio.to_thread(fifo.open, "w"):
        await net.probe(agent, "sb-1", "tcp/good.example.org/80")
    await expect_soon(agent, "sb-1", {"tcp/other.example.net/80": HOST})
    await expect(agent, "sb-1", {f"tcp/{PUBLIC}/80": "refused"})


def _cgroup(pid: int) -> str:
    return Path(f"/proc/{pid}/cgroup").read_text()


async def test_agent_without_the_egress_flag_starts_no_networks(
    control_plane: FakeControlPlane, agent: AgentProcess
) -> None:
    control_plane.assign("sb-1", spec=egress())
    assert "--egress" in (await control_plane.wait_for("sb-1", FAILED)).message
    assert not control_plane.registrations[0].egress.ready
