"""Errors of `prismctl`: one line with a hint, and the right exit status."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import click
import pytest
import yaml
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.settings import Format
from prism_cli.terminal.hints import with_flag
from prism_cli.terminal.output import spinner, write_record
from prism_cli.terminal.quantities import parse_since
from prism_client.options.table import OPTIONS, Option
from prism_contract import errors
from tests.cli.runners import Run, Spawn, WebServer
from tests.rigs.fakes.prism import BROKEN, FakePrism
from tests.rigs.programs import run_program

STOPPED = {"sandbox": "web", "state": "STOPPED"}


def line_of(result: subprocess.CompletedProcess[bytes]) -> str:
    """Return the error, which must be a single line."""
    text = result.stderr.decode()
    assert text.endswith("\n")
    assert text.count("\n") == 1, text
    assert text.startswith("prismctl: ")
    return text.removeprefix("prismctl: ").rstrip("\n")


@pytest.mark.parametrize(
    ("failure", "end"),
    [
        (
            errors.AlreadyExistsError("x", metadata={"resource": "sandbox", "name": "web"}),
            "the old one: prismctl rm web",
        ),
        (errors.NotFoundError("x", metadata={"resource": "volume"}), "exists: prismctl volume ls"),
        (
            errors.NotFoundError("x", metadata={"resource": "exec"}),
            "exists: prismctl sandbox execs web",
        ),
        (errors.QueueFullError("full", retry_after_s=1.5), "full; try again in 1.5 s"),
        (errors.QuotaExceededError("2 of 2 in use"), "or ask an operator for more"),
        (
            errors.DeadlineError("late"),
            "--request-timeout; the server may still execute the request",
        ),
        (errors.NoLeaderError("no leader", retry_after_s=99), "of the cluster: prismctl info"),
        (errors.WrongStateError("it sleeps", metadata=STOPPED), "start it: prismctl start web"),
        (errors.WrongStateError("no image", metadata={**STOPPED, "during": "start"}), "no image"),
        (errors.SandboxGoneError("gone"), "gone"),  # not retried, although it is UNAVAILABLE
        (errors.PrismError("two\nlines \x1b[31mred"), "two; lines \\x1b[31mred"),
    ],
)
def test_an_error_is_one_line_with_a_hint(
    inline: Run, fake: FakePrism, failure: errors.PrismError, end: str
) -> None:
    fake.fail("GetSandbox", failure, failure)
    assert line_of(inline("sandbox", "info", "web", status=1)).endswith(end)
    details = inline("--verbose", "sandbox", "info", "web", status=1).stderr.decode()
    assert f"reason: {failure.reason}" in details
    assert fake.address in details


def test_a_create_without_a_known_result_can_be_repeated_by_request_id(
    inline: Run, fake: FakePrism
) -> None:
    """The last attempt certainly did nothing, but the attempt before may have created it."""
    fake.fail(
        "CreateSandbox",
        errors.OutcomeUnknownError("leadership was lost", retry_after_s=0.01),
        errors.NoLeaderError("no leader", retry_after_s=60),
    )
    text = inline("sandbox", "create", status=1).stderr.decode()
    assert "the sandbox may have been created" in text
    assert f"--request-id {fake.requests('CreateSandbox')[0].request_id}" in text
    fake.fail("CreateSandbox", errors.NoLeaderError("no leader", retry_after_s=60))
    assert line_of(inline("sandbox", "create", status=1)).startswith("no leader")


def test_unavailable_is_retried_with_the_same_request_id(inline: Run, fake: FakePrism) -> None:
    fake.fail(
        "CreateSandbox",
        errors.OutcomeUnknownError("the leader changed", retry_after_s=0.01),
        errors.NoLeaderError("no leader", retry_after_s=0.01),
        BROKEN,
    )
    result = inline("sandbox", "create", "web")
    assert result.stdout == b"web\n"
    assert result.stderr == b""
    assert len({one.request_id for one in fake.requests("CreateSandbox")}) == 1
    assert len(fake.requests("CreateSandbox")) == 4


@pytest.mark.parametrize(
    ("command", "status"),
    [("exec web true", 125), ("run true", 125), ("logs web", 1), ("rm a b", 1), ("ls --watch", 1)],
)
def test_an_unreachable_server_is_one_line_for_every_command(
    inline: Run, command: str, status: int
) -> None:
    line = line_of(
        inline("--api", "127.0.0.1:1", "--request-timeout", "50ms", *command.split(), status=status)
    )
    assert "no answer from 127.0.0.1:1" in line
    assert "--api HOST:PORT" in line


def test_settings_come_from_the_option_then_the_environment_then_the_file(
    inline: Run, fake: FakePrism, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PRISM_API")
    file = Path(environment["XDG_CONFIG_HOME"]) / "prism" / "context.toml"
    file.parent.mkdir(parents=True)
    file.write_text(f'api = ["127.0.0.1:1", "{fake.address}"]')  # the second one answers
    inline("ls")
    unreachable = {"PRISM_API": "127.0.0.1:1"}
    assert "as set in PRISM_API" in line_of(
        inline("ls", "--request-timeout", "50ms", env=unreachable, status=1)
    )
    inline("ls", "--api", fake.address, env=unreachable)
    for wrong in ("nonsense:port", "", "a:1:2"):
        assert line_of(inline("ls", "--api", wrong, status=2)).startswith("--api: ")
    assert line_of(inline("ls", env={"PRISM_API": ","}, status=2)).startswith(
        "PRISM_API: no address"
    )

    # The authorities also apply to an address from the option.
    file.write_text(f'api = "{fake.address}"\ntls-ca = "/none"')
    assert "tls-ca: /none" in line_of(inline("ls", "--api", fake.address, status=1))
    inline("ls", env={"PRISM_TLS_CA": ""})

    # An invalid file matters even if an address is given, because it may name a project.
    for text, problem in (("api = 5", str(file)), ("api = ", "not valid TOML")):
        file.write_text(text)
        assert problem in line_of(inline("ls", status=1))
        assert problem in line_of(inline("ls", "--api", fake.address, status=1))
    file.unlink()
    file.mkdir()  # even root cannot read a directory as a file
    assert line_of(inline("ls", status=1)).startswith(f"{file}: Is a directory; correct the file")


def test_ctrl_c_names_the_sandbox_that_was_created(spawn: Spawn, fake: FakePrism) -> None:
    fake.states_after_create = []
    process = spawn("sandbox", "create")
    fake.wait_for_call("WatchSandboxes")
    process.send_signal(signal.SIGINT)
    _, text = process.communicate(timeout=20)
    assert process.returncode == 130
    assert text == (
        b"prismctl: sandbox cosmic-dragon-3f2a exists: prismctl sandbox info cosmic-dragon-3f2a\n"
    )


def test_a_closed_pipe_ends_the_command_silently(spawn: Spawn, fake: FakePrism) -> None:
    fake.put("web")
    process = spawn("sandbox", "ls", "--watch", "-o", "name")
    assert process.stdout.readline() == b"web\n"
    process.stdout.close()
    fake.put("web", pb.SANDBOX_STATE_STOPPED)
    fake.put("web")
    assert process.wait(20) == 141
    assert process.stderr.read() == b""


def test_a_server_with_another_protocol_is_reported(inline: Run, web_server: WebServer) -> None:
    result = inline(
        "--api", f"127.0.0.1:{web_server.server_port}", "--request-timeout", "30", "info", status=1
    )
    assert "is not a Prism API" in line_of(result)


# ── Standard streams ─────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("command", "status", "error"),
    [
        ("--version >/dev/full", 1, "standard output: No space left on device"),
        ("sandbox forward web 0:80 >/dev/full", 1, "standard output: No space left on device"),
        ("exec -i web cat <&- >&-", 0, ""),
        (r"exec web $(printf '\377')", 125, "cannot be encoded in UTF-8"),
        (r"exec --session main web rm $(printf '\377')", 125, "cannot be encoded in UTF-8"),
    ],
)
def test_full_or_closed_streams_and_bytes_as_arguments_cause_no_traceback(
    environment: dict[str, str], fake: FakePrism, command: str, status: int, error: str
) -> None:
    fake.put("web")
    shell = ["/bin/sh", "-c", f"exec {sys.executable} -m prism_cli {command}"]
    result = run_program(*shell, env=environment, status=status)
    assert bool(result.stderr) == bool(error)
    assert error in result.stderr
    assert "Traceback" not in result.stderr


def test_characters_that_the_locale_lacks_are_escaped(cli: Run, fake: FakePrism) -> None:
    latin = {"PYTHONIOENCODING": "latin-1"}
    assert b"HOST:PORT[,\\u2026]" in cli("create", "--help", env=latin).stdout
    fake.put("web", spec=pb.SandboxSpec(env={"CITY": "Łódź"}))
    for form, load in (("json", json.loads), ("yaml", yaml.safe_load)):
        assert load(cli("-o", form, "ls", env=latin).stdout)[0]["spec"]["env"] == {"CITY": "Łódź"}
    assert "Łódź" in cli("-o", "json", "ls").stdout.decode()


@pytest.mark.parametrize(
    ("module", "status"), [("prism_cli.app", -signal.SIGINT), ("prism_cli.sandbox.listing", 130)]
)
def test_ctrl_c_during_an_import_prints_no_traceback(
    environment: dict[str, str], module: str, status: int
) -> None:
    script = f"""
import signal, sys
class Interrupter:
    def find_spec(self, name, *_):
        if name == "{module}":
            signal.raise_signal(signal.SIGINT)
sys.meta_path.insert(0, Interrupter())
from prism_cli.main import main
sys.argv = ["prismctl", "ls"]
main()
"""
    assert run_program(sys.executable, "-c", script, env=environment, status=status).stderr == ""


@pytest.mark.parametrize("option", [it for it in OPTIONS.values() if it.field == f"spec.{it.name}"])
def test_an_error_names_the_flag_of_its_field(option: Option) -> None:
    flag = (option.singular or option.name).replace("_", "-")
    assert with_flag(f"{option.field}: wrong", is_invalid=True) == f"--{flag}: wrong"


@pytest.mark.parametrize(
    "line",
    [
        f"project create a --sandboxes {2**63}",
        f"node-group create a --provider local --max {2**31}",
        f"node-group update a --max {2**31}",
        f"node-group update a --min {2**31}",
        f"node-group update a --price {2**63}",
        "logs web --since 9999-12-31T23:59:59-01:00",
        "cp web:a - --limit 1Mi",
        "cp web:a other:b --limit 1Mi",
        "sandbox forward web 0:80 --address é..b",
    ],
)
def test_a_value_that_cannot_apply_is_a_usage_error(
    inline: Run, fake: FakePrism, line: str
) -> None:
    fake.put("web")
    *_, flag, _ = line.split()
    assert flag.encode() in inline(*line.split(), status=2).stderr


def test_an_error_names_the_option_for_the_output_of_a_history() -> None:
    assert with_flag("spec.history_output_bytes: no", is_invalid=True) == "--history-output: no"


def test_a_time_outside_the_calendar_is_a_usage_error() -> None:
    with pytest.raises(click.BadParameter):
        parse_since("0001-01-01")


def test_a_spinner_does_not_read_markup(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with spinner("[/bin/sh]") as show:
        show("[/bin/false] has failed")


def test_a_name_in_a_stream_has_no_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    write_record(Format.NAME, {}, "a\x1b[2J")
    assert capsys.readouterr().out == "a\\x1b[2J\n"


@pytest.mark.parametrize(
    ("line", "status", "message"),
    [
        ("exec web --cwd", 125, b"requires an argument"),
        ("sandbox attach web --verbose=1", 125, b"does not take a value"),
        ("--unknown exec web true", 125, b"No such option"),
        ("--request-timeout soon sandbox attach web", 125, b"soon"),
        ("--unknown --project run rm exec", 2, b"No such option"),
        ("console", 2, b"is not a URL"),
        ("login", 2, b"characters that no token has"),
        ("secret create KEY", 2, b"larger than 65536 bytes"),
        ("bench episodes --step-scale inf", 2, b"must be a finite number"),
        ("bench episodes --time-scale nan", 2, b"must be a finite number"),
    ],
)
def test_malformed_input_is_a_usage_error(
    inline: Run, line: str, status: int, message: bytes
) -> None:
    stdin = b"\xff" if line == "login" else "€".encode() * 30_000
    result = inline(*line.split(), status=status, stdin=stdin, env={"PRISM_GATEWAY": "http://[::1"})
    assert message in result.stderr


def test_commit_takes_a_sandbox_of_another_region(inline: Run, fake: FakePrism) -> None:
    fake.fail("CommitSandbox", errors.NotFoundError("no such sandbox"))
    inline("sandbox", "commit", "west/web", "app:v1", status=1)
    assert fake.requests("CommitSandbox")[0].sandbox == "web"


def test_an_error_keeps_the_name_of_a_file_that_is_also_the_name_of_a_field(
    inline: Run, fake: FakePrism, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.put("web")
    monkeypatch.chdir(tmp_path)
    assert b"data: No such file" in inline("cp", "data", "web:/x", status=1).stderr


def test_a_hint_to_remove_a_sandbox_keeps_its_region(inline: Run, fake: FakePrism) -> None:
    metadata = {"resource": "sandbox", "name": "web"}
    fake.fail("CreateSandbox", errors.AlreadyExistsError("x", metadata=metadata))
    assert line_of(inline("create", "west/web", status=1)).endswith("prismctl rm west/web")
