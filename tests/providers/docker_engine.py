"""For frameworks that use Docker: `prismctl docker serve`, and an image with the framework."""

import contextlib
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import needs
from tests.rigs.image_builder import DEBIAN_PATH, cached, install_debian

#: The image that `start_engine` imports: Debian, with the Python and the packages of this test.
BASE = "framework-base:1"
_PACKAGES = ("ca-certificates", "curl", "git", "python3", "tini", "tmux")


def docker(*arguments: str | Path) -> str:
    """Run Docker's CLI, and return its output."""
    done = subprocess.run(["docker", *arguments], stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.strip()


@contextlib.contextmanager
def start_engine(directory: Path) -> Iterator[None]:
    """Let `DOCKER_HOST` of this process lead to the cluster, which gets the image `BASE`."""
    needs.root.check()
    needs.programs("docker").check()
    with serve(directory):
        _import_base(directory / "root.tar")
        yield


@contextlib.contextmanager
def serve(directory: Path) -> Iterator[None]:
    """Let `DOCKER_HOST` of this process lead to the cluster."""
    command = ["prismctl", "docker", "serve", f"--socket={directory / 'socket'}"]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as engine,
        pytest.MonkeyPatch.context() as patch,
    ):
        try:
            for setting in shlex.split(engine.stdout.readline())[1:]:
                patch.setenv(*setting.split("=", 1))
            yield
        finally:
            engine.terminate()


def _import_base(archive: Path) -> None:
    debian = cached("frameworks-1", lambda path: install_debian(path / "root.tar", _PACKAGES))
    shutil.copy(debian / "root.tar", archive)
    python = os.path.realpath(sys.executable)
    # A Python of pyenv or uv is not in Debian. Its directory can be below /root.
    own = [] if python.startswith("/usr/bin/") else [sys.base_prefix]
    unused = [f"--exclude={sysconfig.get_path('stdlib')}/{it}" for it in ("test", "site-packages")]
    packages = sysconfig.get_path("purelib")
    moves = [f"--transform=s,^{packages},opt/packages,S"]
    moves += (f"--transform=s,^{each},opt/python,S" for each in own)
    subprocess.run(["tar", "-rPf", archive, *unused, *moves, packages, *own], check=True)
    settings = (
        f"ENV PATH=/opt/python/bin:{DEBIAN_PATH['PATH']} LD_LIBRARY_PATH=/opt/python/lib "
        "PYTHONHOME=" + ("/opt/python" if own else "/usr") + " PYTHONPATH=/opt/packages"
    )
    docker("import", "--change", settings, archive, BASE)
    archive.unlink()
