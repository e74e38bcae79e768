"""A cluster goes from the files of a release to this tree and back, while commands run."""

import itertools
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest

from prism_client import Prism
from prism_control.state.commands import VERSION
from tests.integration.harness import ROOT
from tests.ports import free_port_base
from tests.release import files

pytestmark = pytest.mark.timeout(1200)

_TREE = ROOT / ".venv"
#: Upgraded first, as in docs/operations/maintenance.md. After them, there is still a way back.
_FIRST = ("control1", "control2")
#: After the upgrade of this control node, there is no way back.
_LAST = "control3"
_OTHERS = ("agent1", "agent2", "gateway")
_COUNT = "i=0; until [ -e /tmp/end ]; do i=$((i + 1)); echo $i; sleep 0.05; done; exit 7"


class Cluster:
    """A local cluster whose daemons can come from different installations."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        base = free_port_base()
        self._environment = os.environ | {
            "PRISM_RUN_DIR": str(directory),
            "PRISM_PORT_BASE": str(base),
        }
        self.api = ",".join(f"127.0.0.1:{base + 10 + number}" for number in range(3))

    def prismctl(self, installation: Path, *arguments: str) -> str:
        done = subprocess.run(
            [installation / "bin/prismctl", *arguments],
            env=self._environment | {"PRISM_API": self.api},
            cwd="/",
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def _process(self, name: str) -> psutil.Process:
        return psutil.Process(json.loads((self._directory / f"{name}.json").read_text())["pid"])

    def change(self, installation: Path, *names: str) -> None:
        """Replace daemons by those of an installation, one after the other."""
        for name in names:
            process = self._process(name)
            process.send_signal(signal.SIGTERM)
            process.wait(60)
            self.prismctl(installation, "up")
            assert str(installation) in " ".join(self._process(name).cmdline())

    def logs(self) -> str:
        return "".join(each.read_text(errors="replace") for each in self._directory.glob("*.log"))


@pytest.fixture(params=["wheels", "package"])
def release(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A virtual environment with the wheels or the Debian package of the release."""
    if request.param == "wheels":
        subprocess.run([sys.executable, "-m", "venv", made := tmp_path / "release"], check=True)
        subprocess.run([made / "bin/pip", "install", "-q", *files.linux_wheels()], check=True)
        return made
    # The package is only unpacked. `make install-test` installs it.
    subprocess.run(["dpkg-deb", "-x", files.package(), tmp_path / "package"], check=True)
    made = tmp_path / "package/opt/prism"
    for program in made.glob("bin/prism*"):
        program.write_text(program.read_text().replace("/opt/prism", str(made)))
    return made


@pytest.fixture
def cluster(tmp_path: Path, release: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path / "run")
    try:
        made.prismctl(release, "up")
        yield made
        assert "Traceback" not in made.logs()
    finally:
        made.prismctl(_TREE, "down")


def _work(prism: Prism, end: threading.Event) -> int:
    """Run commands in new sandboxes until the end. Return their number."""
    for number in itertools.count():
        if end.is_set():
            return number
        with prism.create() as sandbox:
            assert sandbox.exec(["echo", str(number)]).stdout == f"{number}\n"
    raise AssertionError


def _check_saved(cluster: Cluster, installation: Path) -> None:
    """Use what the release has saved, with the client of an installation."""
    for option in ("--snapshot=saved", "--volume=data:/data"):
        script = "cat /saved /data/saved 2>/dev/null; true"
        cluster.prismctl(installation, "create", "user", option)
        assert cluster.prismctl(installation, "exec", "user", "sh", "-c", script) == "kept\n"
        cluster.prismctl(installation, "rm", "-f", "user")


def _command_version(installation: Path) -> int:
    code = "from prism_control.state.commands import VERSION; print(VERSION)"
    return int(subprocess.check_output([installation / "bin/python3", "-c", code], cwd="/"))


def test_commands_go_on_through_an_upgrade_and_back(cluster: Cluster, release: Path) -> None:
    for words in (
        ("volume", "create", "data"),
        ("run", "--volume=data:/data", "sh", "-c", "echo kept > /data/saved"),
        ("create", "old"),
        ("exec", "old", "sh", "-c", "echo kept > /saved"),
        ("sandbox", "snapshot", "old", "--name=saved"),
    ):
        cluster.prismctl(release, *words)
    steps = [(_TREE, _FIRST), (release, _FIRST), (_TREE, (*_FIRST, _LAST, *_OTHERS))]
    # Control nodes cannot go back once the log may have commands that the release does not know.
    is_same = _command_version(release) == VERSION
    steps.append((release, (*_OTHERS, *_FIRST, _LAST) if is_same else _OTHERS))
    end = threading.Event()
    with Prism(cluster.api, request_timeout=120) as prism, ThreadPoolExecutor() as threads:
        sandboxes = [prism.connect("old")]
        counters = [sandboxes[0].start_exec(_COUNT)]
        work = threads.submit(_work, prism, end)
        try:
            for installation, names in steps:
                cluster.change(installation, *names)
                sandboxes.append(prism.create())
                counters.append(sandboxes[-1].start_exec(_COUNT))
                for client in (release, _TREE):
                    _check_saved(cluster, client)
        finally:
            end.set()
        assert work.result() > 0
        for sandbox, counter in zip(sandboxes, counters, strict=True):
            sandbox.exec("touch /tmp/end")
            result = counter.wait()
            numbers = list(map(int, result.stdout.split()))
            assert result.exit_code == 7
            assert numbers == list(range(1, len(numbers) + 1))
