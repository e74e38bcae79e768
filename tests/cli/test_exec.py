"""`prismctl exec`, `attach`, `execs` and `run`."""

import json
import signal
import subprocess

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.terminal.hints import with_shell
from prism_common import errors
from tests.cli.conftest import Run, Spawn
from tests.cli.fake_prism import FakeExec, FakePrism, wait_signal


@pytest.fixture(autouse=True)
def _web(fake: FakePrism) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)


@pytest.mark.parametrize("status", [0, 1, 3, 255])
def test_the_exit_status_is_that_of_the_command(cli: Run, status: int) -> None:
    result = cli("sandbox", "exec", "web", "--", "exit", str(status))
    assert (result.returncode, result.stdout, result.stderr) == (status, b"", b"")


def test_output_is_unchanged_and_keeps_its_stream(cli: Run) -> None:
    result = cli("sandbox", "exec", "web", "--", "both")
    assert (result.returncode, result.stdout, result.stderr) == (0, b"out \xff\x00\n", b"err\n")


def test_options_after_the_dashes_go_to_the_command(cli: Run, fake: FakePrism) -> None:
    result = cli("sandbox", "exec", "web", "--", "echo", "-i", "--", "--help")
    assert result.stdout == b"-i -- --help\n"
    assert not fake.requests("Exec")[0].stdin


def test_stdin_is_sent_only_with_the_option_i(cli: Run) -> None:
    data = bytes(range(256)) * 4096  # 1 MiB: many chunks
    assert cli("sandbox", "exec", "-i", "web", "--", "cat", stdin=data).stdout == data
    assert cli("sandbox", "exec", "web", "--", "exit", "0", stdin=data).stdout == b""


def test_a_command_that_misses_its_input_is_explained(cli: Run) -> None:
    command = ("sandbox", "exec", "web", "--", "exit", "0")
    assert b"add the option -i" in cli(*command, "-", stdin=b"print(1)").stderr
    # A loop over the lines of a file does not want its commands to read the file.
    assert cli(*command, stdin=b"next").stderr == b""
    assert cli(*command, "-").stderr == b""


def test_a_failed_download_without_a_network_is_explained(cli: Run, fake: FakePrism) -> None:
    command = ("sandbox", "exec", "web", "--", "exit")
    assert b"--allow-dns pypi.org:443" in cli(*command, "1", "pip install requests").stderr
    for arguments in (("0", "pip install requests"), ("1", "curl http://localhost/")):
        assert cli(*command, *arguments).stderr == b""
    spec = pb.SandboxSpec(network=pb.Network(mode=pb.NETWORK_MODE_EGRESS))
    fake.put("web", pb.SANDBOX_STATE_READY, spec=spec)
    assert cli(*command, "1", "pip install requests").stderr == b""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signals_go_to_the_command(spawn: Spawn, fake: FakePrism, number: int) -> None:
    process = spawn("sandbox", "exec", "web", "--", "wait")
    assert process.stdout is not None
    assert process.stdout.readline() == b"waiting\n"
    process.send_signal(number)
    assert process.wait(20) == 128 + number
    assert fake.execs["ex-1"].exit == pb.ExecExit(exit_code=128 + number, signal=number)


def test_sigquit_leaves_the_command_running(spawn: Spawn, fake: FakePrism) -> None:
    process = spawn("sandbox", "exec", "web", "--", "wait")
    assert process.stdout is not None
    assert process.stderr is not None
    assert process.stdout.readline() == b"waiting\n"
    process.send_signal(signal.SIGQUIT)
    assert process.wait(20) == 128 + signal.SIGQUIT
    assert b"prismctl sandbox attach web ex-1" in process.stderr.read()
    assert fake.execs["ex-1"].exit is None


def test_after_a_broken_connection_the_output_continues_without_gaps_or_repetition(
    cli: Run, fake: FakePrism
) -> None:
    fake.breaks.extend([(2, None), (0, None), (1, None)])
    result = cli("sandbox", "exec", "web", "--", "count")
    assert (result.returncode, result.stdout) == (7, b"1\n2\n3\n4\n5\n")
    assert [one.after_sequence for one in fake.requests("AttachExec")] == [4, 4, 6]
    assert len(fake.execs) == 1


def test_a_start_is_retried_with_the_same_request_id(cli: Run, fake: FakePrism) -> None:
    fake.fail("Exec", errors.NoLeaderError("no leader", retry_after_s=0.01))
    result = cli("sandbox", "exec", "web", "--", "exit", "4")
    assert result.returncode == 4
    first, second = fake.requests("Exec")
    assert first.request_id == second.request_id


def test_a_connection_that_stays_broken_is_an_error(cli: Run, fake: FakePrism, slack: int) -> None:
    fake.breaks.extend([(1, None)] + [(0, None)] * 50)
    result = cli("--timeout", f"{6 * slack}s", "sandbox", "exec", "web", "--", "count")
    assert (result.returncode, result.stdout) == (125, b"1\n")
    assert result.stderr.count(b"; trying again for up to ") == 1
    assert b"how it ended is not known" in result.stderr
    assert b"prismctl sandbox attach web ex-1" in result.stderr


@pytest.mark.parametrize(
    ("reason", "message", "shown"),
    [
        ("NODE_LOST", "node agent-1 is lost", "sandbox web: node agent-1 is lost"),
        ("SANDBOX_GONE", "the sandbox ended", "sandbox web ended"),
        ("SANDBOX_GONE", "sandbox web was deleted", "sandbox web was deleted"),
    ],
)
def test_a_lost_sandbox_is_an_error_without_retries(
    cli: Run, fake: FakePrism, reason: str, message: str, shown: str
) -> None:
    fake.breaks.append((1, errors.SandboxGoneError(message, reason=reason)))
    result = cli("sandbox", "exec", "web", "--", "count")
    assert (result.returncode, result.stdout) == (125, b"1\n")
    assert result.stderr.decode() == f"prismctl: {shown}\n"
    assert not fake.requests("AttachExec")


def test_piped_input_that_may_be_incomplete_is_an_error(spawn: Spawn, fake: FakePrism) -> None:
    fake.breaks.append((1, None))
    process = spawn("sandbox", "exec", "-i", "web", "--", "cat")
    assert process.stdin is not None
    assert process.stdout is not None
    assert process.stderr is not None
    process.stdin.write(b"some\n")
    process.stdin.flush()
    assert process.stdout.readline() == b"some\n"
    assert process.wait(20) == 125
    assert b"a part may be missing" in process.stderr.read()


def test_unsent_input_is_sent_on_the_next_connection(spawn: Spawn, fake: FakePrism) -> None:
    fake.breaks.append((0, None))
    process = spawn("sandbox", "exec", "-i", "web", "--", "cat")
    fake.wait_for_call("AttachExec")
    out, _ = process.communicate(b"later\n", 20)
    assert (process.returncode, out) == (0, b"later\n")


def test_a_closed_pipe_sends_sigpipe_to_the_command(spawn: Spawn, fake: FakePrism) -> None:
    process = spawn("sandbox", "exec", "web", "--", "flood")
    assert process.stdout is not None
    assert process.stderr is not None
    assert process.stdout.readline() == b"y\n"
    process.stdout.close()
    assert process.wait(20) == 141
    assert process.stderr.read() == b""
    assert fake.requests("SignalExec")[0].signal == signal.SIGPIPE


def test_detach_prints_the_exec_id(cli: Run, fake: FakePrism) -> None:
    assert cli("sandbox", "exec", "-d", "web", "--", "echo", "x").stdout == b"ex-1\n"
    result = cli("-o", "json", "sandbox", "exec", "--detach", "web", "--", "exit", "5")
    assert json.loads(result.stdout) == {"exec_id": "ex-2"}
    assert cli("sandbox", "attach", "web", "ex-2").returncode == 5
    assert cli("sandbox", "attach", "web", "ex-1").stdout == b"x\n"
    assert cli("sandbox", "attach", "web", "ex-1", "--after", "1").stdout == b"\n"


def test_ctrl_c_leaves_an_attached_exec_running(spawn: Spawn, cli: Run, fake: FakePrism) -> None:
    cli("sandbox", "exec", "-d", "web", "--", "wait")
    process = spawn("sandbox", "attach", "web", "ex-1")
    assert process.stdout is not None
    assert process.stdout.readline() == b"waiting\n"
    process.send_signal(signal.SIGINT)
    assert process.wait(20) == 130
    assert fake.execs["ex-1"].exit is None


def test_flags_reach_the_server(cli: Run, fake: FakePrism) -> None:
    cli(
        "sandbox", "exec", "web", "--env", "A=1", "-e", "B=x=y", "--cwd", "/tmp", "--user", "me",
        "--exec-timeout", "1m30s", "--", "exit", "0",
    )  # fmt: skip
    (start,) = fake.requests("Exec")
    assert dict(start.env) == {"A": "1", "B": "x=y"}
    assert (start.cwd, start.user, start.timeout.ToTimedelta().total_seconds()) == (
        "/tmp",
        "me",
        90,
    )


@pytest.mark.parametrize(
    ("args", "value"),
    [
        ([], pb.ON_DISCONNECT_UNSPECIFIED),
        (["--on-disconnect", "keep"], pb.ON_DISCONNECT_UNSPECIFIED),
        (["--on-disconnect", "kill"], pb.ON_DISCONNECT_KILL),
    ],
)
def test_a_command_is_killed_without_a_client_only_on_request(
    cli: Run, fake: FakePrism, args: list[str], value: int
) -> None:
    assert cli("sandbox", "exec", "web", *args, "--", "exit", "3").returncode == 3
    assert fake.requests("Exec")[0].on_disconnect == value


def test_a_detached_command_cannot_depend_on_a_client(cli: Run, fake: FakePrism) -> None:
    result = cli("sandbox", "exec", "-d", "web", "--on-disconnect", "kill", "--", "exit", "0")
    assert result.returncode == 125
    assert b"--on-disconnect" in result.stderr
    assert not fake.execs


def test_sigquit_says_that_the_command_will_be_killed(spawn: Spawn) -> None:
    process = spawn("sandbox", "exec", "web", "--on-disconnect", "kill", "--", "wait")
    assert process.stdout is not None
    assert process.stderr is not None
    assert process.stdout.readline() == b"waiting\n"
    process.send_signal(signal.SIGQUIT)
    assert process.wait(20) == 128 + signal.SIGQUIT
    message = process.stderr.read()
    assert b"will be killed in 30 s, unless you attach again" in message
    assert b"prismctl sandbox attach web ex-1" in message


@pytest.mark.parametrize(
    ("program", "status", "words"),
    [
        ("oom", 137, b"because the sandbox's memory was full"),
        ("nosuch", 127, b"prism: nosuch: No such file or directory\n"),
    ],
)
def test_the_reason_of_an_exit_status_is_printed(
    cli: Run, program: str, status: int, words: bytes
) -> None:
    result = cli("sandbox", "exec", "web", "--", program)
    assert result.returncode == status
    assert words in result.stderr
    assert result.stderr.count(b"\n") == 1


@pytest.mark.parametrize(
    ("argv", "better"),
    [
        (["ls -la | wc"], "sh -c 'ls -la | wc'"),
        (["cd", "/tmp"], "sh -c 'cd /tmp'"),
        (["cd", "a b"], """sh -c 'cd '"'"'a b'"'"''"""),
        (["source", "venv/bin/activate"], "bash -c 'source venv/bin/activate'"),
        (["echo 1\necho 2"], "sh -c '…'"),
        (["nosuch", "a b"], ""),
        ([], ""),
    ],
)
def test_what_only_a_shell_can_run_is_recognized(argv: list[str], better: str) -> None:
    assert with_shell(argv) == better


def test_a_command_that_needs_a_shell_is_explained(inline: Run) -> None:
    for caller in ("exec web", "run"):
        result = inline("sandbox", *caller.split(), "--", "ls -la | wc")
        assert result.returncode == 127
        hint = f"a shell is needed for this: prismctl {caller} sh -c 'ls -la | wc'\n"
        assert result.stderr.decode().endswith(hint)


def test_attaching_without_input_says_how_to_type(spawn: Spawn, cli: Run, fake: FakePrism) -> None:
    start = pb.ExecStart(sandbox="web", argv=["wait"], terminal=pb.WindowSize(rows=9, columns=9))
    fake.execs["ex-1"] = FakeExec("ex-1", start, wait_signal)
    process = spawn("sandbox", "attach", "web", "ex-1")
    assert process.stderr is not None
    line = process.stderr.readline()
    assert line.startswith(b"prismctl: exec ex-1 is running; this shows its output")
    assert line.endswith(b"to type into it: prismctl sandbox attach -it web ex-1\n")
    fake.execs["ex-1"].receive(pb.ExecRequest(signal=signal.SIGTERM))
    assert process.wait(20) == 143
    assert cli("sandbox", "attach", "web", "ex-1").stderr == b"", "it has ended"


def test_the_command_needs_no_dashes_before_it(cli: Run, fake: FakePrism) -> None:
    for arguments in (
        ["exec", "web", "echo", "-i", "-o", "json"],
        ["exec", "-w", "/tmp", "--env=A=1", "web", "echo", "-i", "-o", "json"],
        ["exec", "web", "-dw/tmp", "--env", "A=1", "echo", "-i", "-o", "json"],
        ["run", "-iw", "/tmp", "--cpu", "2", "echo", "-i", "-o", "json"],
    ):
        cli(*arguments)
        assert fake.requests("Exec")[-1].argv == ["echo", "-i", "-o", "json"]
        assert fake.requests("Exec")[-1].cwd in ("", "/tmp")


@pytest.mark.parametrize("args", [["web"], ["web", "--"], ["-w", "/tmp", "web"]])
def test_a_missing_command_is_a_usage_error(inline: Run, args: list[str]) -> None:
    result = inline("exec", *args)
    assert result.returncode == 125
    assert b"Missing argument 'COMMAND'" in result.stderr


def test_kill_ends_one_command(spawn: Spawn, inline: Run, fake: FakePrism) -> None:
    for options, number in (([], signal.SIGKILL), (["-s", "HUP"], 1), (["--signal", "15"], 15)):
        process = spawn("exec", "web", "wait")
        assert process.stdout is not None
        assert process.stdout.readline() == b"waiting\n"
        assert inline("sandbox", "kill", "web", list(fake.execs)[-1], *options).returncode == 0
        assert process.wait(20) == 128 + number
    assert inline("sandbox", "kill", "web", "ex-1", "-s", "NOPE").returncode == 2
    inline("kill", "web")
    assert fake.requests("SignalExec")[-1].exec_id == "main"


def test_execs_lists_the_commands(cli: Run) -> None:
    cli("sandbox", "exec", "web", "--", "exit", "3")
    cli("sandbox", "exec", "web", "--", "oom")
    out = cli("sandbox", "execs", "web").stdout.decode()
    assert "exited 3" in out
    assert "SIGKILL (OUT_OF_MEMORY)" in out
    assert cli("-o", "name", "sandbox", "execs", "web").stdout == b"ex-1\nex-2\n"


# ── run ──────────────────────────────────────────────────────────────────────────────────────────


def test_run_removes_its_sandbox(cli: Run, fake: FakePrism) -> None:
    result = cli("sandbox", "run", "-i", "--cpu", "2", "--", "cat", stdin=b"hello")
    assert (result.returncode, result.stdout, result.stderr) == (0, b"hello", b"")
    spec = fake.requests("CreateSandbox")[0].spec
    assert spec.limits.cpu_millicores == 2000
    assert spec.idle_timeout.seconds == 60, "if prismctl is killed, the sandbox would remain"
    assert set(fake.sandboxes) == {"sb-web"}


def test_run_without_a_command_runs_that_of_the_image(cli: Run, inline: Run) -> None:
    assert cli("run", "--image", "web:1").stdout == b"the image's own\n"
    result = inline("run")
    assert result.returncode == 125
    assert b"choose an image that has one of its own: --image" in result.stderr


def test_run_sends_the_command_before_the_sandbox_is_ready(cli: Run, fake: FakePrism) -> None:
    fake.state_at_create = pb.SANDBOX_STATE_SCHEDULED
    fake.states_after_create = []
    assert cli("sandbox", "run", "--", "exit", "0").returncode == 0
    assert fake.requests("Exec")[0].wait_ready
    assert not fake.requests("WatchSandboxes")


def test_run_reports_the_state_of_a_slow_sandbox(cli: Run, fake: FakePrism, slack: int) -> None:
    fake.state_at_create, fake.is_slow = pb.SANDBOX_STATE_SCHEDULED, True
    fake.states_after_create = [pb.SANDBOX_STATE_STARTING]
    result = cli("--timeout", str(slack), "sandbox", "run", "--", "exit", "0")
    assert result.returncode == 125
    assert f"STARTING after {slack} s (node agent-1) and not READY" in result.stderr.decode()
    assert set(fake.sandboxes) == {"sb-web"}


def test_run_removes_its_sandbox_after_a_failed_command(cli: Run, fake: FakePrism) -> None:
    assert cli("sandbox", "run", "--", "exit", "9").returncode == 9
    assert set(fake.sandboxes) == {"sb-web"}


def test_run_removes_a_sandbox_that_failed_to_start(cli: Run, fake: FakePrism) -> None:
    fake.states_after_create = [pb.SANDBOX_STATE_FAILED]
    result = cli("sandbox", "run", "--", "exit", "0")
    assert result.returncode == 125
    assert b"is FAILED" in result.stderr
    assert set(fake.sandboxes) == {"sb-web"}


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_run_removes_its_sandbox_when_interrupted_before_the_start(
    spawn: Spawn, fake: FakePrism, number: int
) -> None:
    fake.states_after_create = []
    process = spawn("sandbox", "run", "--", "exit", "0")
    fake.wait_for_call("WatchSandboxes")
    process.send_signal(number)
    assert process.wait(20) == 128 + number
    assert set(fake.sandboxes) == {"sb-web"}


def test_run_removes_its_sandbox_when_the_command_is_interrupted(
    spawn: Spawn, fake: FakePrism
) -> None:
    process = spawn("sandbox", "run", "--", "wait")
    assert process.stdout is not None
    assert process.stdout.readline() == b"waiting\n"
    process.send_signal(signal.SIGINT)
    assert process.wait(20) == 130
    assert set(fake.sandboxes) == {"sb-web"}


def test_run_does_not_remove_an_existing_sandbox(cli: Run, fake: FakePrism) -> None:
    result = cli("sandbox", "run", "--name", "web", "--", "exit", "0")
    assert result.returncode == 125
    assert b"already" in result.stderr
    assert set(fake.sandboxes) == {"sb-web"}


def test_run_removes_its_sandbox_when_the_answer_to_the_create_was_lost(
    cli: Run, fake: FakePrism
) -> None:
    fake.lost_answers.append(errors.DeadlineError("too late"))
    result = cli("sandbox", "run", "--", "exit", "0")
    assert (result.returncode, b"gave no answer" in result.stderr) == (125, True)
    assert b"may exist" not in result.stderr
    assert set(fake.sandboxes) == {"sb-web"}
    assert len({one.request_id for one in fake.requests("CreateSandbox")}) == 1


def test_run_reports_a_sandbox_that_may_still_exist(cli: Run, fake: FakePrism) -> None:
    fake.fail("CreateSandbox", *[errors.DeadlineError("too late")] * 2)
    result = cli("sandbox", "run", "--", "exit", "0")
    assert b"a new sandbox may exist (" in result.stderr
    fake.fail("CreateSandbox", errors.DeadlineError("too late"))
    result = cli("sandbox", "run", "--name", "web", "--", "exit", "0")
    assert b"may exist" not in result.stderr  # the name is another's: none was made
    assert set(fake.sandboxes) == {"sb-web"}


def test_a_closed_stdin_is_an_empty_input(environment: dict[str, str], fake: FakePrism) -> None:
    import sys

    script = f"exec {sys.executable} -m prism_cli sandbox exec -i web -- cat <&-"
    result = subprocess.run(
        ["/bin/sh", "-c", script],
        env=environment | {"PRISM_API": fake.address},
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert (result.returncode, result.stderr) == (0, b"")
