"""Agents on the machine of a control node."""

import contextlib
from pathlib import Path

import pytest

from prism_agent.storage.directory import DataDirectory
from tests.rigs.node_provider import Provider


def test_only_the_administrator_allows_agents_and_chooses_their_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    local = Provider("local", {})
    monkeypatch.delenv("LOCAL_NODES_DIRECTORY", raising=False)
    assert "this control node does not run agents itself" in local.fail("start", "cpu-1")
    monkeypatch.setenv("LOCAL_NODES_DIRECTORY", str(tmp_path))
    for option in ("network_volumes", "log_file", "control"):
        assert "there is no option" in local.fail("start", "cpu-1", options={option: "/etc"})
    assert not list(tmp_path.iterdir())


def test_a_directory_stays_until_its_sandboxes_are_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    local = Provider("local", {})
    monkeypatch.setenv("LOCAL_NODES_DIRECTORY", str(tmp_path))
    with contextlib.closing(DataDirectory(tmp_path / "cpu-1")):  # as an agent that is dying
        assert "may have left sandboxes" in local.fail("stop", "cpu-1")
    local.succeed("stop", "cpu-1")
    assert not list(tmp_path.iterdir())


def test_agents_import_no_modules_from_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "prism_agent.py").write_text("raise SystemExit('the wrong module')")
    (tmp_path / "cpu-1").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LOCAL_NODES_DIRECTORY", str(tmp_path))
    Provider("local", {}).succeed("stop", "cpu-1")
    assert not (tmp_path / "cpu-1").exists()
