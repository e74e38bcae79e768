"""Runnable trees of earlier commits, taken from git and kept in `build/releases`.

    old = releases.built(releases.RELEASED)
    run_program(old.program("prismctl"), "--version", env=old.environment())

A tree has a virtual environment of its own. It finds the code of its commit, and borrows all other
packages from the environment of the tests, so nothing is downloaded.
"""

import contextlib
import fcntl
import os
import shutil
import sys
import sysconfig
import tomllib
import venv
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.rigs.programs import ROOT, run_program

#: The commit of release 0.1.0, which writes data format 2.
RELEASED: Final = "e53e062c9"
#: For each earlier data format, a commit that writes it. docs/stability.md has the same table.
FORMATS: Final = {1: "ba4d7234f", 2: RELEASED}

_CACHE: Final = ROOT / "build/releases"
#: Only against a hang: the compiler needs about ten seconds on an idle machine.
_BUILD_TIMEOUT_S: Final = 280


@dataclass(frozen=True)
class Release:
    """A checkout of an earlier commit, as `make install` leaves it. Tests must not change it."""

    root: Path

    @property
    def installation(self) -> Path:
        """The virtual environment, such as for `LocalDaemons.installation`."""
        return self.root / ".venv"

    def program(self, name: str) -> Path:
        """Return the path of python, prismctl, prismd, prism-agent or prism-gateway."""
        return self.installation / "bin" / name

    def environment(self) -> dict[str, str]:
        """Return the environment of this process, changed so that it finds the old programs."""
        variables = {name: text for name, text in os.environ.items() if name != "PYTHONPATH"}
        return variables | {"PATH": f"{self.installation / 'bin'}:{os.environ['PATH']}"}


def source(commit: str) -> Path:
    """Return a directory with the files of a commit. Tests must not change it."""
    root = _CACHE / commit
    done = root / ".extracted"
    with _lock(f"{commit}.source"):
        if not done.exists():
            _check_history(commit)
            shutil.rmtree(root, ignore_errors=True)
            root.mkdir()
            archive = root / "source.tar"
            run_program("git", "archive", "--output", archive, commit, cwd=ROOT)
            run_program("tar", "--no-same-owner", "--no-same-permissions", "-xf", archive, cwd=root)
            archive.unlink()
            done.touch()
    return root


def built(commit: str) -> Release:
    """Return a runnable tree of a commit. Only the first call compiles its C programs."""
    release = Release(source(commit))
    done = release.installation / "built-for"
    # The environment has absolute paths, so it is made again after the checkout has moved.
    paths = f"{release.root}\n{release.root / 'proto'}\n{sysconfig.get_path('purelib')}\n"
    with _lock(f"{commit}.build"):
        if not done.exists() or done.read_text() != paths:
            hook = release.root / "hatch_build.py"
            run_program(sys.executable, hook, timeout_s=_BUILD_TIMEOUT_S)
            _make_environment(release, paths)
            done.write_text(paths)
    return release


def _make_environment(release: Release, paths: str) -> None:
    venv.create(release.installation, clear=True, symlinks=True)
    # Python does not read the .pth files of a directory that a .pth file names. So the old
    # programs cannot import today's code, not even a module that they lack.
    (packages,) = release.installation.glob("lib/python*/site-packages")
    (packages / "release.pth").write_text(paths)
    project = tomllib.loads((release.root / "pyproject.toml").read_text(encoding="utf-8"))
    for name, entry_point in project["project"]["scripts"].items():
        module, _, function = entry_point.partition(":")
        script = release.program(name)
        script.write_text(
            f"#!{release.program('python')}\n"
            f"from {module} import {function}\n"
            f"raise SystemExit({function}())\n"
        )
        script.chmod(0o755)


def _check_history(commit: str) -> None:
    found = run_program("git", "cat-file", "-e", f"{commit}^{{commit}}", cwd=ROOT, status=None)
    if found.returncode != 0:
        raise LookupError(
            f"this checkout lacks the commit {commit}, which the tests of compatibility need. "
            f"In a shallow clone, run `git fetch --unshallow`. git said: {found.stderr.strip()}"
        )


@contextlib.contextmanager
def _lock(name: str) -> Iterator[None]:
    """Keep the other workers of pytest out during the block."""
    _CACHE.mkdir(parents=True, exist_ok=True)
    with (_CACHE / f"{name}.lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
