"""What a user needs for a namespace of its own, and what the agent says if it is missing."""

import os
import pwd
import shutil
from pathlib import Path

import pytest

from prism_agent.linux import user_namespace


@pytest.fixture
def user(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Let this process look like one of the user `ann` (1234), with files in a directory."""
    account = pwd.struct_passwd(("ann", "x", 1234, 1234, "", "/", "/bin/sh"))
    monkeypatch.setattr(os, "geteuid", lambda: 1234)
    monkeypatch.setattr(pwd, "getpwuid", lambda _: account)
    monkeypatch.setattr(shutil, "which", lambda name: f"/usr/bin/{name}")
    monkeypatch.setattr(user_namespace, "ID_FILES", (tmp_path / "subuid", tmp_path / "subgid"))
    for name in ("subuid", "subgid"):
        (tmp_path / name).write_text("bob:100000:65536\n")
    return tmp_path


@pytest.mark.parametrize("owner", ["ann", "1234"])
def test_user_needs_ids_in_both_files(user: Path, owner: str) -> None:
    ids = "100000-165535"
    assert f"usermod --add-subuids {ids} --add-subgids {ids} ann" in user_namespace.problem()
    (user / "subuid").write_text(f"bob:100000:65536\n{owner}:165536:65536\n")
    assert f"usermod --add-subgids {ids} ann" in user_namespace.problem()
    (user / "subgid").write_text(f"{owner}:1:10\nnonsense\n{owner}:165536:65536\n")
    assert user_namespace.problem() == ""


def test_missing_program_is_named_with_its_package(
    user: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "which", lambda _: None)
    assert "apt install uidmap" in user_namespace.problem()
