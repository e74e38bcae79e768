"""The files of the node that a sandbox sees in /sys."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.runtime.namespaces import system_view


def test_only_listed_files_of_the_current_processors_are_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = tmp_path / "host/devices/system/cpu"
    shown = tmp_path / "sys/devices/system/cpu"
    listed = {"cpu0/topology/core_id", "cpu0/cache/index0/size"}
    on_host = [host / name for name in (*listed, "cpu0/topology/ppin", "cpu0/cache/index0/new")]
    for path in (*on_host, shown / "cpu0/topology/ppin", shown / "cpu1/topology/core_id"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("1")
    monkeypatch.setattr(system_view, "_HOST", tmp_path / "host")
    system_view.SystemView(tmp_path, None).prepare()
    assert {str(path.relative_to(shown)) for path in shown.rglob("*") if path.is_file()} == listed
    assert not (shown / "cpu1").exists()


def test_controllers_can_share_a_hierarchy_after_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(system_view, "_HOST", tmp_path / "host")
    for names in (["cpu", "cpuacct"], ["cpu,cpuacct"]):
        system_view.SystemView(tmp_path, Mock(visible=Mock(return_value=names))).prepare()
    assert (tmp_path / "sys/fs/cgroup/cpu").readlink() == Path("cpu,cpuacct")


def test_controllers_can_have_their_own_hierarchies_after_a_reboot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(system_view, "_HOST", tmp_path / "host")
    for names in (["cpu,cpuacct"], ["cpu", "cpuacct"]):
        system_view.SystemView(tmp_path, Mock(visible=Mock(return_value=names))).prepare()
    assert not (tmp_path / "sys/fs/cgroup/cpu").is_symlink()
