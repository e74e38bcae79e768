"""Validation of the `prismd` flags. Each error is one line that names the flag."""

from pathlib import Path

import pytest

from prism_common.addresses import Address
from prism_control import main
from prism_control.batching.request_queue import BatchingSettings
from prism_control.driver.compaction import SnapshotPolicy
from prism_control.node.settings import NodeSettings, make_settings
from prism_daemon import settings


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (["--create-queue-size=0"], ["--create-queue-size", "1 to 1000000"]),
        (["--delete-queue-size=-1"], ["--delete-queue-size", "1 to 1000000"]),
        (["--batch-threshold=x"], ["--batch-threshold", "'x'"]),
        (["--batch-interval-ms=60001"], ["--batch-interval-ms", "0 to 60000"]),
        (["--bootstrap-expect=10"], ["--bootstrap-expect", "1 to 9"]),
        (["--bootstrap-expect=3", "--join=a:1"], ["--join", "all 3 members"]),
        (["--bootstrap", "--join=a:1"], ["--bootstrap", "--join"]),
        (["--bootstrap", "--bootstrap-expect=1"], ["--bootstrap", "--bootstrap-expect"]),
        (["--raft=nonsense:port"], ["--raft", "HOST:PORT"]),
        (["--api=127.0.0.1:65536"], ["--api", "0 to 65535"]),
        (["--metrics=[::1:9"], ["--metrics", "HOST:PORT"]),
        (["--join=a:b:c"], ["--join", "HOST:PORT"]),
        (["--name=Not_A_Name"], ["--name", "a-z"]),
        (["--advertise=0.0.0.0"], ["--advertise"]),
        (["--batching-enabled=perhaps"], ["--batching-enabled"]),
        (["--log-level=loud"], ["--log-level", "debug"]),
        (["--log-format=xml"], ["--log-format", "json"]),
        (["--no-such-flag"], ["--no-such-flag"]),
        (["--config=/no/such/file"], ["--config", "No such file"]),
    ],
)
def test_invalid_flag_is_reported_in_one_line(
    tmp_path: Path, flags: list[str], expected: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    status = settings.run(main._command, [f"--data-dir={tmp_path / 'd'}", *flags])
    (line,) = capsys.readouterr().err.splitlines()
    assert status == 2
    assert line.startswith("prismd: ")
    for text in expected:
        assert text in line
    assert not (tmp_path / "d").exists()


def _settings(**changes: object) -> NodeSettings:
    flags: dict[str, object] = {
        "name": "n1", "data_dir": "d", "raft": "127.0.0.1", "api": "[::1]:1", "metrics": "::1",
        "advertise": "", "bootstrap": False, "bootstrap_expect": None, "join": "",
        "strict_join": False, "exposed": False, "batching": BatchingSettings(),
        "snapshots": SnapshotPolicy(),
    }  # fmt: skip
    return make_settings(**(flags | changes))  # type: ignore[arg-type]


def test_flags_have_short_forms() -> None:
    made = _settings(bootstrap_expect=3, join="a, b:1,a:4200, ,", advertise="[fe80::1]")
    assert (made.raft, made.metrics) == (Address("127.0.0.1", 4200), Address("::1", 9420))
    assert (made.join, made.advertise) == (("a:4200", "b:1"), "fe80::1")
    assert _settings(bootstrap_expect=1).bootstrap


@pytest.mark.parametrize(
    ("flags", "warning"),
    [
        ({"join": "127.0.0.1:4201,localhost:4202"}, ""),
        ({"join": "node2", "advertise": "node1"}, ""),
        ({"join": "127.0.0.1:4201,node2"}, "only from this machine, but --join names node2:4200"),
        ({"join": "localhost", "bootstrap_expect": 2}, "no more failures than one of 1"),
        ({"api": "10.0.0.1:1", "exposed": True}, "without authentication"),
    ],
)
def test_doubtful_flags_cause_a_warning(
    flags: dict[str, object], warning: str, caplog: pytest.LogCaptureFixture
) -> None:
    main._warn(_settings(**flags), insecure=True)
    assert len(caplog.records) == bool(warning)
    assert warning in caplog.text
