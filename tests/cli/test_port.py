"""`prismctl sandbox port`."""

import contextlib
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.ports import WAKE
from prism_common import errors
from tests.cli.conftest import Piped, Run, Spawn
from tests.cli.fake_prism import FakePrism, abort

FAILING = 81
CLOSED = 82


class PortPrism(FakePrism):
    """Connections to port 81 fail, and port 82 is closed.

    All other ports return the data that they get, when it is complete.
    """

    def ForwardPort(self, requests: Any, context: Any) -> Iterator[pb.ForwardPortResponse]:
        start = next(requests).start
        self.calls.append(("ForwardPort", start))
        if start.sandbox not in self.sandboxes:
            abort(context, errors.NotFoundError("sandbox: there is none", field="sandbox"))
        if self.sandboxes[start.sandbox].state != pb.SANDBOX_STATE_READY:
            abort(
                context,
                errors.WrongStateError(
                    "it is STOPPED", metadata={"state": "STOPPED", "sandbox": "idle"}
                ),
            )
        if start.port == CLOSED:
            abort(context, errors.WrongStateError("nothing listens", reason="PORT_CLOSED"))
        if start.port == FAILING:
            abort(context, errors.WrongStateError("nothing listens on port 81", reason="X"))
        response = pb.ForwardPortResponse()
        response.connected.SetInParent()
        yield response
        data = b""
        for request in requests:
            if request.HasField("eof"):
                break
            data += request.data
        yield pb.ForwardPortResponse(data=b"%d:" % start.port + data)
        response = pb.ForwardPortResponse()
        response.eof.SetInParent()
        yield response
        self.calls.append(("PortEnded", start.port))


@pytest.fixture
def fake() -> Iterator[PortPrism]:
    server = PortPrism()
    server.put("web", pb.SANDBOX_STATE_READY)
    yield server
    server.stop()


def _read_address(process: Piped) -> tuple[str, int]:
    host, _, port = process.stdout.readline().split()[0].decode().rpartition(":")
    return host, int(port)


def _send(address: tuple[str, int], data: bytes) -> bytes:
    with socket.create_connection(address, timeout=20) as connection:
        connection.sendall(data)
        with contextlib.suppress(OSError):  # the connection was reset, and reading raises that
            connection.shutdown(socket.SHUT_WR)
        return b"".join(iter(lambda: connection.recv(65536), b""))


def test_many_connections_are_forwarded_until_a_signal(spawn: Spawn) -> None:
    process = spawn("sandbox", "port", "web", "0:8000", "0:9000")
    first, second = _read_address(process), _read_address(process)
    assert first[0] == "127.0.0.1"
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
    process = spawn("sandbox", "port", "web", f"0:{FAILING}", "0:8000")
    closed, open_ = _read_address(process), _read_address(process)
    with pytest.raises(ConnectionResetError):
        _send(closed, b"x")
    assert process.stderr.readline() == b"prismctl: web:81: nothing listens on port 81\n"
    assert _send(open_, b"y") == b"8000:y"
    fake.sandboxes.clear()
    with pytest.raises(ConnectionResetError):
        _send(open_, b"x")
    assert process.wait(20) == 1
    assert b"sandbox web is gone" in process.stderr.read()


def test_an_impossible_forwarding_is_a_one_line_error(inline: Run, fake: PortPrism) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        result = inline("sandbox", "port", "web", f"{port}:80")
    assert result.returncode == 1
    assert b"in use; use any free port: prismctl sandbox port web 0:80" in result.stderr
    for wrong in ("0", "8000:", "65536", "8000:0", "x"):
        result = inline("sandbox", "port", "web", wrong)
        assert (result.returncode, b"[LOCAL:]REMOTE" in result.stderr) == (2, True), wrong
    fake.put("idle", pb.SANDBOX_STATE_STOPPED)
    result = inline("sandbox", "port", "idle", "8000")
    assert result.returncode == 1
    assert b"idle is STOPPED" in result.stderr
    result = inline("sandbox", "port", "web", "0:80", "--address", "192.0.2.1")
    assert result.returncode == 1
    assert b"192.0.2.1:0" in result.stderr


@pytest.mark.parametrize(
    ("sandbox", "port", "message"),
    [
        ("web", "80", ""),
        ("web", "82", "nothing listens on port 82 of web; start a server"),
        ("idle", "80", "it is STOPPED; start it: prismctl start"),
        ("waking", "80", ""),
    ],
)
def test_url_that_does_not_work_yet_comes_with_the_next_step(
    inline: Run,
    fake: PortPrism,
    monkeypatch: pytest.MonkeyPatch,
    sandbox: str,
    port: str,
    message: str,
) -> None:
    monkeypatch.setattr("prism_cli.sandbox.port._CHECK_TIMEOUT_S", 30.0)
    fake.put("idle", pb.SANDBOX_STATE_STOPPED)
    fake.put("waking", pb.SANDBOX_STATE_STOPPED, spec=pb.SandboxSpec(labels=WAKE))
    result = inline("sandbox", "url", sandbox, port, "--public")
    assert result.returncode == 0
    assert result.stdout.startswith(f"http://{port}-sb-{sandbox}.".encode())
    assert message in result.stderr.decode()
    assert bool(message) == bool(result.stderr)
    # The check does not reset its connection: the server sees the end of the client's data.
    assert (("PortEnded", 80) in fake.calls) == ((sandbox, port) == ("web", "80"))
