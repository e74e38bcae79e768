"""A cluster goes from the files of a release to this tree and back, while commands run."""

import itertools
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
from tests.release import files
from tests.rigs.prismctl_up import CHECKOUT, LocalDaemons

pytestmark = pytest.mark.timeout(1200)

#: Upgraded first, as in docs/operations/maintenance.md. After them, there is still a way back.
_FIRST = ("control1", "control2")
#: After the upgrade of this control node, there is no way back.
_LAST = "control3"
_OTHERS = ("agent1", "agent2", "gateway")
_COUNT = "i=0; until [ -e /tmp/end ]; do i=$((i + 1)); echo $i; sleep 0.05; done; exit 7"


def _prismctl(cluster: LocalDaemons, installation: Path, *arguments: str) -> str:
    cluster.installation = installation
    return cluster.prismctl(*arguments)


def _change(cluster: LocalDaemons, installation: Path, *names: str) -> None:
    """Replace daemons by those of an installation, one after the other."""
    cluster.installation = installation
    for name in names:
        cluster.end(name, signal.SIGTERM)
        cluster.up()
        assert str(installation) in " ".join(psutil.Process(cluster.pid(name)).cmdline())


@pytest.fixture(params=["wheels", "package"])
def release(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """A virtual environment with the wheels or the Debian package of the release."""
    if request.param == "wheels":
        subprocess.run([sys.executable, "-m", "venv", made := tmp_path / "release"], check=True)
        # The Linux wheel of 0.1.0 does not contain the SDK.
        wheels = (files.sdk_wheel(), files.linux_wheel())
        subprocess.run([made / "bin/pip", "install", "-q", *wheels], check=True)
        return made
    # The package is only unpacked. `make install-test` installs it.
    subprocess.run(["dpkg-deb", "-x", files.package(), tmp_path / "package"], check=True)
    made = tmp_path / "package/opt/prism"
    for program in made.glob("bin/prism*"):
        program.write_text(program.read_text().replace("/opt/prism", str(made)))
    return made


@pytest.fixture
def cluster(tmp_path: Path, release: Path) -> Iterator[LocalDaemons]:
    # In the checkout, Python could import its packages instead of the installed ones.
    made = LocalDaemons(tmp_path / "run", agents=2, prefix=("env", "--chdir=/"))
    made.installation = release
    with made:
        yield made
        made.installation = CHECKOUT
        for log in made.directory.glob("*.log"):
            assert "Traceback" not in log.read_text(errors="replace")


def _work(prism: Prism, end: threading.Event) -> int:
    """Run commands in new sandboxes until the end. Return their number."""
    for number in itertools.count():
        if end.is_set():
            return number
        with prism.create() as sandbox:
            assert sandbox.exec(["echo", str(number)]).stdout == f"{number}\n"
    raise AssertionError


def _check_saved(cluster: LocalDaemons, installation: Path) -> None:
    """Use what the release has saved, with the client of an installation."""
    for option in ("--snapshot=saved", "--volume=data:/data"):
        script = "cat /saved /data/saved 2>/dev/null; true"
        _prismctl(cluster, installation, "create", "user", option)
        assert _prismctl(cluster, installation, "exec", "user", "sh", "-c", script) == "kept\n"
        _prismctl(cluster, installation, "rm", "-f", "user")


def _command_version(installation: Path) -> int:
    code = "from prism_control.state.commands import VERSION; print(VERSION)"
    return int(subprocess.check_output([installation / "bin/python3", "-c", code], cwd="/"))


def test_commands_go_on_through_an_upgrade_and_back(cluster: LocalDaemons, release: Path) -> None:
    for words in (
        ("volume", "create", "data"),
        ("run", "--volume=data:/data", "sh", "-c", "echo kept > /data/saved"),
        ("create", "old"),
        ("exec", "old", "sh", "-c", "echo kept > /saved"),
        ("sandbox", "snapshot", "old", "--name=saved"),
    ):
        _prismctl(cluster, release, *words)
    steps = [(CHECKOUT, _FIRST), (release, _FIRST), (CHECKOUT, (*_FIRST, _LAST, *_OTHERS))]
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
                _change(cluster, installation, *names)
                sandboxes.append(prism.create())
                counters.append(sandboxes[-1].start_exec(_COUNT))
                for client in (release, CHECKOUT):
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
