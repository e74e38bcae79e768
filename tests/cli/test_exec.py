"""`prismctl exec`, `attach`, `execs` and `run`."""

import errno
import io
import json
import os
import signal
from unittest.mock import Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.main import WaitingInput
from prism_contract import errors
from tests.cli.runners import Run, Spawn
from tests.rigs.fakes.execs import FakeExec, wait_signal
from tests.rigs.fakes.prism import BROKEN, FakePrism


@pytest.fixture(autouse=True)
def _web(fake: FakePrism) -> None:
    fake.put("web")


def test_output_and_exit_status_are_those_of_the_command(cli: Run) -> None:
    result = cli("sandbox", "exec", "web", "--", "both")
    assert result.stdout == b"out \xff\x00\n"
    assert result.stderr == b"err\n"
    cli("exec", "web", "exit", "255", status=255)


def test_stdin_is_sent_only_with_the_option_i(cli: Run) -> None:
    data = bytes(range(256)) * 4096  # 1 MiB: many chunks
    assert cli("exec", "-i", "web", "cat", stdin=data).stdout == data
    assert b"add the option -i" in cli("exec", "web", "exit", "0", "-", stdin=b"print(1)").stderr
    # A loop over the lines of a file does not want its commands to read the file.
    assert cli("exec", "web", "exit", "0", stdin=b"next").stderr == b""


@pytest.mark.parametrize(
    ("argv", "status", "hint"),
    [
        (["oom"], 137, "because the sandbox's memory was full"),
        (["ls -la | wc"], 127, "a shell is needed for this: prismctl exec web sh -c 'ls -la | wc'"),
        (["source", "venv/bin/activate"], 127, "bash -c 'source venv/bin/activate'"),
        (["exit", "1", "pip install requests"], 1, "the sandbox has no network"),
        (["exit", "1", "curl http://localhost/"], 1, ""),
        ([], 125, "Missing argument 'COMMAND'"),
    ],
)
def test_a_failure_is_explained(inline: Run, argv: list[str], status: int, hint: str) -> None:
    result = inline("exec", "web", *argv, status=status)
    assert bool(result.stderr) == bool(hint)
    assert hint in result.stderr.decode()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_signals_go_to_the_command(spawn: Spawn, fake: FakePrism, number: int) -> None:
    process = spawn("sandbox", "exec", "web", "--", "wait")
    assert process.stdout.readline() == b"waiting\n"
    process.send_signal(number)
    assert process.wait(20) == 128 + number
    assert fake.execs["ex-1"].exit == pb.ExecExit(exit_code=128 + number, signal=number)


def test_sigquit_leaves_the_command_running(spawn: Spawn, fake: FakePrism) -> None:
    process = spawn("exec", "web", "--on-disconnect", "kill", "wait")
    assert process.stdout.readline() == b"waiting\n"
    process.send_signal(signal.SIGQUIT)
    assert process.wait(20) == 128 + signal.SIGQUIT
    assert b"unless you attach again: prismctl sandbox attach web ex-1" in process.stderr.read()
    assert fake.execs["ex-1"].exit is None


def test_after_a_broken_connection_the_output_continues_without_gaps_or_repetition(
    cli: Run, fake: FakePrism
) -> None:
    fake.fail("Exec", errors.NoLeaderError("no leader", retry_after_s=0.01))
    fake.breaks.extend([(2, BROKEN), (0, BROKEN), (1, BROKEN)])
    result = cli("sandbox", "exec", "web", "--", "count", status=7)
    assert result.stdout == b"1\n2\n3\n4\n5\n"
    assert [one.after_sequence for one in fake.requests("AttachExec")] == [4, 4, 6]
    assert len({one.request_id for one in fake.requests("Exec")}) == len(fake.execs) == 1


def test_a_connection_that_stays_broken_is_an_error(inline: Run, fake: FakePrism) -> None:
    too_late = errors.StoppingError("the server stops", retry_after_s=99)
    fake.breaks.extend([(0, BROKEN), (0, BROKEN), (0, too_late)])
    result = inline("--request-timeout", "60", "exec", "web", "wait", status=125)
    assert b"is not known; attach again: prismctl sandbox attach web ex-1" in result.stderr


def test_a_lost_sandbox_is_an_error_without_retries(cli: Run, fake: FakePrism) -> None:
    fake.breaks.append((1, errors.SandboxGoneError("node agent-1 is lost", reason="NODE_LOST")))
    result = cli("exec", "web", "count", status=125)
    assert result.stdout == b"1\n"
    assert result.stderr == b"prismctl: sandbox web: node agent-1 is lost\n"
    assert not fake.requests("AttachExec")


def test_a_closed_pipe_sends_sigpipe_to_the_command(spawn: Spawn, fake: FakePrism) -> None:
    process = spawn("sandbox", "exec", "web", "--", "flood")
    assert process.stdout.readline() == b"y\n"
    process.stdout.close()
    assert process.wait(20) == 141
    assert process.stderr.read() == b""
    assert fake.requests("KillExec")[0].signal == signal.SIGPIPE


def test_a_full_disk_sends_sigpipe_to_the_command(
    inline: Run, fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = Mock(side_effect=OSError(errno.ENOSPC, "full"))
    monkeypatch.setattr("prism_cli.sandbox.attached_exec.write_all", write)
    inline("exec", "web", "wait", status=125)
    assert [each.signal for each in fake.requests("KillExec")] == [signal.SIGPIPE]


def test_non_blocking_input_does_not_end_when_it_has_no_data_yet(
    inline: Run, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    read = os.read
    stdin = Mock(side_effect=[b"early ", BlockingIOError(), b"late", b""])
    monkeypatch.setattr(os, "read", lambda file, size: read(file, size) if file else stdin())
    monkeypatch.setattr("select.select", Mock())
    inline("exec", "-i", "web", "cat")
    assert capfd.readouterr().out == "early late"


def test_buffered_input_waits_for_a_non_blocking_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe2(os.O_NONBLOCK)
    with io.FileIO(reader), io.FileIO(writer, "w") as source:
        monkeypatch.setattr("select.select", lambda *_: source.write(b"x"))
        assert io.BufferedReader(WaitingInput(reader)).read(3) == b"xxx"


def test_detach_prints_the_exec_id(cli: Run, fake: FakePrism) -> None:
    assert cli("sandbox", "exec", "-d", "web", "--", "echo", "x").stdout == b"ex-1\n"
    result = cli("-o", "json", "sandbox", "exec", "--detach", "web", "--", "exit", "5")
    assert json.loads(result.stdout) == {"exec_id": "ex-2"}
    cli("sandbox", "attach", "web", "ex-2", status=5)
    assert cli("sandbox", "attach", "web", "ex-1").stdout == b"x\n"
    assert b"ex-2  exited 5" in cli("sandbox", "execs", "web").stdout


def test_options_reach_the_server(inline: Run, fake: FakePrism) -> None:
    options = "--env A=1 -e B=x=y --cwd /tmp --user me --timeout 1m30s --on-disconnect kill"
    inline("exec", "web", *options.split(), "--cpu-time=2s", "--", "exit", "0")
    inline("exec", "web", "exit", "0")
    start, plain = fake.requests("Exec")
    assert dict(start.env) == {"A": "1", "B": "x=y"}
    assert start.cwd == "/tmp"
    assert start.user == "me"
    assert start.timeout.seconds == 90
    assert start.cpu_time.seconds == 2
    assert not plain.HasField("cpu_time")
    assert start.on_disconnect == pb.ON_DISCONNECT_KILL
    assert plain.on_disconnect == 0
    # A detached command cannot depend on a client.
    refused = inline("exec", "-d", "web", "--on-disconnect", "kill", "exit", "0", status=125)
    assert b"--on-disconnect" in refused.stderr


def test_attaching_says_how_to_type_and_ctrl_c_leaves_the_command_running(
    spawn: Spawn, fake: FakePrism
) -> None:
    start = pb.ExecStart(sandbox="web", argv=["wait"], terminal=pb.WindowSize(rows=9, columns=9))
    fake.execs["ex-1"] = FakeExec("ex-1", start, wait_signal)
    process = spawn("sandbox", "attach", "west/web", "ex-1")
    line = process.stderr.readline()
    assert line.startswith(b"prismctl: exec ex-1 is running; this shows its output")
    assert line.endswith(b"to type into it: prismctl sandbox attach -it west/web ex-1\n")
    assert process.stdout.readline() == b"waiting\n"
    process.send_signal(signal.SIGINT)
    assert process.wait(20) == 130
    assert fake.execs["ex-1"].exit is None


def test_the_command_needs_no_dashes_before_it(inline: Run, fake: FakePrism) -> None:
    for arguments in (
        ["exec", "web", "echo", "-i", "-o", "json"],
        ["exec", "-w", "/tmp", "--env=A=1", "web", "echo", "-i", "-o", "json"],
        ["exec", "web", "-dw/tmp", "--env", "A=1", "echo", "-i", "-o", "json"],
        ["exec", "web", "--", "echo", "-i", "-o", "json"],
        ["run", "-w", "/tmp", "--cpu", "2", "echo", "-i", "-o", "json"],
    ):
        inline(*arguments)
        assert fake.requests("Exec")[-1].argv == ["echo", "-i", "-o", "json"]
        assert fake.requests("Exec")[-1].cwd in ("", "/tmp")


def test_kill_ends_one_command(inline: Run, fake: FakePrism) -> None:
    inline("exec", "-d", "web", "wait")
    for options, number in (([], signal.SIGKILL), (["-s", "HUP"], 1), (["--signal", "15"], 15)):
        inline("kill", "web", "ex-1", *options)
        assert fake.requests("KillExec")[-1].signal == number
    inline("kill", "web", status=1)
    assert fake.requests("KillExec")[-1].exec_id == "main"


# ── run ──────────────────────────────────────────────────────────────────────────────────────────


def test_run_removes_its_sandbox(cli: Run, fake: FakePrism) -> None:
    result = cli("sandbox", "run", "-i", "--cpu", "2", "--", "cat", stdin=b"hello")
    assert result.stdout == b"hello"
    assert result.stderr == b""
    spec = fake.requests("CreateSandbox")[0].spec
    assert spec.limits.cpu_millicores == 2000
    assert spec.idle_timeout.seconds == 60, "if prismctl is killed, the sandbox would remain"
    assert set(fake.sandboxes) == {"sb-web"}


def test_run_without_a_command_runs_that_of_the_image(cli: Run, inline: Run) -> None:
    assert cli("run", "--image", "web:1").stdout == b"the image's own\n"
    result = inline("run", status=125)
    assert b"choose an image that has one of its own: --image" in result.stderr


def test_run_sends_the_command_before_the_sandbox_is_ready(inline: Run, fake: FakePrism) -> None:
    fake.at_create["state"] = pb.SANDBOX_STATE_SCHEDULED
    fake.states_after_create = []
    inline("sandbox", "run", "--", "exit", "0")
    assert fake.requests("Exec")[0].wait_ready
    assert not fake.requests("WatchSandboxes")


def test_run_removes_a_sandbox_that_failed_to_start_but_not_that_of_others(
    inline: Run, fake: FakePrism
) -> None:
    inline("run", "--name", "web", "exit", "0", status=125)  # it exists already
    fake.states_after_create = [pb.SANDBOX_STATE_FAILED]
    result = inline("sandbox", "run", "--", "exit", "0", status=125)
    assert b"is FAILED" in result.stderr
    assert set(fake.sandboxes) == {"sb-web"}


def test_run_removes_its_sandbox_when_it_gets_a_signal(spawn: Spawn, fake: FakePrism) -> None:
    running = spawn("run", "wait")
    assert running.stdout.readline() == b"waiting\n"
    running.send_signal(signal.SIGINT)
    assert running.wait(20) == 130
    assert set(fake.sandboxes) == {"sb-web"}

    fake.states_after_create = []
    watches = len(fake.requests("WatchSandboxes"))
    starting = spawn("run", "exit", "0")
    fake.wait_for_call("WatchSandboxes", watches + 1)
    starting.terminate()
    assert starting.wait(20) == 143
    assert set(fake.sandboxes) == {"sb-web"}


def test_run_removes_its_sandbox_when_the_answer_to_the_create_was_lost(
    inline: Run, fake: FakePrism
) -> None:
    fake.lost_answers.append(errors.DeadlineError("too late"))
    result = inline("sandbox", "run", "--", "exit", "0", status=125)
    assert b"too late" in result.stderr
    assert b"may exist" not in result.stderr
    assert set(fake.sandboxes) == {"sb-web"}
    assert len({one.request_id for one in fake.requests("CreateSandbox")}) == 1


def test_run_does_not_offer_to_attach_to_its_removed_sandbox(inline: Run, fake: FakePrism) -> None:
    too_late = errors.StoppingError("the server stops", retry_after_s=99)
    fake.breaks.append((0, too_late))
    result = inline("--request-timeout", "60", "run", "wait", status=125)
    assert result.stderr.endswith(b"is not known\n")


def test_run_warns_only_about_a_sandbox_that_may_remain(inline: Run, fake: FakePrism) -> None:
    fake.fail("DeleteSandbox", errors.NotFoundError("expired"), errors.PrismError("broken"))
    assert inline("run", "exit", "0").stderr == b""
    fake.at_create["region"] = "west"
    assert inline("run", "--name", "job", "exit", "0").stderr.endswith(b"prismctl rm west/job\n")


@pytest.mark.parametrize(("options", "signals"), [((), []), (("-i",), [signal.SIGPIPE])])
def test_a_closed_pipe_of_attach_ends_the_command_only_with_the_option_i(
    inline: Run,
    fake: FakePrism,
    monkeypatch: pytest.MonkeyPatch,
    options: tuple[str, ...],
    signals: list[int],
) -> None:
    inline("exec", "-d", "web", "wait")
    write = Mock(side_effect=OSError(errno.ENOSPC, "full"))
    monkeypatch.setattr("prism_cli.sandbox.attached_exec.write_all", write)
    inline("sandbox", "attach", *options, "web", "ex-1", status=125)
    assert [each.signal for each in fake.requests("KillExec")] == signals


def test_attach_leaves_the_terminal_alone_if_the_command_has_none(
    inline: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    terminal = Mock(size=lambda: (9, 9))
    inline("exec", "-d", "web", "exit", "7")
    monkeypatch.setattr("prism_cli.sandbox.exec.local_terminal", lambda _: terminal)
    inline("sandbox", "attach", "-it", "web", "ex-1", status=7)
    terminal.enter_raw.assert_not_called()


def test_run_refuses_an_empty_snapshot_name(inline: Run, fake: FakePrism) -> None:
    assert b"--snapshot" in inline("run", "--snapshot", "", "exit", "0", status=125).stderr
    assert not fake.requests("CreateSandbox")
