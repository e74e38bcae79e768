"""Tests of the command prism-agent and its flags."""

import json
from pathlib import Path

import pytest

from prism_agent.linux.mounts import mount_tmpfs, unmount
from prism_agent.main import command
from prism_agent.node.settings import parse_size
from prism_daemon_base import settings
from tests import needs


@pytest.mark.parametrize(
    ("argv", "flag"),
    [
        (["--listen=nowhere:x"], "--listen"),
        (["--control=a:b:c"], "--control"),
        (["--slots=0"], "--slots"),
        (["--max-starts=100000"], "--max-starts"),
        (["--memory=lots"], "--memory"),
        (["--memory=1"], "--memory"),
        (["--cpu=0"], "--cpu"),
        (["--disk=-1"], "--disk"),
        (["--name=Not A Name"], "--name"),
        (["--label=novalue"], "--label"),
        (["--runtime=docker"], "--runtime"),
        (["--dns-servers=dns.example"], "--dns-servers"),
        (["--probe", "--purge", "--runtime=fake"], "--purge"),
        (["--nonsense"], "--nonsense"),
        (["--join-token=prism_abc", "--control=a:1"], "--join-token"),
    ],
)
def test_an_invalid_flag_is_reported_in_one_line_with_status_2(
    argv: list[str], flag: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert settings.run(command, [*argv, f"--data-dir={tmp_path}"]) == 2
    error = capsys.readouterr().err
    assert flag in error
    assert error.count("\n") == 1


def test_a_public_address_requires_insecure(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    argv = ["--listen=0.0.0.0:0", f"--data-dir={tmp_path}", "--runtime=fake"]
    assert settings.run(command, argv) == 1
    assert "--insecure" in capsys.readouterr().err


def test_purge_removes_mounts(tmp_path: Path) -> None:
    """Otherwise `make down` could not delete the data directory."""
    assert settings.run(command, ["--purge", f"--data-dir={tmp_path / 'none'}"]) == 0
    needs.agent_rights.check()
    directory = tmp_path / "data/images/storage/overlay/compat123/lower-mapped"
    directory.mkdir(parents=True)
    mount_tmpfs(directory, 1 << 20, 0)
    try:
        assert settings.run(command, ["--purge", f"--data-dir={tmp_path / 'data'}"]) == 0
        assert not directory.is_mount()
    finally:
        unmount(directory)


def test_probe_prints_a_line_of_json_for_each_runtime(
    capsys: pytest.CaptureFixture[str],
) -> None:
    status = settings.run(command, ["--probe", "--runtime=fake"])
    line = json.loads(capsys.readouterr().out)
    assert line["name"] == "fake"
    assert line["ready"] is True
    assert status == 0


@pytest.mark.parametrize(
    ("text", "size"), [("1.5Gi", 3 << 29), ("2GB", 2 * 10**9), ("64Mi", 1 << 26)]
)
def test_sizes_are_written_as_for_a_sandbox(text: str, size: int) -> None:
    assert parse_size(text, "--memory", 1 << 24) == size
