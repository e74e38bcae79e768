"""`prismctl sandbox connections`, and the hint of `exec` after refused connections."""

import json

from prism.sandbox.v1 import sandbox_pb2 as pb

from tests.cli.runners import Run
from tests.rigs.fakes.prism import FakePrism

TCP = pb.CONNECTION_PROTOCOL_TCP
REFUSED = pb.CONNECTION_RESULT_REFUSED


def test_table_has_rules_and_missing_options_and_says_what_was_dropped(
    inline: Run, fake: FakePrism
) -> None:
    fake.put("web")
    log = fake.answers["ListConnections"] = pb.ListConnectionsResponse(dropped={"refused_count": 7})
    log.connections.add(
        name="a.org",
        address="9.9.9.9",
        port=443,
        protocol=TCP,
        count=3,
        failed_count=1,
        result=pb.CONNECTION_RESULT_ALLOWED,
        rule="--allow-dns a.org",
        sent_bytes=1,
        received_bytes=2,
    )
    log.connections.add(
        address="fd00::1",
        port=22,
        protocol=TCP,
        count=1,
        result=REFUSED,
        allow_option="--allow [fd00::1]:22",
        detail="a hostile node: \x1b[2J",
    )
    log.connections.add(name=f"{'x' * 200}.org")
    done = inline("sandbox", "connections", "web")
    _, allowed, refused, long = (" ".join(it.split()) for it in done.stdout.decode().splitlines())
    assert long.startswith(f"...{'x' * 43}.org ")
    assert allowed == "a.org:443 TCP 1 2 3 9.9.9.9 - ALLOWED --allow-dns a.org; 1 failed"
    assert refused.startswith("[fd00::1]:22 TCP - - 1 - - REFUSED needs --allow [fd00::1]:22; a")
    assert b"\x1b" not in done.stdout
    assert b"no room for 7 refused connections" in done.stderr

    done = inline("sandbox", "connections", "web", "--only-refused", "-o", "json")
    assert [each.only_refused for each in fake.requests("ListConnections")] == [False, True]
    found = json.loads(done.stdout)
    assert found["dropped"]["refused_count"] == 7
    assert found["connections"][1]["result"] == "REFUSED"


def test_failed_download_names_the_options_that_it_has_missed(inline: Run, fake: FakePrism) -> None:
    fake.put("web", spec={"network": {"mode": pb.NETWORK_MODE_EGRESS}})
    fake.answers["GetExec"] = pb.ExecInfo(start_time={"seconds": 5})
    log = fake.answers["ListConnections"] = pb.ListConnectionsResponse()
    for name, second in (("old.org", 4), ("a.org", 6), ("b.org", 7), ("a.org", 8)):
        log.connections.add(allow_option=f"--allow-dns {name}", last_time={"seconds": second})
    done = inline("exec", "web", "exit", "1", "pip install requests", status=1)
    assert done.stderr.endswith(b"to allow them: prismctl sandbox allow web a.org b.org\n")


def test_hint_is_safe_to_paste_and_has_only_missing_rules(inline: Run, fake: FakePrism) -> None:
    network = {"mode": pb.NETWORK_MODE_EGRESS, "allow_dns": [{"name": "*.known.org"}]}
    fake.put("web", spec={"network": network})
    log = fake.answers["ListConnections"] = pb.ListConnectionsResponse()
    for name in ("$(id).org", "a;b", "a b", "a\nb", "--api=x", "-o", "*", "*.org", "a.known.org"):
        log.connections.add(allow_option=f"--allow-dns {name}")
    for option in ("--downloads direct", "--allow 0.0.0.0/0", "--allow [fd00::1]:22/udp"):
        log.connections.add(allow_option=option)
    log.connections.add(allow_option="--allow-dns a.known.org:443")
    log.connections.add(allow_option="--allow-dns a.org:443")
    done = inline("sandbox", "connections", "web")
    assert done.stderr.endswith(b": prismctl sandbox allow web '[fd00::1]:22/udp' a.org:443\n")


def test_allow_tells_names_from_addresses(inline: Run, fake: FakePrism) -> None:
    fake.answers["UpdateSandbox"] = pb.Sandbox(name="web")
    rules = ("1.org:443", "10.1.2.3:5432/tcp", "*", "fd00::1", "[fd00::/64]:22", "10.0.0.0/8")
    inline("sandbox", "allow", "web", *rules, status=1)
    (sent,) = fake.requests("UpdateSandbox")
    assert [each.name for each in sent.add_allow_dns] == ["1.org", "*"]
    assert len(sent.add_allow) == 4
    assert not sent.HasField("network")
