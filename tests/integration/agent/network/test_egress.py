"""Networks of sandboxes: reachable addresses and names, and the cleanup."""

import asyncio
import os
import signal
import socket
from pathlib import Path

import pytest
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.linux.mounts import mount_points_below
from prism_agent.linux.network_namespace import open_socket
from prism_agent.storage.journal import Journal
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.internet import (
    HOST,
    METADATA,
    NAMED,
    OTHER,
    PRIVATE,
    PUBLIC,
    UDP,
    FakeInternet,
    InternetAgent,
    egress,
    probe,
    rule,
    run_command,
    start_sandbox,
)
from tests.integration.agent.port_connection import ECHO_SERVER, PortConnection, listen
from tests.integration.agent.steps import READY, wait_until


@pytest.fixture
def agent(internet_agent: InternetAgent) -> InternetAgent:
    return internet_agent


async def test_sandbox_reaches_only_allowed_addresses(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    await control_plane.wait_for_registrations(1)
    offered = control_plane.registrations[0].egress
    assert (offered.ready, offered.message) == (True, "")
    sandbox = await start_sandbox(
        control_plane, "sb-1", egress(rule(NAMED, 80), rule("9.0.0.0/8", 80, protocol=UDP))
    )
    assert await probe(
        agent, sandbox, f"tcp/{NAMED}/80", f"tcp/{NAMED}/443", f"udp/{NAMED}/80",
        f"tcp/{PUBLIC}/80", f"udp/{PUBLIC}/80", f"tcp/{OTHER}/80", f"tcp/{PRIVATE}/80",
        f"tcp/{METADATA}/80", f"tcp/{HOST}/80", "tcp/good.example.org/80",
    ) == {
        f"tcp/{NAMED}/80": HOST,
        f"tcp/{NAMED}/443": "refused",
        f"udp/{NAMED}/80": "refused",
        f"tcp/{PUBLIC}/80": "refused",
        f"udp/{PUBLIC}/80": HOST,
        f"tcp/{OTHER}/80": "refused",
        f"tcp/{PRIVATE}/80": "refused",
        f"tcp/{METADATA}/80": "refused",
        f"tcp/{HOST}/80": "refused",
        "tcp/good.example.org/80": "name",
    }  # fmt: skip

    everything = await start_sandbox(control_plane, "sb-2", egress(pb.EgressRule(cidr="0.0.0.0/0")))
    found = await probe(
        agent, everything, f"tcp/{PUBLIC}/443", f"udp/{PUBLIC}/80", f"tcp/{PRIVATE}/80",
        f"tcp/{METADATA}/80", f"tcp/{HOST}/80", "tcp/192.0.2.2/80", f"tcp/{NAMED}/80",
    )  # fmt: skip
    reached = {target for target, how in found.items() if how == HOST}
    assert reached == {f"tcp/{PUBLIC}/443", f"udp/{PUBLIC}/80"}, found
    # Private, metadata and host addresses are reachable if a rule names them.
    named = await start_sandbox(
        control_plane, "sb-3", egress(rule("10.0.0.0/8", 80), rule(METADATA, 80), rule(HOST, 80))
    )
    found = await probe(
        agent, named, f"tcp/{PRIVATE}/80", f"tcp/{METADATA}/80", f"tcp/{HOST}/80",
        f"tcp/{HOST}/443",
    )  # fmt: skip
    assert found.pop(f"tcp/{HOST}/443") == "refused"
    assert set(found.values()) == {HOST}


async def test_only_allowed_names_are_resolved_and_reached(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    names = [
        pb.EgressName(name="good.example.org", ports=[pb.PortRange(first=443)]),
        *(pb.EgressName(name=f"{name}.example.org") for name in (
            "rebind", "metadata", "mixed", "host", "missing"
        )),
        pb.EgressName(name="db.internal"),
    ]  # fmt: skip
    sandbox = await start_sandbox(
        control_plane, "sb-1", egress(rule("10.9.0.0/16", 443), names=names)
    )
    before = await probe(agent, sandbox, f"tcp/{PUBLIC}/443")
    assert before == {f"tcp/{PUBLIC}/443": "refused"}
    found = await probe(
        agent, sandbox, "tcp/good.example.org/443", "tcp/good.example.org/80",
        f"tcp/{PUBLIC}/443", "tcp/bad.example.org/443", "tcp/other.example.net/80",
        "tcp/metadata.example.org/80", "tcp/host.example.org/80", "tcp/missing.example.org/80",
        "tcp/db.internal/443", "tcp/db.internal/80",
    )  # fmt: skip
    assert found == {
        "tcp/good.example.org/443": HOST,
        "tcp/good.example.org/80": "refused",
        f"tcp/{PUBLIC}/443": HOST,
        "tcp/bad.example.org/443": "name",
        "tcp/other.example.net/80": "name",
        "tcp/metadata.example.org/80": "name",
        "tcp/host.example.org/80": "name",
        "tcp/missing.example.org/80": "name",
        # A name may resolve to a private address that a rule allows, but does not allow it itself.
        "tcp/db.internal/443": HOST,
        "tcp/db.internal/80": "refused",
    }
    # Queries for other names do not leave the node.
    assert "bad.example.org." not in internet.dns_queries()
    assert "other.example.net." not in internet.dns_queries()
    # Private addresses are removed from answers.
    names = [pb.EgressName(name="*.example.org")]
    sandbox = await start_sandbox(control_plane, "sb-2", egress(names=names))
    program = (
        "import socket\n"
        "print(socket.gethostbyname_ex('mixed.example.org')[2])\n"
        "try:\n    socket.gethostbyname('rebind.example.org')\n"
        "except socket.gaierror:\n    print('refused')\n"
    )
    result = await agent.python(sandbox, program)
    assert result.stdout.decode().splitlines() == [str([PUBLIC]), "refused"], result.stderr
    found = await probe(agent, sandbox, "tcp/mixed.example.org/80", f"tcp/{PRIVATE}/80")
    assert found == {"tcp/mixed.example.org/80": HOST, f"tcp/{PRIVATE}/80": "refused"}


async def test_stop_and_delete_remove_everything(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    names = [pb.EgressName(name="good.example.org")]
    sandbox = await start_sandbox(control_plane, "sb-1", egress(rule(NAMED, 80), names=names))
    other = await start_sandbox(control_plane, "sb-2", egress(rule(NAMED, 80)))
    assert len(internet.relays()) == 2
    await probe(agent, sandbox, "tcp/good.example.org/80")
    await control_plane.halt(sandbox)
    assert len(internet.relays()) == 1
    await control_plane.start_again(sandbox)
    assert await probe(agent, sandbox, f"tcp/{NAMED}/80") == {f"tcp/{NAMED}/80": HOST}
    for each in (sandbox, other):
        await control_plane.delete(each, grace_s=0)
    assert internet.relays() == []
    assert [each for each in mount_points_below(agent.data_dir) if each.name == "network"] == []


async def test_restarted_agent_keeps_networks_and_removes_unknown_ones(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    names = [pb.EgressName(name="good.example.org")]
    sandbox = await start_sandbox(control_plane, "sb-1", egress(rule(NAMED, 80), names=names))
    unknown = await start_sandbox(control_plane, "sb-2", egress(rule(NAMED, 80), names=names))
    flood = agent.start_exec(
        sandbox,
        ["python3", "-c", "import socket,time\n"
         f"while True:\n socket.create_connection(('{NAMED}', 80), timeout=30).recv(99)\n"
         " print('ok', flush=True); time.sleep(0.05)"],
        detach=False,
    )  # fmt: skip
    await flood.read_until(b"ok\n")
    await agent.kill()
    _lose_record(agent.data_dir, unknown)
    del control_plane.assignments[unknown]
    await agent.start()
    await control_plane.wait_for_registrations(2)
    await wait_until(lambda: len(internet.relays()) == 1)
    found = await probe(agent, sandbox, "tcp/good.example.org/80", f"tcp/{NAMED}/80")
    assert found == {"tcp/good.example.org/80": HOST, f"tcp/{NAMED}/80": HOST}
    again = agent.attach(sandbox, flood.so_far.exec_id, len(flood.so_far.stdout))
    await again.read_until(b"ok\nok\n")
    assert not again.so_far.stderr
    again.cancel()


def _lose_record(data_dir: Path, sandbox_id: str) -> None:
    """Remove a sandbox's journal record and kill its processes, as after a disk error."""
    journal = Journal(data_dir / "sandboxes")
    records, _ = journal.load()
    pid = records[sandbox_id].pid
    journal._pending[sandbox_id] = None
    journal.flush()
    journal.close()
    os.kill(pid, signal.SIGKILL)


async def test_open_flow_continues_after_its_dns_answer_has_expired(
    control_plane: FakeControlPlane, agent: InternetAgent
) -> None:
    names = [pb.EgressName(name="good.example.org")]
    sandbox = await start_sandbox(control_plane, "sb-1", egress(names=names))
    talk = agent.start_exec(
        sandbox,
        ["python3", "-c", "import socket, time\n"
         "one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); one.settimeout(30)\n"
         "one.connect(('good.example.org', 80))\n"
         "while True:\n one.send(b'x'); one.recv(99); print('ok', flush=True); time.sleep(0.05)"],
        detach=False,
    )  # fmt: skip
    await talk.read_until(b"ok\n")
    inside = f"--net={agent.data_dir / 'sandboxes' / sandbox / 'network'}"
    # The kernel removes expired addresses from this set.
    run_command("nsenter", inside, "nft", "flush", "set", "inet", "prism", "names0_ipv4")
    found = await probe(agent, sandbox, f"udp/{PUBLIC}/80", f"tcp/{PUBLIC}/80")
    assert set(found.values()) == {"refused"}
    length = len(talk.so_far.stdout)
    await talk.read_until(b"ok\n" * (length // 3 + 3))
    assert not talk.so_far.stderr
    talk.cancel()


async def test_new_rules_replace_the_old_ones_and_end_connections(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    sandbox = await start_sandbox(control_plane, "sb-1", egress(rule(PUBLIC, 80)))

    async def change(spec: pb.SandboxSpec) -> None:
        before = internet.relays()
        control_plane.assign(sandbox, spec=spec)
        await wait_until(lambda: internet.relays() not in ([], before))

    names = [pb.EgressName(name="good.example.org")]
    await change(egress(rule(PRIVATE, 80), names=names))
    targets = (f"tcp/{PUBLIC}/80", f"tcp/{PRIVATE}/80", "tcp/good.example.org/80")
    found = await probe(agent, sandbox, *targets)
    async with asyncio.timeout(20):
        while found[targets[2]] == "name":  # the DNS server starts a moment after the relay
            found = await probe(agent, sandbox, *targets)
    assert found == dict(zip(targets, ("refused", HOST, HOST), strict=True))
    await change(egress())
    found = await probe(agent, sandbox, *targets)
    assert found == dict(zip(targets, ("refused", "refused", "name"), strict=True))
    # New limits leave the network as it is.
    relays = internet.relays()
    control_plane.assign(
        sandbox, spec=pb.SandboxSpec(network=egress().network, limits=pb.Limits(processes_max=99))
    )
    assert (await agent.run(sandbox, ["true"])).code == 0
    assert internet.relays() == relays


async def test_relay_that_was_killed_is_replaced(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    names = [pb.EgressName(name="good.example.org")]
    sandbox = await start_sandbox(control_plane, "sb-1", egress(rule(NAMED, 80), names=names))
    (relay,) = internet.relays()
    assert (await probe(agent, sandbox, "tcp/good.example.org/80")).popitem()[1] == HOST
    os.kill(relay, signal.SIGKILL)
    # Without its relay, the sandbox has no device that leads out.
    found = await probe(agent, sandbox, f"tcp/{NAMED}/80", f"tcp/{PRIVATE}/80")
    assert set(found.values()) == {"refused"}
    await wait_until(lambda: internet.relays() not in ([], [relay]), 20)
    await wait_until(lambda: "relay of a sandbox has ended" in agent.log.read_text())
    # The name is resolved again, which allows its address again.
    found = await probe(agent, sandbox, "tcp/good.example.org/80", f"tcp/{NAMED}/80")
    assert found == {"tcp/good.example.org/80": HOST, f"tcp/{NAMED}/80": HOST}
    # Its CPU time and memory count as the sandbox's own.
    cgroups = {_cgroup(pid) for pid in (*internet.relays(), agent.supervised(sandbox)[-1])}
    assert len(cgroups) == 1


def _cgroup(pid: int) -> str:
    return Path(f"/proc/{pid}/cgroup").read_text()


async def test_agent_without_the_egress_flag_starts_no_networks(
    needs_sandboxes: None, control_plane: FakeControlPlane, internet: FakeInternet, tmp_path: Path
) -> None:
    control = await internet.bridge(False, control_plane.address)
    process = InternetAgent(internet, tmp_path / "data", control, "--on-exit=delete")
    await process.start()
    try:
        await control_plane.wait_for_registrations(1)
        offered = control_plane.registrations[0].egress
        assert (offered.ready, "--egress" in offered.message) == (False, True)
        control_plane.assign("sb-1", spec=egress(rule(NAMED)))
        report = await control_plane.wait_for("sb-1", agent_pb2.OBSERVED_STATE_FAILED)
        assert "--egress" in report.message
    finally:
        await process.end()


async def test_networks_created_at_once_are_isolated_from_each_other(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    await control_plane.wait_for_registrations(1)
    for number in range(12):
        control_plane.assign(f"sb-{number}", spec=egress(rule(NAMED, 80)))
    for number in range(12):
        await control_plane.wait_for(f"sb-{number}", READY)
    async with asyncio.TaskGroup() as group:
        found = [
            group.create_task(probe(agent, f"sb-{number}", f"tcp/{NAMED}/80"))
            for number in range(12)
        ]
    assert all(each.result() == {f"tcp/{NAMED}/80": HOST} for each in found)
    # Neither the node nor other sandboxes can connect to a sandbox, even if a rule names its
    # address: all have the same one.
    everything = egress(rule("198.18.0.0/15"), rule("0.0.0.0/0"))
    first = await start_sandbox(control_plane, "sb-first", everything)
    second = await start_sandbox(control_plane, "sb-second", everything)
    address = (await agent.run(second, ["hostname", "-I"])).stdout.decode().split()[0]
    server = await listen(agent, second, ECHO_SERVER, 8000, "0.0.0.0")
    found = await probe(agent, first, f"tcp/{address}/8000")
    assert found[f"tcp/{address}/8000"] == "refused"
    with await open_socket(internet.host_netns_fd, socket.AF_INET) as connection:
        connection.settimeout(1)
        with pytest.raises(OSError, match=r"timed out|unreachable"):
            await asyncio.to_thread(connection.connect, (address, 8000))
    # Port forwarding still works.
    call = await PortConnection(agent.stub, second, 8000).connect()
    await call.send_eof()
    assert await call.receive_all() == b"|0"
    server.cancel()
