"""`prismctl` on macOS and Windows, as far as Linux can imitate them."""

import configparser
import importlib.metadata
import os
import signal
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from prism_cli.sandbox.cp import Location, parse_location
from tests.cli.runners import Run
from tests.rigs.fakes.prism import FakePrism
from tests.rigs.forks import ROOT
from tests.rigs.programs import run_program

#: Runs prismctl without what Windows lacks. The libraries are imported first: they are those for
#: Linux.
_AS_ON_WINDOWS = """
import asyncio, os, signal, subprocess, sys
import click, grpc.aio, psutil, typer
for name in ("fcntl", "grp", "pwd", "resource", "termios", "tty", *os.environ["ABSENT"].split()):
    sys.modules[name] = None
for name in ("O_DIRECTORY", "O_NOFOLLOW", "O_PATH", "fchmod", "geteuid", "getuid", "uname"):
    delattr(os, name)
signal.SIGBREAK = signal.SIGQUIT
for name in ("SIGCONT", "SIGHUP", "SIGKILL", "SIGPIPE", "SIGQUIT", "SIGWINCH", "pthread_kill"):
    delattr(signal, name)
del asyncio.SelectorEventLoop.add_signal_handler
asyncio.new_event_loop().close()  # Python 3.14 chooses the system's kind of loop only now
sys.platform = "win32"

from prism_cli.app import app
from prism_cli.main import main

def load(group):
    for name in group.list_commands(None):
        if isinstance(command := group.get_command(None, name), click.Group):
            load(command)

load(app)
main()
"""


@pytest.fixture(scope="module")
def absent() -> str:
    """The modules of the dependencies that only Linux gets."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    marked = {
        canonicalize_name(each.name)
        for each in map(Requirement, project["dependencies"])
        if each.marker and not each.marker.evaluate({"sys_platform": "win32"})
    }
    return " ".join(
        module
        for module, names in importlib.metadata.packages_distributions().items()
        if marked >= set(map(canonicalize_name, names))
    )


@pytest.fixture
def windows(environment: dict[str, str], fake: FakePrism, absent: str) -> list[str]:
    """The command line of `prismctl`."""
    assert "uvloop" in absent
    fake.put("web")
    environment.update(ABSENT=absent, PYTHONWARNINGS="")
    return [sys.executable, "-c", _AS_ON_WINDOWS]


def test_a_command_gets_input_on_windows(windows: list[str], environment: dict[str, str]) -> None:
    command = [*windows, "exec", "-i", "web", "cat"]
    assert subprocess.check_output(command, env=environment, input=b"a\r\n\x1a") == b"a\r\n\x1a"


def test_a_signal_ends_forwarding_on_windows(
    windows: list[str], environment: dict[str, str]
) -> None:
    command = [*windows, "sandbox", "forward", "web", "0:80"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        process.send_signal(signal.SIGTERM)
    assert b"127.0.0.1" in line
    assert process.returncode == 128 + signal.SIGTERM


@pytest.mark.parametrize(
    ("system", "words", "needed"),
    [
        ("darwin", "up", "Linux; to use one on other machines: prismctl login"),
        ("darwin", "down", "Linux;"),
        ("darwin", "status", "Linux;"),
        ("darwin", "bench", "Linux;"),
        ("darwin", "bench episodes", "Linux;"),
        ("win32", "ssh setup", "Linux or macOS; run it in WSL"),
        ("win32", "docker serve", "Linux or macOS;"),
        ("win32", "exec -it web sh", "Linux or macOS; use prismctl exec -i without -t"),
    ],
)
def test_a_command_says_which_system_it_needs(
    inline: Run, monkeypatch: pytest.MonkeyPatch, system: str, words: str, needed: str
) -> None:
    inline(words.split()[0], "--help")  # imports its modules
    with monkeypatch.context() as patch:
        patch.setattr("prism_cli.systems.sys", type("sys", (), {"platform": system}))
        done = inline(*words.split(), status=None)
    assert done.returncode
    assert f"needs {needed}" in done.stderr.decode()


def test_a_drive_is_no_sandbox_on_windows(monkeypatch: pytest.MonkeyPatch) -> None:
    assert parse_location("c:/data") == Location("c", "/data")
    monkeypatch.setattr("prism_cli.sandbox.cp.sys", type("sys", (), {"platform": "win32"}))
    assert parse_location("c:/data") == Location("", "c:/data")
    assert parse_location("web:/data") == Location("web", "/data")


def test_the_wheel_for_all_systems_has_only_prismctl_and_the_sdk(tmp_path: Path) -> None:
    build = (sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path)
    variables = os.environ | {"PRISM_WHEEL": "prismctl", "CC": "false"}
    run_program(*build, cwd=ROOT, env=variables)
    [path] = tmp_path.glob("*-py3-none-any.whl")
    with zipfile.ZipFile(path) as wheel:
        *packages, metadata = sorted({name.partition("/")[0] for name in wheel.namelist()})
        scripts = configparser.ConfigParser()
        scripts.read_string(wheel.read(f"{metadata}/entry_points.txt").decode())
    sdk = {"prism", "prism_client", "prism_contract", "prism_formats"}
    assert set(packages) == {"prism_cli", "prism_daemon_base", *sdk}
    assert list(scripts["console_scripts"]) == ["prismctl"]
