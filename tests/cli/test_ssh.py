"""`prismctl ssh`: the configuration of ssh, and names of hosts."""

import asyncio
import fcntl
import os
import signal
import stat
import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock, Mock, call

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.pipes import PIPE_BYTES
from prism_cli.ssh import server, streams
from prism_cli.ssh.hosts import parse_host
from prism_cli.ssh.ports import is_sandbox
from prism_cli.ssh.session import CommandSession
from prism_cli.terminal.errors import CliError
from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import CHUNK_BYTES_MAX
from tests import needs
from tests.cli.runners import Run
from tests.rigs.programs import run_program


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


def settings_for(home: Path, host: str, config: Path | None = None) -> dict[str, str]:
    """Return the settings that ssh uses for a host."""
    result = run_program("ssh", "-G", "-F", config or home / ".ssh/config", host, timeout_s=20)
    return dict(line.split(" ", 1) for line in result.stdout.splitlines() if " " in line)


def settings_for_unchecked(home: Path, host: str) -> dict[str, str]:
    """Like `settings_for`, for a name that newer versions of ssh refuse as an argument."""
    # `Match final` makes ssh read the configuration again, for the name that HostName gives.
    outer = home / "outer"
    outer.write_text(f'HostName "{host}"\nMatch final\nInclude "{home}/.ssh/config"\n')
    return settings_for(home, "alias", outer)


def test_the_proxy_starts_no_program_and_loads_only_the_needed_modules(
    environment: dict[str, str],
) -> None:
    script = """import sys
from prism_cli.app import app
sys.addaudithook(lambda event, details: event == "subprocess.Popen" and print(details[0]))
app(["ssh", "proxy", "missing.prism"], standalone_mode=False)
unwanted = {"cryptography.x509", "prism_client.aio.options", "prism_client.aio.sandbox"}
print(*{"asyncssh", *unwanted}.intersection(sys.modules))
"""
    command = [sys.executable, "-c", script]
    assert subprocess.check_output(command, env=environment, text=True) == "asyncssh\n"


def test_a_host_names_a_sandbox_and_its_project() -> None:
    assert parse_host("web.prism") == ("web", None, None)
    assert parse_host("web.team-a.prism") == ("web", "team-a", None)
    assert parse_host("web.team-a.west.prism") == ("web", "team-a", "west")
    for host in (".prism", "a.b.c.d.prism", "web..prism"):
        with pytest.raises(InvalidArgumentError, match=r"is not NAME\.prism"):
            parse_host(host)


@pytest.mark.parametrize(
    ("host", "is_own"),
    [("localhost", True), ("127.0.0.1", True), ("::1", True), ("0.0.0.0", True),
     ("web.prism", True), ("db.prism", False), ("example.org", False), ("10.0.0.1", False),
     ("", False)],
)  # fmt: skip
def test_only_the_sandbox_itself_can_be_reached(host: str, is_own: bool) -> None:
    assert is_sandbox(host, pb.Sandbox(name="web")) is is_own


@needs.programs("ssh")
def test_setup_lets_ssh_use_prismctl(inline: Run, home: Path) -> None:
    result = inline("--api", "node1:8008", "ssh", "setup")
    assert f": ssh -F {home}/.ssh/config NAME.prism" in result.stdout.decode()  # another HOME
    found = settings_for(home, "web.prism")
    assert found["proxycommand"].endswith("--api=node1:8008 ssh proxy '%h'")
    assert found["user"] == "default"
    assert found["stricthostkeychecking"] == "true"
    assert "proxycommand" not in settings_for(home, "web.example.org")
    # A host name cannot end the quotes of the command.
    assert "proxycommand" in settings_for_unchecked(home, "x$(true).prism")
    assert "proxycommand" not in settings_for_unchecked(home, "x'$(true)'.prism")
    assert b"run: ssh web.prism" in inline("ssh", "web", status=2).stderr


def test_setup_keeps_the_users_configuration_and_can_be_undone(inline: Run, home: Path) -> None:
    target = home / "dotfiles"
    target.write_bytes(b"Host a\r\n    User \xff\n")
    target.chmod(0o640)
    (home / ".ssh").mkdir()
    config = home / ".ssh/config"
    config.symlink_to(target)
    for word in (b"now includes", b"already includes"):
        assert word in inline("ssh", "setup").stdout
    lines = target.read_bytes().splitlines()
    assert [line.split()[0] for line in lines if line] == [b"#", b"Include", b"Host", b"User"]
    assert config.is_symlink()
    assert stat.S_IMODE(target.stat().st_mode) == 0o640
    assert b"removed the line" in inline("ssh", "setup", "--remove").stdout
    assert target.read_bytes() == b"Host a\r\n    User \xff\n"
    assert b"has no such line" in inline("ssh", "setup", "--remove").stdout


@needs.programs("ssh")
def test_ssh_finds_a_relative_socket_from_any_directory(
    inline: Run, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(home)
    inline("--api", "unix:api.sock", "ssh", "setup")
    assert f"--api=unix:{home}/api.sock " in settings_for(home, "web.prism")["proxycommand"]


@needs.programs("ssh")
@pytest.mark.parametrize("name", ["100%h", "[a] *", "a\\b"])
def test_ssh_finds_the_configuration_in_a_directory_with_special_characters(
    name: str, inline: Run, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(home / name))
    inline("ssh", "setup")
    assert "proxycommand" in settings_for(home, "web.prism")
    assert b"removed the line" in inline("ssh", "setup", "--remove").stdout


def test_setup_keeps_its_private_host_key_and_can_be_undone_without_a_trace(
    inline: Run, home: Path
) -> None:
    inline("ssh", "setup")
    key = next(home.rglob("host_key"))
    before = key.read_bytes()
    inline("ssh", "setup")
    assert key.read_bytes() == before
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    inline("ssh", "setup", "--remove")
    assert not (home / ".ssh").exists()


async def test_a_break_does_not_interrupt_the_input() -> None:
    session = CommandSession(Mock(), pb.Sandbox(), "", Mock(), Mock())
    session.break_received(500)
    session.eof_received()
    assert session.at_eof(None)


async def test_a_connection_under_nohup_ignores_sighup(monkeypatch: pytest.MonkeyPatch) -> None:
    handlers: dict[int, object] = {}
    with monkeypatch.context() as patch:
        patch.setattr(server, "Connection", lambda _: AsyncMock())
        patch.setattr(server, "find_sandbox", AsyncMock(return_value=(None, pb.Sandbox())))
        patch.setattr(server, "load_host_key", Mock(side_effect=OSError))
        patch.setattr(signal, "getsignal", {signal.SIGHUP: signal.SIG_IGN}.get)
        patch.setattr(asyncio.get_running_loop(), "add_signal_handler", handlers.setdefault)
        await server.serve(Mock(), "web")
    assert set(handlers) == {signal.SIGINT, signal.SIGTERM}


def test_setup_writes_a_long_timeout_without_an_exponent(inline: Run, home: Path) -> None:
    inline("--request-timeout", "30d", "ssh", "setup")
    assert "--request-timeout=2592000 " in next(home.rglob("ssh/config")).read_text()


async def test_an_error_of_the_proxy_is_not_wrapped(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(server, "Connection", lambda _: AsyncMock())
        patch.setattr(server, "find_sandbox", AsyncMock(return_value=(None, pb.Sandbox())))
        patch.setattr(server, "load_host_key", Mock(side_effect=InvalidArgumentError("damaged")))
        patch.setattr(asyncio.get_running_loop(), "add_signal_handler", Mock())
        with pytest.raises(InvalidArgumentError):
            await server.serve(Mock(), "web")


async def test_the_proxy_refuses_an_input_that_is_no_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe()
    with open(os.devnull) as empty, open(reader), open(writer, "w") as output:  # noqa: ASYNC230
        monkeypatch.setattr(streams, "sys", Mock(stdin=empty, stdout=output))
        with pytest.raises(CliError, match="ssh runs this command"):
            await streams.StandardStreams().create_connection(Mock(), "", 0)


async def test_the_packets_of_one_turn_leave_together_and_before_the_end() -> None:
    writer = Mock(is_closing=lambda: writer.close.called)
    transport = streams._PipeTransport(Mock(), writer)  # noqa: SLF001 - it needs no real pipes
    transport.write(b"a")
    transport.write(b"b")
    await asyncio.sleep(0)
    transport.write(b"last")
    transport.abort()
    transport.write(b"too late")
    await asyncio.sleep(0)
    assert writer.mock_calls == [call.write(b"ab"), call.write(b"last"), call.close()]


@pytest.mark.parametrize(("size", "capacity"), [(100, PIPE_BYTES), (200_000, CHUNK_BYTES_MAX)])
async def test_only_bulk_data_enlarges_the_pipes(
    monkeypatch: pytest.MonkeyPatch, size: int, capacity: int
) -> None:
    from_ssh, ssh_output = os.pipe()
    ssh_input, to_ssh = os.pipe()
    with (
        open(from_ssh) as stdin,  # noqa: ASYNC230
        open(to_ssh, "w") as stdout,  # noqa: ASYNC230
        open(ssh_output, "wb", buffering=0) as sent,  # noqa: ASYNC230
        open(ssh_input, "rb") as received,  # noqa: ASYNC230
    ):
        monkeypatch.setattr(streams, "sys", Mock(stdin=stdin, stdout=stdout, stderr=sys.__stderr__))
        has_arrived = asyncio.Event()
        connection = Mock(data_received=lambda _: has_arrived.set())
        transport, _ = await streams.StandardStreams().create_connection(lambda: connection, "", 0)
        data = os.urandom(size)
        sent.write(data[:PIPE_BYTES])
        transport.write(data)
        await has_arrived.wait()
        assert await asyncio.to_thread(received.read, size) == data
        assert [fcntl.fcntl(it, fcntl.F_GETPIPE_SZ) for it in (sent, received)] == [capacity] * 2
        transport.close()
        await asyncio.sleep(0)


async def test_a_reverse_forward_wakes_the_sandbox_first(monkeypatch: pytest.MonkeyPatch) -> None:
    wake = AsyncMock()

    def listen(*_: object) -> AsyncMock:
        wake.assert_awaited_once()
        return AsyncMock()

    monkeypatch.setattr(server, "ensure_running", wake)
    monkeypatch.setattr(server, "ReverseForwarder", listen)
    ssh = server.SandboxServer(AsyncMock(), pb.Sandbox(), Mock())
    ssh.connection_made(Mock())
    assert await ssh.server_requested("localhost", 80)


async def test_sftp_is_the_only_subsystem() -> None:
    session = CommandSession(Mock(), pb.Sandbox(), "", Mock(), Mock())
    assert session.subsystem_requested("sftp")
    assert not session.subsystem_requested("netconf")
