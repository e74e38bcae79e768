"""The supervisor's protocol is written once, and a new version only adds to the previous one."""

import asyncio
import contextlib
import itertools
import socket
from pathlib import Path

import pytest

from deploy.generate_supervisor_protocol import SUPERVISOR, Header, parse, render
from prism_agent.guest.supervisor import protocol
from prism_agent.guest.supervisor.client import SupervisorClient, UnsupportedSupervisorError
from prism_agent.guest.supervisor.protocol import Event, Message, Reason, Request, State
from tests.unit.agent.fakes import ring_header
from tests.unit.agent.guest.supervisor.supervised import Supervised

_VERSIONS = Path(__file__).parent / "versions"
_TEXT = (SUPERVISOR / "src" / "protocol.h").read_text()
#: What an older agent or supervisor could not read any more if something were added.
_CLOSED = ("message.", "spec_header.", "record_header.", "frame_header.", "STATE_", "STREAM_")


def describe(header: Header) -> list[str]:
    """Return the lines of a file in `versions`."""
    values = dict(header.constants)
    del values["PRISM_VERSION"], values["PRISM_VERSION_MIN"]
    for members in header.enums.values():
        values |= members
    return [f"{name} = {value!r}" for name, value in values.items()] + [
        f"{name}.{each.name} = {each.c_type} at {each.offset}"
        for name, fields in header.structs.items()
        for each in fields
    ]


def _frozen(version: int) -> set[str]:
    return set((_VERSIONS / f"{version}.txt").read_text().splitlines())


def test_python_side_is_generated_from_the_header() -> None:
    assert (SUPERVISOR / "wire.py").read_text() == render(parse(_TEXT)), "run make proto"


def test_header_equals_the_frozen_list_of_its_version(tmp_path: Path) -> None:
    lines = describe(parse(_TEXT))
    (draft := tmp_path / "next.txt").write_text("\n".join(lines) + "\n")
    advice = f"never edit a list: raise PRISM_VERSION, and copy {draft} to {_VERSIONS}/NUMBER.txt"
    assert (_VERSIONS / f"{protocol.VERSION}.txt").exists(), advice
    assert set(lines) == _frozen(protocol.VERSION), advice


def test_each_version_only_adds_and_marks_its_requests_and_flags() -> None:
    header = parse(_TEXT)
    asked = {*header.enums["request_kind"], *header.enums["exec_flag"]}
    since = {}
    for old, new in itertools.pairwise(range(protocol.VERSION_MIN, protocol.VERSION + 1)):
        assert _frozen(old) <= _frozen(new)
        added = [line.partition(" = ")[0] for line in _frozen(new) - _frozen(old)]
        assert not [name for name in added if name.startswith(_CLOSED)]
        since |= {name: new for name in added if name in asked}
    assert {name: version for name, version in header.since.items() if name in asked} == since


@pytest.mark.parametrize(
    "addition",
    [
        "struct padded {\n uint32_t a;\n uint64_t b;\n};",
        "struct padded {\n uint64_t a;\n uint32_t b;\n};",
        "typedef uint64_t offset;",
        "#if PRISM_VERSION > 2\n#endif",
    ],
)
def test_generator_refuses_what_python_would_read_differently(addition: str) -> None:
    with pytest.raises(ValueError, match=r"protocol\.h"):
        parse(f"{_TEXT}\n{addition}\n")


@pytest.mark.parametrize(
    ("of_agent", "agreed"),
    [
        (protocol.VERSION_MIN - 1, protocol.VERSION_MIN),
        (protocol.VERSION, protocol.VERSION),
        (protocol.VERSION + 1, protocol.VERSION),
    ],
)
def test_supervisor_answers_with_the_lower_version(
    tmp_path: Path, program: Path, of_agent: int, agreed: int
) -> None:
    async def ask() -> Message:
        supervised = Supervised(tmp_path, program)
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
                connection.settimeout(20)
                connection.connect(str(supervised.socket_path))
                connection.send(Message(Request.HELLO, 0, of_agent).encode())
                return protocol.decode_message(connection.recv(protocol.MESSAGE_BYTES))
        finally:
            supervised.end()

    assert asyncio.run(ask()) == Message(Event.HELLO, 0, agreed)


@pytest.mark.parametrize("version", range(protocol.VERSION_MIN - 1, protocol.VERSION + 2))
async def test_agent_accepts_each_version_that_it_has(tmp_path: Path, version: int) -> None:
    client = SupervisorClient(lambda _: None, lambda: None)
    path = tmp_path / "control"

    async def answer(listener: socket.socket) -> None:
        connection, _ = await asyncio.get_running_loop().sock_accept(listener)
        stack.enter_context(connection)
        # A newer supervisor may send events that this agent does not know.
        connection.send(Message(max(Event) + 1).encode())
        connection.send(Message(Event.HELLO, 0, version).encode())

    with contextlib.ExitStack() as stack:
        kind = socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK
        listener = stack.enter_context(socket.socket(socket.AF_UNIX, kind))
        listener.bind(str(path))
        listener.listen(1)
        if protocol.VERSION_MIN <= version <= protocol.VERSION:
            await asyncio.gather(client.connect(path), answer(listener))
            assert client.version == version
            client.close()
        else:
            with pytest.raises(UnsupportedSupervisorError, match=f"protocol version {version}"):
                await asyncio.gather(client.connect(path), answer(listener))


def test_exit_status_with_a_reason_of_a_newer_supervisor_is_read() -> None:
    fields = protocol.RingHeaderFields(*protocol.RING_HEADER.unpack(ring_header(State.DRAINED)))
    newer = fields._replace(reason=max(Reason) + 1, exit_code=3)
    header = protocol.decode_header(protocol.RING_HEADER.pack(*newer))
    assert header is not None
    assert header.state == State.DRAINED
    assert header.exit_code == 3
    assert header.reason == Reason.NONE
