"""Validation of the `prismd` flags. Each error is one line that names the flag."""

from pathlib import Path

import pytest

from prism_contract.addresses import Address
from prism_contract.errors import StartupError
from prism_control.main import command
from prism_control.node.settings import make_settings
from prism_daemon_base import settings


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (["--create-queue-size=0"], ["--create-queue-size", "1000000"]),
        (["--bootstrap-expect=3", "--join=a:1"], ["--join", "all 3 control nodes"]),
        (["--bootstrap", "--join=a:1"], ["--bootstrap", "--join"]),
        (["--api=127.0.0.1:65536"], ["--api", "0 to 65535"]),
        (["--join=a:b:c"], ["--join", "HOST:PORT"]),
        (["--name=Not_A_Name"], ["--name", "a-z"]),
        (["--advertise=0.0.0.0"], ["--advertise"]),
        (["--insecure", f"--join-secret={'x' * 20}"], ["--insecure", "--join-secret"]),
        (["--join-secret=hunter2"], ["--join-secret", "20 random characters"]),
        (["--join=a", "--join-token=prism_abc"], ["--join-token", "incomplete"]),
        (["--config=/no/such/file"], ["--config", "No such file"]),
    ],
)
def test_invalid_flag_is_reported_in_one_line(
    tmp_path: Path, flags: list[str], expected: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    status = settings.run(command, [f"--data-dir={tmp_path / 'd'}", *flags])
    (line,) = capsys.readouterr().err.splitlines()
    assert status == 2
    assert line.startswith("prismd: ")
    for text in expected:
        assert text in line
    assert not (tmp_path / "d").exists()


def test_flags_have_short_forms() -> None:
    flags = [
        "--bootstrap-expect=3",
        "--join=a, b:1,a:4200, ,",
        "--metrics=::1",
        "--advertise=[::1]",
    ]
    made = make_settings(command.make_context("prismd", flags).params, None)
    assert made.metrics == Address("::1", 9420)
    assert made.join == ("a:4200", "b:1")
    assert made.advertise == "::1"


def test_an_operator_token_whose_random_part_looks_like_a_fingerprint_is_refused(
    tmp_path: Path,
) -> None:
    file = tmp_path / "token"
    flags = command.make_context("prismd", [f"--operator-token-file={file}"]).params
    file.write_text("prism_" + "ab" * 16)
    with pytest.raises(StartupError, match="fingerprint"):
        make_settings(flags, None)
    file.write_text("ab" * 16)
    assert make_settings(flags, None).operator_token == "ab" * 16


def test_metrics_are_on_loopback_by_default() -> None:
    made = make_settings(command.make_context("prismd", ["--bootstrap"]).params, None)
    assert made.metrics.is_loopback
