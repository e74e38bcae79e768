"""The search for a usable runsc."""

from pathlib import Path

import pytest

from prism_agent.runtime.gvisor import release as gvisor_release
from prism_agent.runtime.gvisor.release import find_runsc


def fake_runsc(path: Path, output: str) -> Path:
    """Write a program that prints `output` when it is called with --version."""
    path.write_text(f"#!/bin/sh\n[ $1 = --version ] && printf '%s' '{output}'\n")
    path.chmod(0o755)
    return path


@pytest.fixture(autouse=True)
def no_runsc_installed(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.delenv(gvisor_release.VARIABLE, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(gvisor_release, "_INSTALL_PATHS", (str(tmp_path / "own" / "runsc"),))
    (tmp_path / "bin").mkdir()
    (tmp_path / "own").mkdir()


@pytest.mark.parametrize(
    ("output", "version"),
    [
        ("runsc version 0.0~20240729.0\nspec: 1.2.0\n", "0.0~20240729.0"),
        ("runsc version release-20250312.0\nspec: 1.1.0-rc.1\n", "release-20250312.0"),
    ],
)
def test_new_release_is_used_although_an_old_one_is_in_the_path(
    tmp_path: Path, output: str, version: str
) -> None:
    fake_runsc(tmp_path / "bin" / "runsc", "runsc version 0.0~20221219.0\n")
    path = fake_runsc(tmp_path / "own" / "runsc", output)
    assert find_runsc() == gvisor_release.Runsc(str(path), version)
