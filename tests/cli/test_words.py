"""Help, completion, quantities and output formats."""

import re
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from io import StringIO

import click
import pytest
from click.testing import CliRunner
from google.protobuf.timestamp_pb2 import Timestamp
from prism.sandbox.v1 import sandbox_pb2 as pb
from rich.console import Console

from prism_cli import completion
from prism_cli.app import app
from prism_cli.groups import CommandGroup
from prism_cli.sandbox.views import COLUMNS
from prism_cli.terminal import output, quantities
from prism_client.aio.models import FileInfo
from prism_common import __version__
from tests import forks
from tests.cli.conftest import Run
from tests.cli.fake_prism import FakePrism

#: Commands that also work without the word `sandbox`.
SHORT = ("run", "create", "exec", "shell", "ls", "logs", "cp", "start", "stop", "rm", "kill")


def walk(group: CommandGroup, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the words of all commands."""
    context = click.Context(group)
    for name in group.list_commands(context):
        child = group.get_command(context, name)
        yield from (
            walk(child, (*path, name)) if isinstance(child, CommandGroup) else [(*path, name)]
        )


def test_every_command_has_help_with_examples_and_one_line_in_the_list() -> None:
    def help_of(words: tuple[str, ...]) -> str:
        return CliRunner().invoke(app, [*words, "--help"], terminal_width=80).output

    assert CliRunner().invoke(app, ["--version"]).output == f"prismctl {__version__}\n"
    commands = list(walk(app))
    assert {(name,) for name in SHORT} < set(commands)
    lists = {group: help_of(group) for group in {words[:-1] for words in commands}}
    for words in commands:
        text = help_of(words)
        shown = words[1:] if words[0] == "sandbox" and words[1] in SHORT else words
        assert f"prismctl {' '.join(shown)}" in text.split("Examples:\n")[1]
        assert all(each in text for each in ("--api", "--output", "--timeout", "--verbose"))
        # Its summary is neither cut nor continued in the next line.
        assert re.search(rf"\n  {words[-1]} .*(?<!\.\.\.)\n(?!     )", lists[words[:-1]]), words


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


@pytest.mark.parametrize(
    ("words", "unwanted"),
    [
        (["--help"], r"grpc|rich|yaml|google.protobuf|asyncio|typer"),
        (["exec", "-h"], r"prism_cli\..*\.(commands?|logs|cp)"),
    ],
)
def test_only_the_needed_modules_are_loaded(
    environment: dict[str, str], words: list[str], unwanted: str
) -> None:
    script = f"import sys; from prism_cli.app import app; app({words}, standalone_mode=False)"
    command = [sys.executable, "-c", f"{script}; print(*sys.modules)"]
    loaded = subprocess.check_output(command, env=environment, text=True).splitlines()[-1].split()
    assert [name for name in loaded if re.fullmatch(unwanted, name)] == []


# ── Completion ───────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_prints_a_script(inline: Run, shell: str) -> None:
    assert f"_PRISMCTL_COMPLETE=complete_{shell}".encode() in inline("completion", shell).stdout


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("ls --state re", "ready"),
        ("sandbox attach web ex", "ex-1"),
        ("logs web --exec ex", "ex-1"),
        ("--api = 127.0.0.1 : PORT rm w", "web"),  # as Bash splits it
        ("cp we", "web:"),
        ("sandbox sn", "snapshot"),
        ("--api 127.0.0.1:1 sandbox info w", ""),
    ],
)
def test_arguments_are_completed(
    inline: Run, fake: FakePrism, environment: dict[str, str], line: str, expected: str
) -> None:
    fake.put("web", pb.SANDBOX_STATE_READY)
    inline("exec", "web", "exit", "0")
    words = ["prismctl", *line.replace("PORT", str(fake.port)).split()]
    asked = {"COMP_WORDS": "\n".join(words), "COMP_CWORD": str(len(words) - 1)}
    asked["_PRISMCTL_COMPLETE"] = "complete_bash"
    # A busy machine may need more than the second that a user waits for an answer.
    patience = f"import prism_cli.completion as c; c._TIMEOUT_S = {30 if expected else 0.05}"
    program = f"{patience}; from prism_cli.main import main; main()"
    result = forks.run("prismctl", ["-c", program], environment | asked)
    assert (result.stdout.decode().strip(), result.stderr) == (expected, b"")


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
    for command in ("create --memory", "create --output-rate", "volume create data --size"):
        result = inline(*command.split(), "64")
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


@pytest.mark.parametrize(
    ("value", "text"),
    [(2**28, "256Mi"), (2**30, "1Gi"), (3 * 2**29, "1.5Gi"), (0, "0"), (2**50, "1024Ti")],
)
def test_sizes_are_formatted_with_three_digits(value: int, text: str) -> None:
    assert quantities.format_bytes(value) == text


@pytest.mark.parametrize(
    ("seconds", "text"), [(61, "1m"), (3600, "60m"), (7200, "2h"), (2e5, "2d")]
)
def test_ages(seconds: int, text: str) -> None:
    assert output.format_age(Timestamp(seconds=int(time.time() - seconds))) == text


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


def test_tables_fit_into_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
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
