"""Settings of the daemons: sources and their order, types, and error messages."""

import json
from pathlib import Path

import click
import pytest

from prism_agent.main import command as agent
from prism_control.main import command as control
from prism_daemon_base import settings

SEEN: dict[str, object] = {}


@click.command(name="demo")
@click.option("--name", default="default")
@click.option("--queue-size", type=int, default=1)
@click.option("--label", multiple=True)
@settings.boolean_option("--batching-enabled", True, "Batch.")
@settings.common_options
def demo(**flags: object) -> int:
    SEEN.update(flags)
    return 0


def _run(*argv: str) -> dict[str, object]:
    assert settings.run(demo, argv) == 0
    return dict(SEEN)


def test_order_is_flag_then_environment_then_file_then_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "demo.toml"
    path.write_text('name = "file"\nlabel = ["a=b", "c=d"]')
    assert _run()["name"] == "default"
    assert _run("--config", str(path))["label"] == ("a=b", "c=d")
    monkeypatch.setenv("PRISM_CONFIG", str(path))
    assert _run()["name"] == "file"
    monkeypatch.setenv("PRISM_NAME", "environment")
    monkeypatch.setenv("PRISM_BATCHING_ENABLED", "false")
    assert _run()["name"] == "environment"
    assert _run()["batching_enabled"] is False
    assert _run("--name=flag")["name"] == "flag"
    assert _run("--batching-enabled", "--name=flag")["batching_enabled"] is True


@pytest.mark.parametrize("value", ["0.3.1", "1"])
def test_a_version_in_the_environment_does_not_stop_a_daemon(
    value: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PRISM_VERSION", value)
    assert _run(f"--name={value}")["name"] == value


def _other_value(option: click.Parameter) -> str | int | bool:
    """Return a valid value that is not the default."""
    if isinstance(option.type, click.Choice):
        return str(next(choice for choice in option.type.choices if choice != option.default))
    if option.type.name == "boolean":
        return not option.default
    return 7 if option.type.name.startswith("integer") else "some=text"


@pytest.mark.parametrize("daemon", [agent, control], ids=["agent", "control"])
def test_every_daemon_flag_has_the_same_value_from_file_and_command_line(
    daemon: click.Command, tmp_path: Path
) -> None:
    for option in daemon.params:
        if option.name in ("config", "version") or option.hidden:
            continue
        (flag,) = option.opts
        value = _other_value(option)
        text = json.dumps(value)  # JSON and TOML write these types in the same way
        path = tmp_path / "daemon.toml"
        path.write_text(f"{flag.removeprefix('--')} = {text}\n")
        given = flag if value is True else f"{flag}={str(value).lower()}"
        by_flag, by_file, by_default = (
            daemon.make_context("daemon", argv).params
            for argv in ([given], [f"--config={path}"], [])
        )
        assert by_file == by_flag != by_default, flag


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("nmae = 'x'", "line 1: unknown key 'nmae'"),
        ("queue-size = true", "--queue-size"),
        ("[name]\nx = 1", "name: must be a string"),
        ("name = ", "not a valid TOML file"),
        ("\xff", "line 1: is not UTF-8 text"),
    ],
)
def test_invalid_file_prints_one_line_and_exits_with_2(
    content: str, words: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "bad.toml"
    path.write_bytes(content.encode("latin-1"))
    assert settings.run(demo, [f"--config={path}"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("demo: ")
    assert words in line
