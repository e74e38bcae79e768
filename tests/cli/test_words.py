"""Help, completion, quantities and output formats."""

import os
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from io import StringIO
from pathlib import Path

import click
import pytest
from click.testing import CliRunner
from google.protobuf.timestamp_pb2 import Timestamp
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli import completion
from prism_cli.app import app
from prism_cli.groups import CommandGroup
from prism_cli.sandbox.show import STATES
from prism_cli.sandbox.views import COLUMNS
from prism_cli.shell_scripts import join_words
from prism_cli.terminal import output, quantities
from prism_client.aio.models import FileInfo
from tests.cli.conftest import Run
from tests.cli.fake_prism import FakePrism

#: Commands that also work without the word `sandbox`.
SHORT = ("run", "create", "exec", "shell", "ls", "logs", "cp", "start", "stop", "rm", "kill")
VERBS = [
    *((verb,) for verb in SHORT),
    *(("sandbox", verb) for verb in (
        "create", "ls", "info", "exec", "shell", "attach", "execs", "kill", "logs", "start", "stop",
        "pause", "resume", "rm", "run", "cp", "port", "url", "top", "update", "snapshot", "fork",
        "commit", "explain")),
    *(("token", verb) for verb in ("create", "ls", "rotate", "rm")), ("login",), ("logout",),
    ("whoami",),
    ("cert", "init"), ("cert", "issue"),
    *(("project", verb) for verb in ("create", "ls", "info", "update", "rm", "usage")),
    *(("volume", verb) for verb in ("create", "ls", "info", "rm")),
    ("ssh", "setup"),
    *(("secret", verb) for verb in ("create", "ls", "rm")),
    *(("snapshot", verb) for verb in ("ls", "info", "pull", "rm")),
    *(("image", verb) for verb in (
        "pull", "ls", "info", "rm", "import", "login", "logout", "logins",
        "build", "export", "push", "prune")),
    *(("node", verb) for verb in ("ls", "info", "top", "cordon", "uncordon", "drain", "rm")),
    *(("region", verb) for verb in ("join", "ls", "info", "leave", "rm")),
    *(("group", verb) for verb in ("create", "ls", "info", "set", "rm")),
    *(("peer", verb) for verb in ("ls", "info", "add", "rm", "transfer-leader")),
    ("info",), ("backup",), ("doctor",), ("completion",), ("bench",), ("mcp",), ("console",),
]  # fmt: skip


@pytest.mark.parametrize("words", [(), *VERBS])
def test_every_command_has_help_with_examples(words: tuple[str, ...]) -> None:
    result = CliRunner().invoke(app, [*words, "--help"])
    assert result.exit_code == 0
    assert "Examples:\n" in result.output
    shown = words[1:] if words[:1] == ("sandbox",) and words[1] in SHORT else words
    assert f"prismctl {' '.join(shown)}" in result.output.split("Examples:")[1]
    if words:
        for option in ("--api", "--output", "--timeout", "--verbose"):
            assert option in result.output


def walk(group: CommandGroup, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        child = group.get_command(context, name)
        if isinstance(child, CommandGroup):
            yield from walk(child, (*path, name))
        else:
            yield (*path, name)


def test_all_commands_are_known() -> None:
    assert sorted(walk(app)) == sorted(VERBS)


def test_short_forms_are_the_same_commands() -> None:
    context = click.Context(app)
    sandbox = app.get_command(context, "sandbox")
    assert isinstance(sandbox, CommandGroup)
    for name in SHORT:
        assert app.get_command(context, name) is sandbox.get_command(context, name)
    assert app.get_command(context, "ps") is sandbox.get_command(context, "ls")


@pytest.mark.parametrize("group", [(), *{words[:1] for words in VERBS if len(words) > 1}])
def test_the_list_of_commands_has_one_line_for_each(group: tuple[str, ...]) -> None:
    lines = CliRunner().invoke(app, [*group, "--help"], terminal_width=80).output.splitlines()
    for words in VERBS:
        if words[:-1] == group:
            (line,) = [line for line in lines if line.startswith(f"  {words[-1]} ")]
            assert not line.endswith("...")
            following = lines[lines.index(line) + 1 :][:1]
            assert not following or not following[0].startswith("     ")


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        ("pause", "sandbox pause"),
        ("drain", "node drain"),
        ("list", "ls"),
        ("status", "info"),
        ("images", "image ls"),
        ("inspect", "sandbox info"),
        ("crate", "create"),
        ("sandbox delete", "rm"),
        ("sandbox ssh", "shell"),
    ],
)
def test_a_wrong_command_is_explained(words: str, meant: str) -> None:
    *group, word = words.split()
    result = CliRunner().invoke(app, [*group, word, "web"])
    assert result.exit_code == 2
    assert f"No such command '{word}'. Did you mean '{meant}'?" in result.output


def test_version() -> None:
    assert CliRunner().invoke(app, ["--version"]).output == "prismctl 0.1.0\n"


def test_states_are_those_of_the_proto() -> None:
    known = [name.removeprefix("SANDBOX_STATE_") for name in pb.SandboxState.keys()[1:]]
    assert list(STATES) == known


def test_the_help_does_not_load_slow_modules() -> None:
    script = (
        "import sys; from prism_cli.app import app; app(['--help'], standalone_mode=False);"
        "bad = {'grpc', 'rich', 'yaml', 'google.protobuf', 'asyncio', 'typer'} & set(sys.modules);"
        "assert not bad, bad"
    )
    subprocess.run([sys.executable, "-c", script], check=True, env=_environment())


def test_a_command_does_not_load_the_others() -> None:
    script = (
        "import sys; from prism_cli.app import app; app(['exec', '-h'], standalone_mode=False);"
        "found = {name for name in sys.modules if name.startswith('prism_cli.')};"
        "bad = {name for name in found if name.endswith(('command', 'commands', 'logs', 'cp'))};"
        "assert bad == {'prism_cli.command'}, bad"
    )
    subprocess.run([sys.executable, "-c", script], check=True, env=_environment())


def _environment() -> dict[str, str]:
    root = Path(__file__).parents[2]
    path = f"{root}{os.pathsep}{root / 'proto'}"
    return {"PATH": os.environ["PATH"], "PYTHONPATH": path}


# ── Completion ───────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_prints_a_script(cli: Run, shell: str) -> None:
    result = cli("completion", shell)
    assert result.returncode == 0
    assert f"_PRISMCTL_COMPLETE=complete_{shell}".encode() in result.stdout
    assert cli("completion", "tcsh").returncode == 2


def test_names_of_sandboxes_are_completed(cli: Run, fake: FakePrism) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)
    fake.put("db", pb.SANDBOX_STATE_READY)
    env = {"_PRISMCTL_COMPLETE": "complete_bash", "COMP_CWORD": "3"}
    result = cli(env=env | {"COMP_WORDS": "prismctl sandbox info w"})
    assert result.stdout.split() == [b"web"]
    result = cli(
        env=env | {"COMP_WORDS": f"prismctl --api {fake.address} rm", "COMP_CWORD": "5",
                   "PRISM_API": "127.0.0.1:1"},
    )  # fmt: skip
    assert result.stdout.split() == [b"web", b"db"]


def test_arguments_are_completed(cli: Run, fake: FakePrism) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)
    cli("exec", "web", "exit", "0")
    for words, expected in (
        (["ls", "--state", "re"], b"ready"),
        (["sandbox", "attach", "web", "ex"], b"ex-1"),
        (["logs", "web", "--exec", "ex"], b"ex-1"),
        (["--api", "=", "127.0.0.1", ":", str(fake.port), "rm", "w"], b"web"),
        (["cp", "we"], b"web:"),
        (["sandbox", "sn"], b"snapshot"),
    ):
        env = {
            "_PRISMCTL_COMPLETE": "complete_bash",
            "COMP_WORDS": "\n".join(["prismctl", *words]),
            "COMP_CWORD": str(len(words)),
        }
        assert cli(env=env).stdout.split() == [expected], words


def test_paths_in_sandboxes_are_completed(monkeypatch: pytest.MonkeyPatch) -> None:
    files = {".": ["src/", "main.py"], "src/": ["a.py", "b.py"], "/": ["etc/"], "/etc/": []}

    async def list_files(_: object, path: str) -> list[FileInfo]:
        return [
            FileInfo(f"/x/{name.rstrip('/')}", "directory" if name[-1] == "/" else "file",
                     0, 0, datetime.now(UTC), "")
            for name in files[path]
        ]  # fmt: skip

    monkeypatch.setattr("prism_client.aio.files.AsyncFiles.list", list_files)
    context = click.Context(app)
    for text, expected in {
        "web:": ["web:src/", "web:main.py"],
        "web:s": ["web:src/a.py", "web:src/b.py"],
        "web:/e": ["web:/etc/"],
        "web:x": [],
    }.items():
        assert completion.complete_location(context, text) == expected


def test_bash_splits_words_at_colons_and_equals_signs() -> None:
    assert join_words(["cp", "web", ":", "/tmp", "db", ":"]) == ["cp", "web:/tmp", "db:"]
    assert join_words(["cp", "web", ":", ""]) == ["cp", "web:", ""]
    assert join_words(["ls", "--api", "=", "a", ":", "1", "-l"]) == ["ls", "--api=a:1", "-l"]


def test_completion_without_a_server_is_empty(cli_without_server: Run) -> None:
    env = {"_PRISMCTL_COMPLETE": "complete_bash", "COMP_CWORD": "3"}
    result = cli_without_server(
        env=env | {"COMP_WORDS": "prismctl sandbox info w", "PRISM_API": "127.0.0.1:1"}
    )
    assert (result.stdout.strip(), result.stderr) == (b"", b"")


# ── Quantities ───────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize(
    ("text", "value"), [("500m", 500), ("2", 2000), ("0.5", 500), ("1m", 1), ("1.25", 1250)]
)
def test_cpu(text: str, value: int) -> None:
    assert quantities.parse_cpu(text) == value
    assert quantities.parse_cpu(quantities.format_cpu(value)) == value


@pytest.mark.parametrize(
    ("text", "value"),
    [("256Mi", 2**28), ("1Gi", 2**30), ("1.5Gi", 3 * 2**29), ("2000000", 2_000_000), ("2k", 2000),
     ("3MB", 3_000_000), ("1KiB", 1024), ("2Ti", 2**41)],
)  # fmt: skip
def test_sizes(text: str, value: int) -> None:
    assert quantities.parse_bytes(text) == value


def test_a_size_without_a_unit_that_makes_no_sense_is_refused(inline: Run) -> None:
    for command in (
        ("sandbox", "create", "--memory", "64"),
        ("sandbox", "update", "web", "--disk", "64"),
        ("volume", "create", "data", "--size", "64"),
        ("project", "create", "evals", "--image-size", "64"),
        ("sandbox", "create", "--output-rate", "64"),
    ):
        result = inline(*command)
        assert result.returncode == 2
        assert "64 bytes is too small; did you mean 64M?" in result.stderr.decode()
    assert quantities.parse_byte_rate("65536") == 65536


@pytest.mark.parametrize(
    ("text", "value"),
    [("90s", 90), ("1h30m", 5400), ("500ms", 0.5), ("1d", 86400), ("45", 45), ("1.5s", 1.5),
     ("1.5h", 5400), ("0.5d6h", 64800),
     ("0", 0)],
)  # fmt: skip
def test_durations(text: str, value: float) -> None:
    assert quantities.parse_duration(text) == value


@pytest.mark.parametrize("text", ["", "m", "1h 30m", "30m1h", "-5s", "1e3", "１h", "inf", "5 s"])
def test_bad_durations(text: str) -> None:
    with pytest.raises(click.BadParameter):
        quantities.parse_duration(text)


@pytest.mark.parametrize(
    "text", ["", "m", "-1", "1 ", "inf", "nan", "1e9", "300", "1µ", "0.0001", "1e999999"]
)
def test_bad_cpu(text: str) -> None:
    with pytest.raises(click.BadParameter):
        quantities.parse_cpu(text)


def test_since_is_an_age_or_a_time() -> None:
    before = datetime.now(UTC) - timedelta(minutes=10)
    moment = quantities.parse_since("10m")
    assert before <= moment <= datetime.now(UTC) - timedelta(minutes=10)
    parsed = quantities.parse_since("2025-01-31T12:00:00+01:00")
    assert parsed == datetime(2025, 1, 31, 11, tzinfo=UTC)


@pytest.mark.parametrize(
    ("value", "text"),
    [(2**28, "256Mi"), (2**30, "1Gi"), (3 * 2**29, "1.5Gi"), (0, "0"), (2**50, "1024Ti")],
)
def test_sizes_are_formatted_with_three_digits(value: int, text: str) -> None:
    assert quantities.format_bytes(value) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0s"), (59, "59s"), (61, "1m"), (3600, "60m"), (7200, "2h"), (200_000, "2d")],
)
@pytest.mark.usefixtures("slack")  # a second may pass
def test_ages(seconds: int, text: str) -> None:
    moment = Timestamp()
    moment.FromDatetime(datetime.now(UTC) - timedelta(seconds=seconds))
    assert output.format_age(moment) == text


# ── Output ───────────────────────────────────────────────────────────────────────────────────────


def test_messages_become_plain_data_with_all_fields() -> None:
    data = output.message_to_dict(
        pb.Sandbox(state=99, revision=2**53, spec=pb.SandboxSpec(env={"A": "b"}))
    )  # type: ignore[arg-type]
    assert set(data) == {field.name for field in pb.Sandbox.DESCRIPTOR.fields}
    assert (data["state"], data["revision"], data["spec"]["env"]) == ("99", 2**53, {"A": "b"})
    assert data["spec"]["limits"] is None


@pytest.mark.parametrize("no_color", [False, True])
def test_tables_have_colors_and_escape_control_characters(
    monkeypatch: pytest.MonkeyPatch, no_color: bool
) -> None:
    from rich.console import Console

    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)
    if no_color:
        monkeypatch.setenv("NO_COLOR", "1")
    sandboxes = [pb.Sandbox(name="[red]x[/]", state=pb.SANDBOX_STATE_READY, message="\x1b[2J")]
    text = StringIO()
    console = Console(file=text, force_terminal=True, width=120, highlight=False, markup=False)
    console.print(output.rich_table(sandboxes, COLUMNS))
    assert "[red]x[/]" in text.getvalue()
    assert ("\x1b[32mREADY" in text.getvalue()) is not no_color
    assert "\x1b[2J" not in text.getvalue()


def test_options_after_the_command_win(fake: FakePrism, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PRISM_API", fake.address)
    fake.put("web", pb.SANDBOX_STATE_READY)
    result = CliRunner().invoke(app, ["sandbox", "ls"])
    assert (result.exit_code, "web   READY" in result.output) == (0, True)
    assert CliRunner().invoke(app, ["-o", "yaml", "sandbox", "ls", "-o", "name"]).output == "web\n"
    assert CliRunner().invoke(app, ["sandbox", "create", "--cpu", "x"]).exit_code == 2


def test_tables_fit_into_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    from rich.console import Console

    columns = (
        output.Column("NAME", lambda item: item["name"]),
        output.Column("STATE", lambda _: "READY"),
        output.Column("ERROR", lambda _: ""),
        output.Column("RUNTIMES", lambda _: "namespaces, gvisor", is_minor=True),
        output.Column("REASON", lambda item: item["why"]),
    )
    items = [{"name": "w" * 20, "why": "no node has enough memory for this sandbox"}] * 2

    def draw(width: int) -> list[str]:
        monkeypatch.setenv("COLUMNS", str(width))
        text = StringIO()
        Console(file=text, width=width).print(output.rich_table(items, columns))
        return [line.rstrip() for line in text.getvalue().splitlines()]

    assert draw(120)[0].split() == ["NAME", "STATE", "ERROR", "RUNTIMES", "REASON"]
    assert draw(95)[0].split() == ["NAME", "STATE", "RUNTIMES", "REASON"]
    assert draw(80)[0].split() == ["NAME", "STATE", "REASON"]
    lines = draw(50)
    assert " ".join(" ".join(lines[1:4]).split()[2:]) == items[0]["why"], "words stay whole"


def test_names_are_sorted_as_people_count(capsys: pytest.CaptureFixture[str]) -> None:
    names = ["w-10", "w-2", "a", "10", "w-1-b", "w-1"]
    output.write_list(output.Format.NAME, names, (), str, by_name=True)
    assert capsys.readouterr().out.split() == ["10", "a", "w-1", "w-1-b", "w-2", "w-10"]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("create", "--processes", "0"), "must be 1 or more, not 0"),
        (("create", "--public-port", "70000"), "must be 65,535 or less, not 70,000"),
        (("logs", "--tail", "-1", "web"), "must be 0 or more, not -1"),
    ],
)
def test_ranges_are_in_words(arguments: tuple[str, ...], error: str) -> None:
    result = CliRunner().invoke(app, arguments)
    assert result.exit_code == 2
    assert error in result.output
    assert "<=" not in CliRunner().invoke(app, [arguments[0], "--help"]).output
