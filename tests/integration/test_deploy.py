"""Tests of the scripts in deploy/: files of other users, interrupted runs, and repeated runs."""

from __future__ import annotations

import importlib.util
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType

import pytest

from tests import needs
from tests.rigs.agent import unprivileged
from tests.rigs.ports import free_port_base
from tests.rigs.programs import checked, run_program

ROOT = Path(__file__).parent.parent.parent
TIMEOUT_S = 60


class Checkout:
    """A copy of the repository with only the scripts. The test provides the programs they call."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.run = root / ".run"
        self.programs = root / "programs"
        self.programs.mkdir()
        shutil.copytree(ROOT / "deploy", root / "deploy")
        shutil.copytree(ROOT / "prism_cli/local", root / "prism_cli/local")
        shutil.copy(ROOT / "Makefile", root)

    def program(self, path: str, *lines: str) -> None:
        """Write a shell script."""
        file = self.root / path
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("\n".join(("#!/bin/sh", *lines, "")))
        file.chmod(0o755)

    @property
    def environment(self) -> dict[str, str]:
        kept = {k: v for k, v in os.environ.items() if not k.startswith(("PRISM_", "MAKE"))}
        return kept | {
            "PATH": f"{self.programs}:{os.environ['PATH']}",
            "PYTHON": str(self.programs / "python3"),
            # Swap space would belong to the whole machine.
            "PRISM_ZRAM": "false",
        }

    def call(self, *command: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        return run_program(
            *command, status=status, cwd=self.root, env=self.environment, timeout_s=TIMEOUT_S
        )

    def cluster(self) -> ModuleType:
        """Return the module of the copy that runs its cluster."""
        spec = importlib.util.spec_from_file_location(
            "local_cluster", self.root / "prism_cli/local/cluster.py"
        )
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        return module

    @contextmanager
    def daemon(self, name: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run a process with a record that makes it a daemon of the cluster."""
        self.run.mkdir(exist_ok=True)
        (self.run / "settings").write_text('{"base": null}')
        with subprocess.Popen(("sleep", "600")) as process:
            record = {"pid": process.pid, "start_time": self.cluster().start_time(process.pid)}
            (self.run / f"{name}.json").write_text(json.dumps(record))
            try:
                yield process
            finally:
                process.kill()


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Checkout:
    monkeypatch.delenv("PRISM_RUN_DIR", raising=False)
    return Checkout(tmp_path)


# ── make up, make down ───────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize("command", ["up", "down"])
def test_directory_with_other_files_is_rejected(checkout: Checkout, command: str) -> None:
    checkout.run.mkdir()
    (checkout.run / "notes").write_text("mine")
    prismctl = str(Path(sys.executable).with_name("prismctl"))
    result = checkout.call("env", f"PRISM_RUN_DIR={checkout.run}", prismctl, command, status=1)
    assert "set PRISM_RUN_DIR to a new directory" in " ".join(result.stderr.split())
    assert [path.name for path in checkout.run.iterdir()] == ["notes"]


def test_a_directory_in_which_others_can_put_links_is_rejected(checkout: Checkout) -> None:
    checkout.run.mkdir()
    checkout.run.chmod(0o777)
    target = checkout.run.with_name("target")
    (checkout.run / "settings.new").symlink_to(target)
    prismctl = str(Path(sys.executable).with_name("prismctl"))
    variables = (f"PRISM_RUN_DIR={checkout.run}", f"PRISM_PORT_BASE={free_port_base()}")
    result = checkout.call("env", *variables, prismctl, "up", status=1)
    assert "other users can write" in " ".join(result.stderr.split())
    assert not target.exists()


def test_down_keeps_files_that_up_did_not_write(
    checkout: Checkout, capsys: pytest.CaptureFixture[str]
) -> None:
    with checkout.daemon("control1"):
        (checkout.run / "control1").mkdir()
        for name in ("control1/data", "control1.log", "notes", "notes.json", "control1.txt"):
            (checkout.run / name).write_text("{}")
        checkout.cluster().down(deletes_data=True)
    left = sorted(path.name for path in checkout.run.iterdir())
    # The settings are kept, so that `up` accepts the directory. It may then use other ports.
    assert left == ["control1.txt", "notes", "notes.json", "settings"]
    cluster = checkout.cluster()
    assert cluster.port_base(cluster.read_settings()) is None
    output = capsys.readouterr().out
    assert f"{checkout.run} was kept, because it contains control1.txt, notes, notes.json" in output


def test_down_stops_all_daemons_even_if_an_agent_cannot_delete_its_sandboxes(
    checkout: Checkout, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkout.program(".venv/bin/prism-agent", "case $1 in *agent1) exec sleep 600 ;; esac")
    cluster = checkout.cluster()
    monkeypatch.setattr(cluster, "PURGE_TIMEOUT_S", 0.2)
    with checkout.daemon("agent1") as first, checkout.daemon("control1") as second:
        with pytest.raises(cluster.ClusterError, match="agent1: prism-agent did not end within"):
            cluster.down()
        assert first.wait() == -signal.SIGTERM
        assert second.wait() == -signal.SIGTERM
    assert (checkout.run / "agent1.json").exists()


def test_cluster_of_another_user_is_rejected() -> None:
    needs.root.check()
    with unprivileged.home() as home:
        checkout = Checkout(home)
        checkout.run.mkdir(mode=0o700)
        (checkout.run / "settings").write_text('{"base": null}')
        done = subprocess.run(
            ("/usr/bin/python3", "prism_cli/local/cluster.py"),
            cwd=home,
            env=checkout.environment,
            user=unprivileged.UID,
            group=unprivileged.UID,
            extra_groups=[],
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        expected = f"cluster: {checkout.run} belongs to root: run this as root, or with sudo\n"
        assert checked(done, 1).stderr == expected


def test_without_a_checkout_the_programs_are_beside_prismctl_and_the_data_is_the_users(
    checkout: Checkout, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.rmtree(checkout.root / "deploy")
    for name in ("prismctl", "prismd"):
        checkout.program(f"opt/bin/{name}")
    (checkout.programs / "prismctl").symlink_to(checkout.root / "opt/bin/prismctl")
    monkeypatch.setattr("sys.argv", [str(checkout.programs / "prismctl")])
    monkeypatch.setenv("HOME", str(checkout.root))
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    cluster = checkout.cluster()
    assert checkout.root / "opt/bin" == cluster.BIN
    assert checkout.root / ".local/state/prism-cluster" == cluster.RUN
    assert cluster.down_command() == "prismctl down"
    assert cluster.delete_command() == "prismctl down --delete-data"


def test_make_down_works_without_the_virtual_environment(checkout: Checkout) -> None:
    with checkout.daemon("control1") as process:
        checkout.call("make", "down")
        assert process.wait() == -signal.SIGTERM
    assert checkout.run.exists()
    checkout.call("make", "delete-data")
    assert not checkout.run.exists()
    assert "No cluster is running." in checkout.call("make", "down").stdout


def test_make_clean_keeps_the_files_of_an_agent_that_it_could_not_clean_up(
    checkout: Checkout,
) -> None:
    with checkout.daemon("agent1"):
        done = checkout.call("make", "clean", status=2)
    assert "run `make install` first" in done.stderr
    assert (checkout.run / "agent1.json").exists()


# ── install.sh ───────────────────────────────────────────────────────────────────────────────────


@pytest.fixture
def installed(checkout: Checkout) -> Checkout:
    """A checkout in which install.sh has run, with a fake python3."""
    checkout.program("programs/apt-get", "exit 1")
    checkout.program(
        "programs/python3",
        'case "$*" in',
        '"-m venv .venv")',
        "  mkdir -p .venv/bin",
        '  cp "$0" .venv/bin/python',
        '  echo "#!$PWD/.venv/bin/python3" >.venv/bin/pip ;;',
        '"-m pip --version") test -e .venv/bin/pip ;;',
        "esac",
    )
    first = checkout.call("deploy/install.sh")
    assert first.stderr == ""
    assert "creating a virtual environment in .venv" in first.stdout
    return checkout


@needs.root
def test_install_with_sudo_leaves_all_files_to_the_owner(installed: Checkout) -> None:
    uid = unprivileged.UID
    with unprivileged.home() as home:
        checkout = Checkout(home)
        shutil.copytree(installed.programs, checkout.programs, dirs_exist_ok=True)
        checkout.program("package/module.py")
        checkout.call("chown", "-R", str(uid), ".")
        checkout.call("env", f"SUDO_UID={uid}", f"SUDO_GID={uid}", "deploy/install.sh")
        assert (home / "package/__pycache__").is_dir()
        assert {each.stat().st_uid for each in home.rglob("*")} == {uid}


def test_install_replaces_only_an_environment_without_pip_or_of_a_copied_repository(
    installed: Checkout,
) -> None:
    again = installed.call("deploy/install.sh")
    assert again.stdout == ""
    assert again.stderr == ""

    (installed.root / ".venv" / ".installed-run").unlink()
    (installed.root / ".venv" / "bin" / "pip").unlink()
    installed.call("deploy/install.sh")
    assert (installed.root / ".venv" / "bin" / "pip").exists()

    copy = installed.root / "copy"
    copy.mkdir()
    for name in ("deploy", ".venv"):
        shutil.copytree(installed.root / name, copy / name)
    installed.call("copy/deploy/install.sh")
    assert f"#!{copy}/" in (copy / ".venv" / "bin" / "pip").read_text()
