"""A mirror of Debian packages without a network: a directory for any HTTP server."""

import fcntl
import os
import shutil
import subprocess
from pathlib import Path
from typing import Final

_KEPT: Final = Path("/var/cache/prism-tests")


def package_mirror(package: str) -> Path:
    """Return a directory with a package and all that it depends on; needs root.

    The first call on a machine downloads them from the machine's own package sources. In
    /etc/apt/sources.list, write `deb [trusted=yes] http://ADDRESS ./`.
    """
    kept = _KEPT / f"packages-{package}"
    _KEPT.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (_KEPT / f"{kept.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not kept.exists():
            unfinished = kept.with_suffix(".new")
            shutil.rmtree(unfinished, ignore_errors=True)
            _download(package, unfinished)
            (unfinished / "archives").rename(kept)
            shutil.rmtree(unfinished)
    return kept


def _download(package: str, directory: Path) -> None:
    """Write the packages and their index to the folder `archives`."""
    for name in ("lists/partial", "archives/partial"):
        (directory / name).mkdir(parents=True)
    # With an empty list of installed packages, apt downloads all dependencies.
    (directory / "status").touch()
    options = (
        f"-oDir::State::status={directory}/status",
        f"-oDir::State::lists={directory}/lists",
        f"-oDir::Cache={directory}",
        "-oAPT::Sandbox::User=root",
        "-oDebug::NoLocking=1",
    )
    archives = directory / "archives"
    for command in (
        ("apt-get", *options, "update"),
        (
            "apt-get",
            *options,
            "install",
            "-y",
            "--no-install-recommends",
            "--download-only",
            package,
        ),
        ("dpkg-scanpackages", "--multiversion", "."),
    ):
        done = subprocess.run(
            command,
            cwd=archives,
            env={**os.environ, "LC_ALL": "C"},
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode != 0:
            raise AssertionError(f"{command[0]} failed:\n{done.stderr[-2000:]}")
    (archives / "Packages").write_text(done.stdout)
