"""Runs a command with a cluster whose whole internet is a mirror in another network namespace.

The mirror stands for Docker Hub, Debian and example.org. The cluster has the usual ports, so the
commands of docs/guides/agent-code.md run as they are. This needs root.
"""

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests.rigs.prismctl_up import USUAL_API
from tests.rigs.programs import ROOT
from tests.suite import network, packages
from tests.suite.daemons import SuiteDaemons
from tests.suite.needs import find_needs

_LOGS: Final = ROOT / "build/providers/desktop-logs"
_LINK: Final = network.Link(round_trip_ms=0, megabits=2000)
_PAGE: Final = "<!DOCTYPE html><title>Example Domain</title><h1>Example Domain</h1>"


def prepare(command: list[str]) -> int:
    """Download the packages of the Dockerfile, and go on without this machine's network."""
    with tempfile.TemporaryDirectory(prefix="prism-desktop-") as folder:
        site = Path(folder, "site")
        needs = find_needs(ROOT / "docs/examples/desktop")
        packages.fill(site, needs, has_small_index=True, recommends=False)
        (site / "index.html").write_text(_PAGE)
        again = (sys.executable, "-m", __spec__.name, "--isolated", folder)
        with subprocess.Popen((*network.ISOLATED, *again, *command)) as process:
            signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        return process.returncode


def run(folder: Path, command: list[str]) -> int:
    """Start the mirror and the cluster, and return the exit status of the command."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    os.environ["XDG_CONFIG_HOME"] = str(folder)  # keeps the tokens of the user apart
    _LOGS.mkdir(parents=True, exist_ok=True)
    network.connect(folder, _LINK)
    with network.mirror(folder / "site", _LOGS, _LINK), SuiteDaemons(folder / "run", _LOGS):
        environment = os.environ | {"PRISM_API": USUAL_API}
        environment.pop("PYTHONPATH", None)
        return subprocess.call(command, env=environment)


if __name__ == "__main__":
    if sys.argv[1] == "--isolated":
        sys.exit(run(Path(sys.argv[2]), sys.argv[3:]))
    sys.exit(prepare(sys.argv[1:]))
