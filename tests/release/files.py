"""Finds the files of the release in the directory $RELEASE."""

import os
import platform
import subprocess
from pathlib import Path


def find(pattern: str) -> Path:
    found = list(Path(os.environ["RELEASE"]).absolute().glob(pattern))
    assert len(found) == 1, f"RELEASE must be a directory with one file {pattern}"
    return found[0]


def sdk_wheel() -> Path:
    return find("prism_sandboxes_client-*.whl")


def linux_wheel() -> Path:
    return find(f"prism_sandboxes-*_{platform.machine()}.whl")


def package(architecture: str = "") -> Path:
    own = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
    return find(f"prism-sandboxes_*_{architecture or own}.deb")
