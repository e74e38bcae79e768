"""`prismctl sandbox forward`."""

import contextlib
import json
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.ports import WAKE, make_url, public_labels, public_ports
from prism_contract import errors
from tests.cli.runners import Run, Spawn
from tests.rigs.fakes.prism import FakePrism


class PortPrism(FakePrism):
    """Port 82 is closed. All other ports return the data that they get, when it is complete."""

    def ForwardPort(self, start: Any, requests: Any) -> Iterator[pb.ForwardPortResponse]:
        if self.GetSandbox(start).state != pb.SANDBOX_STATE_READY:
            raise errors.WrongStateError("stopped", metadata={"state": "STOPPED", "sandbox": "a"})
        if start.port == 82:
            raise errors.WrongStateError("nothing listens", reason="PORT_CLOSED")
        yield pb.ForwardPortResponse(connected={})
        data = b"".join(request.data for request in requests)
        yield pb.ForwardPortResponse(data=b"%d:" % start.port + data)
        yield pb.ForwardPortResponse(eof={})


@pytest.fixture
def fake() -> Iterator[PortPrism]:
    server = PortPrism()
    server.put("web")
    yield server
    server.stop()


def forward(spawn: Spawn, *ports: str) -> tuple[Any, ...]:
    """Return the process, and the local address of each port."""
    process = spawn("sandbox", "forward", "web", *ports, "-o", "json")
    found = json.loads(b"".join(iter(process.stdout.readline, b"]\n")) + b"]")
    return process, *(("127.0.0.1", int(each["address"].split(":")[1])) for each in found)


def _send(address: tuple[str, int], data: bytes) -> bytes:
    with socket.create_connection(address, timeout=20) as connection:
        connection.sendall(data)
        with contextlib.suppress(OSError):  # the connection was reset, and reading raises that
            connection.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: connection.recv(65536), b""))


def test_many_connections_are_forwarded_until_a_signal(spawn: Spawn) -> None:
    process, first, second = forward(spawn, "0:8000", "0:9000")
    assert _send(("::1", first[1]), b"x") == b"8000:x"
    large = bytes(range(256)) * 4096
    assert _send(first, large) == b"8000:" + large
    with ThreadPoolExecutor(8) as pool:
        answers = list(pool.map(lambda number: _send(second, b"%d" % number), range(24)))
    assert answers == [b"9000:%d" % number for number in range(24)]
    with socket.create_connection(first, timeout=20) as held:
        held.sendall(b"x")
        process.send_signal(signal.SIGINT)
        assert process.wait(20) == 130
        with pytest.raises(ConnectionResetError):
            held.recv(1)
    assert process.stderr.read() == b""


def test_forwarding_survives_a_closed_port_and_ends_when_the_sandbox_is_gone(
    spawn: Spawn, fake: PortPrism
) -> None:
    process, closed, open_ = forward(spawn, "0:82", "0:8000")
    with pytest.raises(ConnectionResetError):
        _send(closed, b"x")
    assert process.stderr.readline() == b"prismctl: web:82: nothing listens\n"
    assert _send(open_, b"y") == b"8000:y"
    fake.sandboxes.clear()
    with pytest.raises(ConnectionResetError):
        _send(open_, b"x")
    assert process.wait(20) == 1
    assert b"sandbox web is gone" in process.stderr.read()


def test_a_connection_wakes_the_sandbox(spawn: Spawn, fake: PortPrism) -> None:
    fake.put("web", pb.SANDBOX_STATE_STOPPED, spec=pb.SandboxSpec(labels=WAKE))
    _, address = forward(spawn, "0:80")
    assert not fake.requests("StartSandbox")
    with socket.create_connection(address, timeout=60) as connection:
        connection.shutdown(socket.SHUT_WR)
        assert connection.recv(100) == b"80:"


def test_a_port_that_does_not_work_comes_with_the_next_step(inline: Run, fake: PortPrism) -> None:
    fake.put("idle", pb.SANDBOX_STATE_STOPPED)
    fake.put("waking", pb.SANDBOX_STATE_STOPPED, spec=pb.SandboxSpec(labels=WAKE))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for line, status, message in (
            (
                f"forward web {taken.getsockname()[1]}:80",
                1,
                "any free port: prismctl sandbox forward",
            ),
            ("forward idle 80", 1, "idle is STOPPED"),
            ("url web 80", 0, ""),
            ("url web 82", 0, "nothing listens on port 82 of web; start a server"),
            ("url idle 80", 0, "start it: prismctl start"),
            ("url waking 80", 0, ""),
        ):
            result = inline("sandbox", *line.split(), "--request-timeout", "30", status=status)
            assert bool(result.stderr) == bool(message), line
            assert message in result.stderr.decode()


def test_a_port_is_public_only_if_its_label_says_true() -> None:
    labels = public_labels([80]) | dict.fromkeys(public_labels([81]), "false")
    assert public_ports(labels) == {80}


def test_gateway_url_with_an_open_bracket_is_an_invalid_argument() -> None:
    with pytest.raises(errors.InvalidArgumentError, match="not the URL of a gateway"):
        make_url("http://[::1", pb.Sandbox(), 80)


def test_url_refuses_a_time_limit_for_a_public_port(inline: Run, fake: FakePrism) -> None:
    done = inline("sandbox", "url", "web", "80", "--public", "--ttl", "10m", status=2)
    assert b"--private" in done.stderr
    assert not fake.requests("UpdateSandbox")


def test_url_warns_only_if_no_request_wakes_the_sandbox(inline: Run, fake: FakePrism) -> None:
    fake.put("saved", pb.SANDBOX_STATE_SAVED, has_saved_memory=True)
    fake.put("failed", pb.SANDBOX_STATE_FAILED, spec={"labels": WAKE})
    assert not inline("sandbox", "url", "saved", "80").stderr
    assert b"does not work yet" in inline("sandbox", "url", "failed", "80").stderr


def test_hints_keep_the_region_of_the_sandbox(inline: Run, fake: FakePrism) -> None:
    fake.put("web", pb.SANDBOX_STATE_STOPPED)
    done = inline("sandbox", "forward", "west/web", "80", status=1)
    assert done.stderr.endswith(b"prismctl start west/web\n")
