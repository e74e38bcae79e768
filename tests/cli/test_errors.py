"""Errors of `prismctl`: one line with a hint, and the right exit status."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import typer
import yaml
from google.rpc import error_details_pb2, status_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.settings import Settings
from prism_cli.terminal.errors import SignalExitError, exit_on_error
from prism_common import errors
from tests.cli.conftest import Run, Spawn
from tests.cli.fake_prism import FakePrism


def line_of(result: subprocess.CompletedProcess[bytes], status: int = 1) -> str:
    """Return the error, which must be a single line."""
    assert result.returncode == status, result
    text = result.stderr.decode()
    assert text.endswith("\n")
    assert text.count("\n") == 1, text
    assert text.startswith("prismctl: ")
    return text.removeprefix("prismctl: ").rstrip("\n")


@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        (
            errors.InvalidArgumentError(
                "spec.limits.memory_bytes: 1 is below 16777216", field="spec.limits.memory_bytes"
            ),
            "--memory: 1 is below 16777216",
        ),
        (
            errors.InvalidArgumentError(
                "spec.labels[a b]: 'a b' is not a label key", field="spec.labels[a b]"
            ),
            "--label a b: 'a b' is not a label key",
        ),
        (errors.InvalidArgumentError("nothing fits"), "nothing fits"),
        (
            errors.RequestIdReusedError("it was used for something else"),
            "it was used for something else; use another --request-id, or none",
        ),
        (
            errors.AlreadyExistsError("the name 'web' is taken by sandbox sb-1, which is FAILED"),
            "the name 'web' is taken by sandbox sb-1, which is FAILED; choose another name, or "
            "remove the old one: prismctl rm web",
        ),
        (
            errors.AlreadyExistsError("there is a secret 'KEY' already, with another value"),
            "there is a secret 'KEY' already, with another value; choose another name, or remove "
            "the old one: prismctl secret rm KEY",
        ),
        (
            errors.NotFoundError("name: there is no volume data", field="name"),
            "there is no volume data; see what exists: prismctl volume ls",
        ),
        (
            errors.NotFoundError("no exec ex-1 in this sandbox", field="exec_id"),
            "no exec ex-1 in this sandbox; see what exists: prismctl sandbox execs web",
        ),
        (
            errors.InvalidArgumentError("weight: must be 1 to 9, not 0", field="weight"),
            "--weight: must be 1 to 9, not 0",
        ),
        (
            errors.QueueFullError("12000 creates wait already", retry_after_s=1.5),
            "12000 creates wait already; try again in 1.5 s",
        ),
        (errors.WrongStateError("sandbox web is STOPPED"), "sandbox web is STOPPED"),
        (
            errors.UnauthenticatedError("this call needs a token"),
            "this call needs a token; after `make up`, the user who ran it is the operator",
        ),
        (
            errors.WrongStateError(
                "sandbox web is STOPPED; this call needs READY",
                metadata={"sandbox": "sb-1", "state": "STOPPED"},
            ),
            "sandbox web is STOPPED; this call needs READY; start it: prismctl start sb-1",
        ),
        (
            errors.WrongStateError(
                "sandbox web is FAILED; this call needs READY",
                metadata={"sandbox": "web", "state": "FAILED"},
            ),
            "sandbox web is FAILED; this call needs READY; it cannot start again: create another "
            "one; to see why: prismctl sandbox info web",
        ),
        (
            errors.WrongStateError(
                "sandbox web is FAILED: there is no such image",
                metadata={"sandbox": "sb-1", "state": "FAILED", "cause": "IMAGE_NOT_FOUND"},
            ),
            "sandbox web is FAILED: there is no such image",
        ),
        (
            errors.WrongStateError("sandbox 'web' was created without access to other machines"),
            "sandbox 'web' was created without access to other machines; give a copy access: "
            "prismctl sandbox fork web --allow-dns HOST:443",
        ),
        (
            errors.PrismError("line 2: RUN: it failed; this build has no network"),
            "line 2: RUN: it failed; this build has no network; if the command needs one, add "
            "--allow-dns HOST:443",
        ),
        (
            errors.PrismError("it cannot be read (it has neither manifest.json nor index.json)"),
            "it cannot be read (it has neither manifest.json nor index.json); for a tar file with "
            "a root file system, add --rootfs",
        ),
        (
            errors.InvalidArgumentError("spec.limits.memory_bytes: must be 16 MiB to 4 TiB"),
            "--memory: must be 16 MiB to 4 TiB",
        ),
        (errors.NotServedError("gvisor"), "gvisor is not supported by this server"),
        (errors.PrismError("it broke"), "it broke"),
        (
            status_pb2.Status(code=12, message="Method not found!"),
            "Method not found!; this server does not support it; it may be older than prismctl",
        ),
        (
            errors.NoLeaderError("no leader"),
            "no leader; see the state of the cluster: prismctl info",
        ),
        (errors.PrismError("two\nlines \x1b[31mred"), "two; lines \\x1b[31mred"),
    ],
)
def test_an_error_is_one_line_with_a_hint(
    inline: Run, fake: FakePrism, failure: errors.PrismError, expected: str
) -> None:
    fake.fail("GetSandbox", failure)
    assert line_of(inline("sandbox", "info", "web")) == expected


def test_a_create_without_a_known_result_can_be_repeated_by_request_id(
    inline: Run, fake: FakePrism
) -> None:
    """The last attempt certainly did nothing, but the attempt before may have created it."""
    fake.fail(
        "CreateSandbox",
        errors.OutcomeUnknownError("leadership was lost", retry_after_s=0.01),
        errors.NoLeaderError("no leader", retry_after_s=60),
    )
    text = inline("sandbox", "create").stderr.decode()
    assert "the sandbox may have been created" in text
    assert f"--request-id {fake.requests('CreateSandbox')[0].request_id}" in text
    fake.fail("CreateSandbox", errors.NoLeaderError("no leader", retry_after_s=60))
    assert line_of(inline("sandbox", "create")).startswith("no leader")


def test_exceeded_quota_says_what_to_do(inline: Run, fake: FakePrism) -> None:
    fake.fail("CreateSandbox", errors.QuotaExceededError("project 'red': 2 of 2 sandboxes in use"))
    line = line_of(inline("sandbox", "create"))
    assert line.startswith("project 'red': 2 of 2 sandboxes in use; delete what you do not need")


def test_not_found_names_the_list_command_for_the_kind_of_object(inline: Run) -> None:
    assert line_of(inline("node", "cordon", "x")).endswith("see what exists: prismctl node ls")
    assert line_of(inline("sandbox", "stop", "x")).endswith("'x'; see what exists: prismctl ls")


def test_verbose_shows_the_details(inline: Run, fake: FakePrism) -> None:
    fake.fail(
        "GetSandbox",
        errors.QueueFullError("full", retry_after_s=2, metadata={"queue": "create"}),
    )
    text = inline("--verbose", "sandbox", "info", "web").stderr.decode()
    for detail in ("QUEUE_FULL", "RESOURCE_EXHAUSTED", "queue: create", "retry after: 2 s"):
        assert detail in text
    assert fake.address in text


def test_unavailable_is_retried_with_the_same_request_id(cli: Run, fake: FakePrism) -> None:
    fake.fail(
        "CreateSandbox",
        errors.OutcomeUnknownError("the leader changed", retry_after_s=0.01),
        errors.NoLeaderError("no leader", retry_after_s=0.01),
        status_pb2.Status(code=14, message="Socket closed"),
    )
    result = cli("sandbox", "create", "web")
    assert (result.returncode, result.stdout, result.stderr) == (0, b"web\n", b"")
    assert len({one.request_id for one in fake.requests("CreateSandbox")}) == 1
    assert len(fake.requests("CreateSandbox")) == 4


def test_retries_stop_at_the_timeout(cli: Run, fake: FakePrism, slack: int) -> None:
    fake.fail("GetSandbox", *[errors.NoLeaderError("no leader", retry_after_s=0.3)] * 50)
    line = line_of(cli("--timeout", str(1.5 * slack), "sandbox", "info", "web"))
    assert line.startswith("no leader")
    assert 2 <= len(fake.requests("GetSandbox")) <= 6 * slack


def test_a_final_error_is_not_retried(inline: Run, fake: FakePrism) -> None:
    fake.fail("GetSandbox", *[errors.SandboxGoneError("gone")] * 2)
    assert line_of(inline("sandbox", "info", "web")) == "gone"
    assert len(fake.requests("GetSandbox")) == 1


def test_a_timeout_suggests_the_option_timeout(inline: Run, fake: FakePrism) -> None:
    fake.fail("GetSandbox", errors.DeadlineError("too late"))
    assert "--timeout" in line_of(inline("sandbox", "info", "web"))


def test_an_unreachable_server_suggests_the_option_api(cli_without_server: Run) -> None:
    line = line_of(
        cli_without_server("--api", "127.0.0.1:1", "--timeout", "200ms", "sandbox", "ls")
    )
    assert "127.0.0.1:1" in line
    assert "--api HOST:PORT" in line
    assert "PRISM_API" in line


@pytest.mark.parametrize(
    ("args", "status"),
    [
        (["sandbox", "exec", "web", "--", "true"], 125),
        (["sandbox", "run", "--", "true"], 125),
        (["sandbox", "attach", "web", "ex-1"], 125),
        (["sandbox", "logs", "web"], 1),
        (["sandbox", "rm", "a", "b"], 1),
        (["sandbox", "ls", "--watch"], 1),
        (["node", "top"], 1),
        (["peer", "ls"], 1),
        (["info"], 1),
    ],
)
def test_an_unreachable_server_is_one_line_for_every_command(
    cli_without_server: Run, args: list[str], status: int
) -> None:
    assert "no answer from" in line_of(
        cli_without_server("--api", "127.0.0.1:1", "--timeout", "200ms", *args), status
    )


def test_the_next_address_is_tried(cli_without_server: Run, fake: FakePrism) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)
    result = cli_without_server(
        "--api", f"127.0.0.1:1,{fake.address}", "sandbox", "ls", "-o", "name"
    )
    assert (result.returncode, result.stdout) == (0, b"web\n")


@pytest.fixture
def context_file(environment: dict[str, str]) -> Path:
    """Return where the context file goes; there is none yet."""
    file = Path(environment["XDG_CONFIG_HOME"]) / "prism" / "context.toml"
    file.parent.mkdir(parents=True)
    return file


def test_the_address_comes_from_the_option_then_the_environment_then_the_file(
    cli_without_server: Run, fake: FakePrism, context_file: Path
) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)
    listing = ["sandbox", "ls", "-o", "name"]
    context_file.write_text(f'api = ["{fake.address}"]\n')
    assert cli_without_server(*listing).stdout == b"web\n"
    assert "as set in PRISM_API" in line_of(
        cli_without_server(*listing, env={"PRISM_API": "127.0.0.1:1"})
    )
    given = cli_without_server(*listing, "--api", fake.address, env={"PRISM_API": "127.0.0.1:1"})
    assert given.stdout == b"web\n"
    context_file.write_text("api = 5")
    assert str(context_file) in line_of(cli_without_server(*listing))
    context_file.write_text("api = ")
    assert "not valid TOML" in line_of(cli_without_server(*listing))


def test_options_and_environment_override_the_context_file(
    cli_without_server: Run, fake: FakePrism, context_file: Path
) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)
    context_file.write_text(
        f'api = "{fake.address}"\ntls-cert = "c"\ntls-key = "k"\ntls-ca = "/none"\n'
    )
    listing = ["sandbox", "ls", "-o", "name"]
    # The TLS files also apply to an address from the option --api.
    assert "tls-cert: " in line_of(cli_without_server(*listing))
    assert "tls-cert: " in line_of(cli_without_server(*listing, "--api", fake.address))
    assert cli_without_server(*listing, env={"PRISM_TLS_CERT": ""}).stdout == b"web\n"
    context_file.unlink()
    context_file.mkdir()  # even root cannot read a directory as a file
    assert cli_without_server(*listing, "--api", fake.address).stdout == b"web\n"
    assert line_of(cli_without_server(*listing)).startswith(
        f"{context_file}: Is a directory; give the address of the cluster with"
    )


@pytest.mark.parametrize("api", ["nonsense:port", "", ",", "a:1:2", "host:99999"])
def test_an_invalid_address_names_the_option(cli_without_server: Run, api: str) -> None:
    assert line_of(cli_without_server("--api", api, "sandbox", "ls")).startswith("--api: ")


@pytest.mark.parametrize(
    ("args", "flag"),
    [
        (["--cpu", "lots"], "--cpu"),
        (["--cpu", "0"], "--cpu"),
        (["--cpu", "NaN"], "--cpu"),
        (["--cpu", "0.0005"], "--cpu"),
        (["--memory", "256Mx"], "--memory"),
        (["--memory", "-1"], "--memory"),
        (["--memory", "9999999999Ti"], "--memory"),
        (["--disk", ""], "--disk"),
        (["--ttl", "soon"], "--ttl"),
        (["--ttl", "0"], "--ttl"),
        (["--idle-timeout", "1m1h"], "--idle-timeout"),
        (["--processes", "0"], "--processes"),
        (["--output-rate", "fast"], "--output-rate"),
        (["--priority", "5000"], "--priority"),
        (["--env", "NOVALUE"], "--env"),
        (["--env", "A=1", "--env", "A=2"], "--env"),
        (["--label", "=x"], "--label"),
        (["--on-node-loss", "panic"], "--on-node-loss"),
        (["--timeout", "0"], "--timeout"),
        (["-o", "xml"], "--output"),
        (["one", "--name", "two"], "--name"),
        (["--no-such"], "--no-such"),
    ],
)
def test_an_invalid_value_is_a_usage_error_that_names_the_option(
    inline: Run, fake: FakePrism, args: list[str], flag: str
) -> None:
    result = inline("sandbox", "create", *args)
    assert result.returncode == 2
    assert flag in result.stderr.decode().splitlines()[-1]
    assert not fake.calls


@pytest.mark.parametrize(
    "args",
    [["nosuch"], ["sandbox", "nosuch"], ["sandbox", "ls", "--state", "odd"], ["sandbox", "rm"]],
)
def test_unknown_commands_and_missing_arguments_are_usage_errors(
    inline: Run, args: list[str]
) -> None:
    assert inline(*args).returncode == 2


def test_arguments_that_are_not_utf_8_are_refused(
    environment: dict[str, str], fake: FakePrism
) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)
    result = subprocess.run(
        [sys.executable, "-m", "prism_cli", "sandbox", "exec", "web", "--", b"\xff\xfe"],
        env=environment | {"PRISM_API": fake.address},
        capture_output=True,
        timeout=30,
        check=False,
    )
    assert (result.returncode, b"not UTF-8" in result.stderr) == (125, True)
    assert b"Traceback" not in result.stderr


def test_ctrl_c_prints_nothing(spawn: Spawn, fake: FakePrism) -> None:
    process = spawn("sandbox", "ls", "--watch")
    fake.wait_for_call("WatchSandboxes")
    process.send_signal(signal.SIGINT)
    _, text = process.communicate(timeout=20)
    assert (process.returncode, text) == (130, b"")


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
    fake.put("web", pb.SANDBOX_STATE_READY)
    process = spawn("sandbox", "ls", "--watch", "-o", "name")
    assert process.stdout is not None
    assert process.stderr is not None
    assert process.stdout.readline() == b"web\n"
    process.stdout.close()
    fake.put("web", pb.SANDBOX_STATE_STOPPED)
    fake.put("web", pb.SANDBOX_STATE_READY)
    assert process.wait(20) == 141
    assert process.stderr.read() == b""


def test_an_invalid_field_without_description_names_the_option(
    inline: Run, fake: FakePrism
) -> None:
    status = status_pb2.Status(code=3, message="refused")
    violation = error_details_pb2.BadRequest.FieldViolation(field="spec.ttl")
    status.details.add().Pack(error_details_pb2.BadRequest(field_violations=[violation]))
    fake.fail("CreateSandbox", status)
    assert line_of(inline("sandbox", "create")) == "--ttl: refused"


def test_a_server_with_another_protocol_is_reported(cli_without_server: Run) -> None:
    from http.server import BaseHTTPRequestHandler, HTTPServer
    from threading import Thread

    class Quiet(BaseHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            """Say nothing."""

    with HTTPServer(("127.0.0.1", 0), Quiet) as server:
        thread = Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        result = cli_without_server(
            "--api", f"127.0.0.1:{server.server_port}", "--timeout", "5", "info"
        )
        server.shutdown()
        thread.join()
    assert "is not a Prism API" in line_of(result)


# ── Standard streams ─────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    "args",
    [["--version"], ["sandbox", "create", "--help"], ["completion", "bash"], ["info", "-o", "json"],
     ["sandbox", "port", "web", "0:80"]],
)  # fmt: skip
def test_a_full_disk_is_a_one_line_error(
    environment: dict[str, str], fake: FakePrism, args: list[str]
) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)
    with Path("/dev/full").open("wb") as full:
        result = subprocess.run(
            [sys.executable, "-m", "prism_cli", *args],
            env=environment | {"PRISM_API": fake.address},
            stdout=full,
            stderr=subprocess.PIPE,
            timeout=30,
            check=False,
        )
    assert line_of(result) == "standard output: No space left on device"


def test_closed_standard_streams_are_allowed(environment: dict[str, str], fake: FakePrism) -> None:
    for words in ("--version", "sandbox ls -o json"):
        result = subprocess.run(
            ["/bin/sh", "-c", f"exec {sys.executable} -m prism_cli {words} <&- >&-"],
            env=environment | {"PRISM_API": fake.address},
            capture_output=True,
            timeout=30,
            check=False,
        )
        assert (result.returncode, result.stderr) == (0, b""), words


def test_characters_that_the_locale_lacks_are_escaped(cli: Run, fake: FakePrism) -> None:
    latin = {"PYTHONIOENCODING": "latin-1"}
    help_text = cli("sandbox", "create", "--help", env=latin)
    assert (help_text.returncode, b"HOST:PORT[,\\u2026]" in help_text.stdout) == (0, True)
    fake.put("web", pb.SANDBOX_STATE_READY, spec=pb.SandboxSpec(env={"CITY": "Łódź"}))
    for form, load in (("json", json.loads), ("yaml", yaml.safe_load)):
        result = cli("-o", form, "sandbox", "ls", env=latin)
        assert result.stdout.isascii()
        assert load(result.stdout)[0]["spec"]["env"] == {"CITY": "Łódź"}
    assert "Łódź" in cli("-o", "json", "sandbox", "ls").stdout.decode()


def test_a_signal_decides_the_exit_status_whatever_it_interrupts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "unraisablehook", sys.unraisablehook)  # restored after the test

    @exit_on_error(Settings())
    def command() -> None:
        try:
            signal.raise_signal(signal.SIGHUP)
        except SignalExitError:
            raise RuntimeError("release unlocked lock") from None

    with pytest.raises(typer.Exit) as end:
        command()
    assert end.value.exit_code == 128 + signal.SIGHUP


@pytest.mark.parametrize(
    ("module", "status"),
    [
        ("prism_cli.app", -signal.SIGINT),
        ("prism_cli.sandbox.show", -signal.SIGINT),
        ("prism_cli.terminal.errors", -signal.SIGINT),
        ("prism_cli.sandbox.listing", 130),
        ("grpc", 130),
    ],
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
    command = [sys.executable, "-c", script]
    result = subprocess.run(command, env=environment, capture_output=True, check=False)
    assert (result.returncode, result.stderr) == (status, b"")
