"""The log of connections, with real relays and firewalls."""

import asyncio
from collections.abc import Callable

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from tests import needs
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import (
    HOST,
    NAMED,
    NAMED6,
    OTHER,
    PRIVATE,
    PUBLIC,
    UDP,
    InternetAgent,
    egress,
    logged,
    probe,
    rule,
)
from tests.rigs.programs import run_program
from tests.rigs.waiting import until

#: Sends refused datagrams to 600 ports, much faster than the relay reads, and asks for a name that
#: would clear a terminal. Then it connects to an allowed address.
FLOOD = f"""
import contextlib, socket
one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
for number in range(60_000):
    with contextlib.suppress(OSError):
        one.sendto(b"x", ("{OTHER}", 1 + number % 600))
one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
question = b"\\5\\33[2J\\x9b\\3org\\0\\0\\1\\0\\1"
one.sendto(bytes([0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0]) + question, ("127.0.0.53", 53))
one.recv(512)
socket.create_connection(("{NAMED}", 80)).recv(99)
"""


async def read_until(
    agent: InternetAgent, is_complete: Callable[[pb.ListConnectionsResponse], bool]
) -> pb.ListConnectionsResponse:
    """Return the log of sb-1. The relay counts a refusal after the program has seen it."""
    async with asyncio.timeout(30):
        while True:
            log = await agent.stub.ListConnections(pb.ListConnectionsRequest(sandbox="sb-1"))
            if is_complete(log):
                return log


@pytest.mark.parametrize("runtime", ["namespaces", "gvisor"])
async def test_log_names_the_rule_or_the_missing_option_of_each_destination(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, runtime: str
) -> None:
    if runtime == "gvisor":
        needs.gvisor.check()
    names = [pb.EgressName(name="*.example.org", ports=[pb.PortRange(first=80)])]
    rules = rule(NAMED, 80, 81), rule(NAMED6, 80, protocol=UDP), rule("192.0.2.0/24")
    spec = egress(*rules, names=names)
    spec.runtime = runtime
    await control_plane.create("sb-1", spec=spec)
    good = "tcp/good.example.org/80"
    bad = "tcp/bad.example.org/80"
    # Both names have the same address. The second answer for the first is from the cache.
    targets = [good, bad, good, f"udp/{NAMED6}/80", f"tcp/{NAMED}/81", "tcp/good.example.org/443"]
    targets += [f"udp/{NAMED6}/53", f"tcp/{HOST}/80", "tcp/other.example.net/80"]
    await probe(
        internet_agent, "sb-1", *targets, "tcp/rebind.example.org/80", "tcp/no.example.org/80"
    )
    wanted = {
        "TCP good.example.org 80": "--allow-dns *.example.org:80",
        "TCP bad.example.org 80": "--allow-dns *.example.org:80",
        f"UDP {NAMED6} 80": f"--allow [{NAMED6}]:80/udp",
        f"TCP {NAMED} 81": f"--allow {NAMED}:80-81/tcp",
        "TCP good.example.org 443": "needs --allow-dns good.example.org:443",
        f"UDP {NAMED6} 53": f"needs --allow [{NAMED6}]:53/udp",
        f"TCP {HOST} 80": f"needs --allow {HOST}:80",
        "DNS other.example.net 0": "needs --allow-dns other.example.net",
        "DNS rebind.example.org 0": f"needs --allow {PRIVATE}",
        "DNS no.example.org 0": "--allow-dns *.example.org:80",
    }
    log = await read_until(internet_agent, lambda log: len(log.connections) >= len(wanted))
    assert logged(log) == wanted
    assert not log.HasField("dropped")
    first, _, datagrams, closed = log.connections[:4]
    assert first.address == PUBLIC
    assert first.count == 2
    assert first.received_bytes == 2 * len(HOST)
    assert first.first_time.ToNanoseconds() < first.last_time.ToNanoseconds()
    assert datagrams.sent_bytes == 1
    assert datagrams.received_bytes == len("2606:4700:10::1")
    assert first.failed_count == 0
    assert closed.failed_count == 1
    await control_plane.halt("sb-1")
    request = pb.ListConnectionsRequest(sandbox="sb-1", only_refused=True)
    refused = logged(await internet_agent.stub.ListConnections(request))
    assert refused == {key: text for key, text in wanted.items() if text.startswith("needs")}


async def test_log_continues_without_the_agent_with_new_rules_and_after_a_stop(
    control_plane: FakeControlPlane, internet_agent: InternetAgent
) -> None:
    agent = internet_agent
    target = f"tcp/{NAMED}/80"
    await control_plane.create("sb-1", spec=egress(rule(NAMED, 80)))
    await probe(agent, "sb-1", target, "tcp/good.example.org/80")
    directory = agent.data_dir / "sandboxes/sb-1"
    await until((directory / "connections").exists)
    await agent.kill()
    # This program is in the network of the sandbox, and needs no agent.
    script = f"cat </dev/tcp/{NAMED}/80; ! cat </dev/tcp/{NAMED}/22"
    run_program("nsenter", f"--net={directory}/network", "bash", "-c", script)
    await agent.start()
    await control_plane.wait_for_registrations(2)
    before = await read_until(agent, lambda log: len(log.connections) >= 3)
    assert logged(before) == {
        f"TCP {NAMED} 80": f"--allow {NAMED}:80/tcp",
        "DNS good.example.org 0": "needs --allow-dns good.example.org",
        f"TCP {NAMED} 22": f"needs --allow {NAMED}:22",
    }
    assert before.connections[0].count == 2

    await control_plane.halt("sb-1")
    control_plane.assign("sb-1", spec=egress(rule("203.0.113.0/24")))
    await control_plane.start_again("sb-1")
    await probe(agent, "sb-1", target)
    *old, new = (await read_until(agent, lambda _: True)).connections
    assert old == list(before.connections)
    assert new.rule == "--allow 203.0.113.0/24/tcp"
    assert new.count == 1


async def test_flood_is_counted_and_hides_neither_names_nor_allowed_connections(
    control_plane: FakeControlPlane, internet_agent: InternetAgent
) -> None:
    await control_plane.create("sb-1", spec=egress(rule(NAMED, 80)))
    await probe(internet_agent, "sb-1", f"ping/{NAMED}/0", f"ping/{PUBLIC}/0")
    assert (await internet_agent.python("sb-1", FLOOD)).code == 0

    def datagrams(log: pb.ListConnectionsResponse) -> int:
        kept = (each.count for each in log.connections if each.address == OTHER)
        return sum(kept) + log.dropped.refused_count

    log = await read_until(internet_agent, lambda log: datagrams(log) >= 60_000)
    assert datagrams(log) == 60_000
    assert sum(each.address == OTHER for each in log.connections) <= 500
    assert {key: text for key, text in logged(log).items() if OTHER not in key} == {
        f"ICMP {NAMED} 0": f"--allow {NAMED}:80/tcp",
        f"ICMP {PUBLIC} 0": f"needs --allow {PUBLIC}",
        r"DNS \027[2j\155.org 0": "needs ",
        f"TCP {NAMED} 80": f"--allow {NAMED}:80/tcp",
    }
