"""Numbers from outside have ASCII digits, and none of Python's other syntax."""

import subprocess
import sys
from pathlib import Path

import click
import pytest

from prism_contract.errors import InvalidArgumentError
from prism_contract.numerals import parse_decimal, parse_integer
from prism_contract.quantities import parse_bytes, parse_cpu, parse_duration, parse_priority
from prism_daemon_base.settings import IntegerRange

_ODD = (
    "", "-", "--1", "+1", "1_0", " 1", "1\n", "1 1", "0o1", "0x1", "\u0663", "\xb2", "nan", "inf",
    "1e999", "1e-" + "9" * 30, "0e" + "9" * 30, "1ki", "1" * 5000,
)  # fmt: skip


def test_odd_numbers_are_refused() -> None:
    for text in _ODD:
        for given in (text, text.encode()):
            for parse in (parse_integer, parse_decimal):
                with pytest.raises(ValueError, match="is not a"):
                    parse(given, signed=True)
        for parse in (parse_bytes, parse_cpu, parse_duration, parse_priority):
            with pytest.raises(InvalidArgumentError):
                parse(text)
        with pytest.raises(click.BadParameter):
            IntegerRange(min=0)(text)


def test_a_minus_sign_must_be_allowed() -> None:
    for parse in (parse_integer, parse_decimal):
        assert parse("-1", signed=True) == -1
        with pytest.raises(ValueError, match="is not a"):
            parse("-1")


def test_plain_numbers_are_read() -> None:
    assert parse_integer(b"0017", base=8) == 15
    assert parse_integer("fF", base=16) == 255
    assert [parse_decimal(each) for each in ("2", "2.", ".5", "1e-05")] == [2, 2, 0.5, 0.00001]


def test_mypy_reports_other_parsers(tmp_path: Path) -> None:
    refused = ["int(text)", "float(text)", "map(int, text.split())", "text.isdigit()"]
    source = "\n".join(["text = input()", *refused, "int(0.5)", "float('inf')"])
    plugin = Path(__file__).parents[3] / "deploy/mypy_numbers.py"
    (tmp_path / "mypy.ini").write_text(f"[mypy]\nplugins = {plugin}\n")
    command = [sys.executable, "-m", "mypy", "--no-error-summary", "-c", source]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert [line.split(":")[1] for line in done.stdout.splitlines()] == ["2", "3", "4", "5"]
