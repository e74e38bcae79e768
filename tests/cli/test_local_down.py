"""`prismctl down --delete-data` leaves nothing in the user's settings."""

import os
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from prism_cli.local import cluster
from prism_contract import operator_file
from tests.cli.runners import Run


def test_only_the_links_of_this_cluster_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    (links := operator_file.links_directory()).mkdir(parents=True)
    for name in ("first", "second"):
        (tmp_path / name).mkdir()
        (links / name).symlink_to(tmp_path / name / "control1/operator.json")
    monkeypatch.setattr(cluster, "RUN", tmp_path / "first")
    cluster.write_settings({"base": None})
    cluster.delete_files()
    assert [each.name for each in links.iterdir()] == ["second"]
    monkeypatch.setattr(cluster, "RUN", tmp_path / "second")
    cluster.write_settings({"base": None})
    cluster.delete_files()
    assert not operator_file.config_directory().exists()


def test_the_daemon_of_another_user_is_not_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "agent1.json").touch()
    monkeypatch.setattr(cluster, "RUN", tmp_path)
    monkeypatch.setattr("os.geteuid", lambda: tmp_path.stat().st_uid + 1)
    with pytest.raises(cluster.ClusterError, match="run this as "):
        cluster.stop("agent1")


def test_root_does_not_stop_the_sandboxes_of_a_users_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "RUN", tmp_path)
    cluster.write_settings({"base": None})
    if os.geteuid() == 0:
        os.chown(tmp_path / "settings", 1000, -1)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    with pytest.raises(cluster.ClusterError, match="stop it without sudo"):
        cluster.down()


def test_only_a_finished_down_is_not_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A second `make clean` has no prism-agent."""
    monkeypatch.setattr(cluster, "RUN", tmp_path)
    cluster.write_settings({"base": None})
    (tmp_path / "agent1.json").write_text('{"pid": 99999999, "start_time": null}')
    stop = Mock(side_effect=[cluster.ClusterError("busy"), None])
    monkeypatch.setattr(cluster, "end_sandboxes", stop)
    monkeypatch.setattr(cluster, "NODES", tmp_path / "nodes")
    with pytest.raises(cluster.ClusterError, match="busy"):
        cluster.down()
    cluster.down()
    cluster.down()
    assert stop.call_count == 2


def test_the_script_of_make_down_needs_no_packages() -> None:
    load = f"import runpy; runpy.run_path({cluster.__file__!r})"
    subprocess.run([sys.executable, "-I", "-S", "-c", load], check=True)


def test_a_daemon_that_ended_before_its_record_was_written_does_not_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "agent1.json").write_text('{"pid": 99999999, "start_time": null}')
    monkeypatch.setattr(cluster, "RUN", tmp_path)
    assert cluster.running_daemons() == []


def test_the_files_of_an_interrupted_start_are_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(cluster, "RUN", tmp_path / "run")
    cluster.RUN.mkdir()
    cluster.write_settings({"base": None})
    for name in ("settings.new", "secrets.new"):
        (cluster.RUN / name).touch()
    cluster.delete_files()
    assert not cluster.RUN.exists()


def test_down_with_a_region_keeps_the_local_cluster(
    monkeypatch: pytest.MonkeyPatch, inline: Run
) -> None:
    monkeypatch.setattr(cluster, "down", lambda **_: pytest.fail("the cluster is stopped"))
    assert b"remove --region" in inline("--region", "west", "down", status=2).stderr


def test_down_succeeds_if_the_directory_is_a_link(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(cluster, "RUN", tmp_path / "run")
    (tmp_path / "disk").mkdir()
    cluster.RUN.symlink_to("disk")
    cluster.write_settings({"base": None})
    cluster.down(deletes_data=True)
    assert not any(cluster.RUN.iterdir())


def test_down_imports_no_module_from_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "local-12345678").mkdir()
    monkeypatch.setattr(cluster, "NODES", tmp_path)
    monkeypatch.setattr(cluster, "run", run := Mock(return_value=Mock(returncode=0)))
    cluster.change_node_group("stop")
    assert run.call_args.args[1:3] == ("-P", "-m")


def test_a_daemon_that_cannot_be_stopped_is_only_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "stop", Mock(side_effect=PermissionError("denied")))
    assert cluster.stop_all(["agent1"]) == ["agent1: denied"]


def test_settings_that_cannot_be_read_are_not_called_foreign(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "RUN", tmp_path)
    cluster.write_settings({"base": None})
    with (
        patch.object(Path, "read_text", side_effect=PermissionError),
        pytest.raises(cluster.ClusterError, match="run this as "),
    ):
        cluster.read_settings()
