"""Help, completion, quantities and output formats."""

import re
import subprocess
import sys
from collections.abc import Callable

import click
import pytest
from click.testing import CliRunner
from prism.project.v1.project_pb2 import ListProjectsResponse, Quota
from prism.sandbox.v1.sandbox_pb2 import SandboxSpec, SandboxUsage
from prism.volume.v1.volume_pb2 import Volume

from prism_cli.app import app
from prism_cli.completion import complete_location
from prism_cli.signals import find_signal
from prism_cli.terminal import quantities
from prism_cli.terminal.output import message_to_dict
from tests.cli.runners import Run, StartTerminal
from tests.rigs import forks
from tests.rigs.fakes.prism import FakePrism


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        ("pause", "sandbox pause"),
        ("images", "image ls"),
        ("crate", "create"),
        ("sandbox delete", "rm"),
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
        (["exec", "-h"], r"prism_client\.aio\.copying|prism_formats.*|typing_extensions"),
        (["exec", "-h"], r"prism\.(access|cluster|history|image|node|project)|tomllib|decimal"),
        (["ls", "-h"], r"prism_client\.aio\.operations\.(commands|sandboxes)"),
    ],
)
def test_only_the_needed_modules_are_loaded(
    environment: dict[str, str], words: list[str], unwanted: str
) -> None:
    script = f"import sys; from prism_cli.app import app; app({words}, standalone_mode=False)"
    command = [sys.executable, "-c", f"{script}; print(*sys.modules)"]
    loaded = subprocess.check_output(command, env=environment, text=True).splitlines()[-1].split()
    assert [name for name in loaded if re.fullmatch(unwanted, name)] == []


@pytest.mark.parametrize("implementation", ["upb", "python"])
def test_protobuf_loads_its_code_in_python_only_if_it_uses_it(
    environment: dict[str, str], implementation: str
) -> None:
    command = [sys.executable, "-X", "importtime", "-m", "prism_cli", "exec", "-h"]
    env = environment | {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": implementation}
    imports = subprocess.run(command, env=env, text=True, capture_output=True, check=True).stderr
    assert ("google.protobuf.text_format" in imports) == (implementation == "python")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("ls --state re", "ready"),
        ("sandbox attach web ex", "ex-1"),
        ("logs web --exec ex", "ex-1"),
        ("--api = 127.0.0.1 : PORT rm w", "web"),  # as Bash splits it
        ("cp web : s", "src/a.py\nsrc/b.py"),
        ("sandbox sn", "snapshot"),
        ("bench ep", "episodes"),
        ("--api 127.0.0.1:1 sandbox info w", ""),
        ("--project ev", "evals"),
    ],
)
def test_arguments_are_completed(
    inline: Run, fake: FakePrism, environment: dict[str, str], line: str, expected: str
) -> None:
    fake.put("web")
    fake.answers["ListProjects"] = ListProjectsResponse(projects=[{"name": "evals"}])
    inline("exec", "web", "exit", "0")
    for name in ("a.py", "b.py"):
        fake.inside(f"src/{name}").parent.mkdir(exist_ok=True)
        fake.inside(f"src/{name}").touch()
    # A busy machine may need more than the second that a user waits for an answer.
    words = [
        "prismctl",
        "--request-timeout",
        "30" if expected else "50ms",
        *line.replace("PORT", str(fake.port)).split(),
    ]
    asked = {"COMP_WORDS": "\n".join(words), "COMP_CWORD": str(len(words) - 1)}
    asked["_PRISMCTL_COMPLETE"] = "complete_bash"
    result = forks.run("prismctl", ["-m", "prism_cli"], environment | asked)
    assert result.stdout.decode().strip() == expected
    assert result.stderr == b""


@pytest.mark.parametrize(
    ("parse", "valid", "invalid"),
    [
        (
            quantities.parse_total_cpu,
            {"500m": 500, "1.25": 1250},
            ["", "-1", "nan", "0.0001", "1e999999"],
        ),
        (quantities.parse_bytes, {"1.5Gi": 3 << 29, "3MB": 3_000_000}, ["64", "1Mx", "99999999Ti"]),
        (quantities.parse_duration, {"1h30m": 5400, "500ms": 0.5, "45": 45}, ["", "30m1h", "１h"]),
    ],
)
def test_quantities(
    parse: Callable[[str], float], valid: dict[str, float], invalid: list[str]
) -> None:
    assert {text: parse(text) for text in valid} == valid
    for text in invalid:
        with pytest.raises(click.BadParameter):
            parse(text)


def test_a_table_on_a_terminal_has_colors_fits_and_is_sorted_as_people_count(
    fake: FakePrism, start_terminal: StartTerminal
) -> None:
    for name in ("w-10", "w-2"):
        fake.put(name, runtime="fake", reason="[red]x[/] \x1b[2J " + "long " * 12)
    session = start_terminal("ls", "--sort", "name")
    session.wait_for_output(b"web")
    assert re.search(rb"w-2 .*\x1b\[32mREADY.*\[red]x\[/].*w-10 ", session.output, re.DOTALL)
    assert b"\x1b[2J" not in session.output
    assert b"RUNTIME" not in session.output


def test_each_shell_gets_a_completion_script(inline: Run) -> None:
    for shell in ("bash", "zsh", "fish"):
        assert b"_PRISMCTL_COMPLETE" in inline("completion", shell).stdout


@pytest.mark.usefixtures("inline")
def test_a_sandbox_cannot_inject_commands_into_completion_or_prolong_it(fake: FakePrism) -> None:
    fake.put("web")
    fake.inside("src/" + "d/" * 12).mkdir(parents=True)
    for name in ("ä-1.py", "\\$(id)", "a;id", "a`id`", "a\nid", "a\x1b[2J", "a b", "*"):
        fake.inside(f"src/{name}").touch()
    context = click.Context(app)
    context.params["global_request_timeout"] = 30
    assert sorted(complete_location(context, "web:src/")) == ["web:src/d/", "web:src/ä-1.py"]
    assert complete_location(context, "web:src/d") == ["web:src/" + "d/" * 8]


def test_realtime_signals_have_the_names_of_kill() -> None:
    numbers = {"RTMIN": 34, "RTMIN+3": 37, "SIGRTMAX": 64, "rtmax-2": 62, "RTMAX-55": None}
    assert {name: find_signal(name) for name in numbers} == numbers


def test_the_option_name_takes_a_region_like_the_argument(inline: Run, fake: FakePrism) -> None:
    inline("create", "--name", "west/web")
    assert [each.name for each in fake.requests("CreateSandbox")] == ["web"]


def test_a_number_that_is_not_known_is_null_in_json() -> None:
    assert message_to_dict(Volume())["used_bytes"] is None
    assert message_to_dict(Volume(used_bytes=0))["used_bytes"] == 0
    assert message_to_dict(SandboxUsage())["memory_bytes"] is None
    assert message_to_dict(SandboxSpec())["history_output_bytes"] is None
    assert message_to_dict(Quota())["memory_bytes"] == 0


def test_a_large_amount_of_cpu_is_not_rounded() -> None:
    assert quantities.format_cpu(12_345_678) == "12345.678"
