"""`sandbox exec -it` and `attach -it` on a pseudo-terminal."""

import signal
import termios
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from prism.cluster.v1 import cluster_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.sandbox import attached_exec
from prism_cli.terminal.errors import SignalExitError
from prism_cli.terminal.local import DetachKeys, ScreenModes
from tests.cli.runners import Run, StartTerminal
from tests.rigs.fakes.execs import PROGRAMS
from tests.rigs.fakes.prism import FakePrism
from tests.rigs.terminal import WAIT_S


def test_all_keys_and_new_sizes_go_to_the_command(
    start_terminal: StartTerminal, fake: FakePrism
) -> None:
    session = start_terminal("sandbox", "exec", "-it", "web", "--", "shell")
    session.wait_for_output(b"ready")
    session.press_keys(b"\x03\x04\x1a\x1c")  # Ctrl-C, Ctrl-D, Ctrl-Z, Ctrl-\
    session.wait_for_output(b"1c>")
    session.resize(50, 120)
    session.process.send_signal(signal.SIGWINCH)  # it is not the session's foreground group
    execution = fake.execs["ex-1"]
    with execution.changed:
        assert execution.changed.wait_for(lambda: execution.sizes == [(50, 120)], WAIT_S)
    session.press_keys(b"q")
    assert session.wait_for_exit() == 5
    for key in (b"03", b"04", b"1a", b"1c"):
        assert key in session.output
    start = fake.requests("Exec")[0]
    assert start.terminal.rows == 30
    assert start.terminal.columns == 100
    assert dict(start.env) == {"TERM": "vt220", "COLORTERM": "truecolor"}


def test_detach_keys_leave_the_command_running(
    start_terminal: StartTerminal, fake: FakePrism
) -> None:
    before = signal.signal(signal.SIGQUIT, signal.SIG_IGN)  # as children of `&` have it
    try:
        session = start_terminal("sandbox", "exec", "-it", "web", "--", "shell")
    finally:
        signal.signal(signal.SIGQUIT, before)
    session.wait_for_output(b"ready")
    session.press_keys(b"\x10a\x10")
    session.wait_for_output(b"61>")  # the second Ctrl-P waits for the next key
    session.press_keys(b"\x11")
    session.wait_for_output(b"prismctl sandbox attach -it web ex-1")
    assert session.wait_for_exit() == 0
    assert fake.execs["ex-1"].exit is None
    again = start_terminal("sandbox", "attach", "-it", "web")
    again.wait_for_output(b"ready")
    again.press_keys(b"q")
    assert again.wait_for_exit() == 5


def test_a_terminal_gets_no_input_unless_the_user_asks(
    start_terminal: StartTerminal, fake: FakePrism
) -> None:
    assert start_terminal("exec", "-t", "web", "--", "exit", "0").wait_for_exit() == 0
    (start,) = fake.requests("Exec")
    assert start.HasField("terminal")
    assert not start.stdin


def test_attaching_after_the_command_has_ended_says_so(start_terminal: StartTerminal) -> None:
    session = start_terminal("sandbox", "exec", "-it", "web", "--", "exit", "0")
    assert session.wait_for_exit() == 0
    late = start_terminal("sandbox", "attach", "-it", "web")
    late.wait_for_output(b"no command with a terminal is running in web")
    assert late.wait_for_exit() == 125


def test_attaching_without_a_running_terminal_shows_the_command_of_the_image(
    start_terminal: StartTerminal, fake: FakePrism
) -> None:
    assert start_terminal("sandbox", "exec", "-it", "web", "--", "exit", "7").wait_for_exit() == 7
    fake.execs["main"] = fake.execs.pop("ex-1")
    fake.execs["main"].exec_id = "main"
    assert start_terminal("sandbox", "attach", "-it", "web").wait_for_exit() == 7


@pytest.mark.parametrize(
    "reads",
    [
        (b"a\x1b[112;5u", b"\x1b[113;5u"),
        (b"a\x1b[112;133:1u", b"\x1b[112;133:3u", b"\x1b[113;133u"),
        (b"a\x1b[27;5;112~\x1b[27;5;113~",),
    ],
)
def test_detach_keys_work_in_the_keyboard_protocols_of_terminals(reads: tuple[bytes, ...]) -> None:
    keys = DetachKeys()
    assert keys.feed(b"\x1b[112;5u") == (b"", False)
    assert keys.feed(b"\x1b[113u") == (b"\x1b[112;5u\x1b[113u", False)
    results = [keys.feed(each) for each in reads]
    assert b"".join(data for data, _ in results) == b"a"
    assert results[-1][1] is True


def test_only_the_modes_that_a_command_has_left_are_taken_back() -> None:
    modes = ScreenModes()
    for output in (b"\x1b[?25l\x1b[?1000;7h\x1b[?10", b"49h\x1b[>7u", b"\x1b[?25h"):
        modes.feed(output)
    assert modes.undo() == b"\x1b[?1000l\x1b[<99u\x1b[?1049l\x1b[<99u"
    assert modes.undo() == b""


def test_a_signal_to_a_shell_restores_the_terminal(
    start_terminal: StartTerminal, fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(PROGRAMS, "/bin/sh", PROGRAMS["sh"])
    session = start_terminal("shell", "web", "--user", "root")
    session.wait_for_output(b"ready")
    start = fake.requests("Exec")[0]
    assert start.argv[:2] == ["/bin/sh", "-c"]
    assert start.user == "root"
    assert start.listed_argv == ["shell"]
    assert termios.tcgetattr(session.terminal) != session.before
    session.process.terminate()
    assert session.wait_for_exit() == 128 + signal.SIGTERM
    assert fake.execs["ex-1"].exit is None


def test_the_option_t_needs_a_terminal(cli: Run, fake: FakePrism) -> None:
    for words in (("exec", "-it", "web", "--", "cat"), ("attach", "-it", "web", "ex-1")):
        result = cli("sandbox", *words, status=125)
        assert b"standard input is not a terminal" in result.stderr
    assert fake.calls == []


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("ls --watch", b"READY"),
        ("sandbox info web", b"\x1b[32mREADY"),
        ("node top --watch", b"MEMORY"),
        ("create --count 200 --no-wait", b"200/200"),
    ],
)
def test_views_that_only_a_terminal_gets(
    start_terminal: StartTerminal, line: str, shown: bytes
) -> None:
    start_terminal(*line.split()).wait_for_output(shown)


@pytest.mark.parametrize(
    ("term", "line", "shown"),
    [
        ("dumb", "ls --watch", b"READY"),
        ("unknown", "ls --watch", b"READY"),
        ("dumb", "node top --watch", b"MEMORY"),
        ("dumb", "info --watch", b"cl-1"),
    ],
)
def test_a_terminal_that_cannot_redraw_gets_lines(
    start_terminal: StartTerminal, fake: FakePrism, term: str, line: str, shown: bytes
) -> None:
    node = node_pb2.Node(name="agent-1", state=node_pb2.NODE_STATE_READY)
    fake.answers["ListNodes"] = node_pb2.ListNodesResponse(nodes=[node])
    fake.answers["GetCluster"] = cluster_pb2.Cluster(id="cl-1")
    session = start_terminal(*line.split(), term=term)
    session.wait_for_output(shown)
    assert b"\x1b" not in session.output


@pytest.fixture
def stream(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The stream of an `AttachedExec`, whose standard output is a terminal."""
    made = Mock(open=AsyncMock(), end_input=AsyncMock(), send_input=AsyncMock(), exec_id="")
    monkeypatch.setattr(attached_exec, "ExecStream", Mock(return_value=made))
    monkeypatch.setattr("os.isatty", lambda _: True)
    monkeypatch.setattr(attached_exec, "threading", MagicMock())
    return made


def test_the_modes_of_a_command_that_was_killed_are_taken_back(
    stream: Mock, capfd: pytest.CaptureFixture[str]
) -> None:
    killed = pb.ExecExit(exit_code=137, signal=9, reason="TIMEOUT")
    stream.receive = AsyncMock(side_effect=[pb.ExecOutput(data=b"\x1b[?1049h"), killed])
    attached_exec.AttachedExec(Mock(), None, stdin=True, terminal=Mock()).run()
    assert capfd.readouterr().out.endswith("\x1b[?1049l")


def test_a_hangup_ends_with_its_signal_although_the_terminal_is_gone(
    stream: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attached_exec, "write_all", Mock(side_effect=OSError))
    terminal = Mock(enter_raw=lambda: signal.raise_signal(signal.SIGTERM))
    stream.receive = AsyncMock()
    with pytest.raises(SignalExitError):
        attached_exec.AttachedExec(Mock(), None, stdin=True, terminal=terminal).run()
