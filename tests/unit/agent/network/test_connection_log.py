"""The log of connections: its limits, its files, and hostile contents."""

import asyncio
import os
import random
import struct
from ipaddress import ip_address
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.network import relay_table
from prism_agent.network.connection_log import ConnectionLogs
from prism_agent.network.policy import Policy, parse_policy, with_secret_hosts
from prism_agent.network.reasons import Reasons, Verdict, address_option, name_option, rules_of
from prism_client.spec_texts import parse_network

ALLOWED = pb.CONNECTION_RESULT_ALLOWED
REFUSED = pb.CONNECTION_RESULT_REFUSED
TCP = pb.CONNECTION_PROTOCOL_TCP
DNS = pb.CONNECTION_PROTOCOL_DNS
HTTP = pb.CONNECTION_PROTOCOL_HTTP


@pytest.fixture
async def logs(tmp_path: Path) -> ConnectionLogs:
    made = ConnectionLogs(lambda _: tmp_path)
    await made.open("sb")
    await made.begin_table("sb", Policy())
    return made


def _fill_table(directory: Path, destinations: list[bytes]) -> None:
    """Write to the table as a relay does."""
    with (directory / relay_table.FILE).open("r+b") as file:
        os.pwrite(file.fileno(), struct.pack("=I", len(destinations)), 4)
        os.pwrite(file.fileno(), b"".join(destinations), 16 + 2 * 328)


def _destination(start: bytes, verdict: int, name: bytes) -> bytes:
    return struct.pack("=64sH3B259s", start, 443, 6, 0, verdict, name)


async def test_full_log_counts_what_it_drops_and_keeps_room_for_other_kinds(
    logs: ConnectionLogs,
) -> None:
    for number in [*range(510), 0]:
        logs.add("sb", pb.Connection(name=f"{number}.org", protocol=DNS, result=REFUSED))
        logs.add("sb", pb.Connection(url=f"/{number}", protocol=HTTP, result=ALLOWED, sent_bytes=2))
    logs.add("sb", pb.Connection(url="/missing", protocol=HTTP, result=REFUSED))
    log = await logs.read("sb")
    assert len(log.connections) == 1001
    assert log.connections[-1].url == "/missing"
    assert [(each.count, each.sent_bytes) for each in log.connections[:2]] == [(2, 0), (2, 4)]
    assert log.dropped == pb.DroppedConnections(allowed_count=10, refused_count=10, sent_bytes=20)
    assert (await logs.read("sb", only_refused=True)).dropped == pb.DroppedConnections(
        refused_count=10
    )


async def test_texts_are_short_and_cannot_control_a_terminal(logs: ConnectionLogs) -> None:
    logs.add("sb", pb.Connection(name="a\x1b[2J\x9b\n\u202e", url="x" * 9999, detail="\r"))
    (entry,) = (await logs.read("sb")).connections
    assert entry.name == "a?[2J???"
    assert len(entry.url) == 300
    assert entry.detail == "?"


async def test_relay_that_was_taken_over_cannot_break_the_log(
    logs: ConnectionLogs, tmp_path: Path
) -> None:
    chance = random.Random(1)
    found = [
        _destination(chance.randbytes(64), chance.randrange(6), chance.randbytes(259))
        for _ in range(1001)
    ]
    _fill_table(tmp_path, found)
    await logs.begin_table("sb", Policy())
    _fill_table(tmp_path, found)
    connections = (await logs.read("sb")).connections
    assert 500 < len(connections) <= 1000
    for each in connections:
        assert each.name.isascii()
        assert each.name.isprintable()
        assert each.last_time.ToJsonString()
        assert "--allow-dns" not in each.allow_option or each.name.isalnum()


async def test_table_counts_once_if_the_agent_ends_before_it_is_emptied(
    logs: ConnectionLogs, tmp_path: Path
) -> None:
    _fill_table(tmp_path, [_destination(struct.pack("=Q", 3), 0, b"a.org")])
    table = (tmp_path / relay_table.FILE).read_bytes()
    await logs.begin_table("sb", Policy())
    assert [each.count for each in (await logs.read("sb")).connections] == [3]
    (tmp_path / relay_table.FILE).write_bytes(table)
    restarted = ConnectionLogs(lambda _: tmp_path)
    assert [each.count for each in (await restarted.read("sb")).connections] == [3]
    await restarted.open("sb")
    await restarted.begin_table("sb", Policy())
    assert [each.count for each in (await restarted.read("sb")).connections] == [3]


async def test_file_for_a_move_has_the_table_too_and_the_source_counts_it_once(
    logs: ConnectionLogs, tmp_path: Path
) -> None:
    await logs.close("sb")
    assert await logs.gather("sb") is None
    _fill_table(tmp_path, [_destination(struct.pack("=Q", 3), 0, b"a.org")])
    before = await logs.read("sb")
    assert await logs.gather("sb") == tmp_path / "connections"
    assert await logs.read("sb") == before
    (tmp_path / relay_table.FILE).unlink()
    assert await logs.read("sb") == before
    assert before.connections[0].count == 3


async def test_log_from_a_hostile_node_is_cleaned_and_limited(tmp_path: Path) -> None:
    log = pb.ListConnectionsResponse()
    for number in range(600):
        log.connections.add(name="\x1b", result=100 + number, last_time={"seconds": 2**62})  # type: ignore[arg-type]
    (tmp_path / "connections").write_bytes(bytes(7) + b"\1" + log.SerializeToString())
    found = (await ConnectionLogs(lambda _: tmp_path).read("sb")).connections
    assert [(each.name, each.last_time.seconds) for each in found] == [("?", 0)] * 500


async def test_agent_saves_the_logs_when_it_ends(logs: ConnectionLogs, tmp_path: Path) -> None:
    async with asyncio.TaskGroup() as group:
        saving = group.create_task(logs.run())
        await asyncio.sleep(0)
        logs.add("sb", pb.Connection(name="a.org"))
        saving.cancel()
    assert len((await ConnectionLogs(lambda _: tmp_path).read("sb")).connections) == 1


async def test_files_that_a_crash_has_damaged_give_an_empty_log(tmp_path: Path) -> None:
    for size in (0, 20, 600_000):
        for name in ("connections", relay_table.FILE, relay_table.RULES_FILE):
            (tmp_path / name).write_bytes(bytes(size))
        assert await ConnectionLogs(lambda _: tmp_path).read("sb") == pb.ListConnectionsResponse()


@pytest.mark.parametrize("name", ["*", "*.org", "a;reboot", "-x.org", "$(id).org", "a b", "1.2"])
def test_sandbox_cannot_get_a_pattern_or_a_command_into_an_option(name: str) -> None:
    assert name_option(name) == ""


@pytest.mark.parametrize(
    ("verdict", "name", "address", "port", "text"),
    [
        (Verdict.ALLOWED, "", "10.1.2.3", 443, "--allow 10.0.0.0/8:443"),
        (Verdict.ALLOWED, "a.org", "10.1.2.3", 443, "--allow 10.0.0.0/8:443"),
        (Verdict.ALLOWED, "", "9.9.9.9", 443, "--allow 0.0.0.0/0:443"),
        (Verdict.ALLOWED, "api.org", "9.9.9.9", 443, "--secret"),
        (Verdict.ALLOWED, "api.org", "9.9.9.9", 80, "another name"),
        (Verdict.NO_RULE, "a.org", "10.1.2.3", 80, "--allow 10.1.2.3:80"),
        (Verdict.NO_RULE, "a.org", "9.9.9.9", 80, "--allow 9.9.9.9:80 the program must look up"),
        (Verdict.NO_RULE, "api.org", "9.9.9.9", 80, "< only the node's proxy"),
        (Verdict.NO_RULE, "", "169.254.169.254", 80, "<  >"),
        (Verdict.NO_RULE, "", "fd00:ec2::254", 80, "<  >"),
        (Verdict.NO_RULE, "", "198.18.1.2", 80, "< no sandbox in the same private network"),
        (Verdict.NO_RULE, "", "224.0.0.1", 80, "<  >"),
        (Verdict.TOO_MANY, "", "9.9.9.9", 443, "< the sandbox has too many open connections"),
    ],
)
def test_connection_gets_the_rule_that_the_firewall_has_used(
    verdict: Verdict, name: str, address: str, port: int, text: str
) -> None:
    network = parse_network(["0.0.0.0/0:443", "10.0.0.0/8:443"], ["a.org"])
    policy = with_secret_hosts(parse_policy(network), ["api.org"])
    assert policy is not None
    found = pb.Connection(name=name, port=port, protocol=TCP)
    Reasons(rules_of(policy)).explain(found, ip_address(address), verdict)
    assert text in f"<{found.rule}{found.allow_option} {found.detail} >"


def test_no_hint_suggests_an_address_of_a_private_network_of_sandboxes() -> None:
    assert address_option(ip_address("198.18.1.2")) == ""
    assert address_option(ip_address("10.1.2.3")) == "--allow 10.1.2.3"
