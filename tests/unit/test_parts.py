"""`make test` and `make test-full` together run each test once, and no feature loses its test."""

import re
import subprocess
import sys

from tests import parts
from tests.integration.harness import ROOT


def test_each_entry_names_a_test_that_exists() -> None:
    known = [
        f"{file.relative_to(ROOT)}::{name}"
        for file in ROOT.glob("tests/**/test_*.py")
        for name in re.findall(r"def (test_\w+)", file.read_text(encoding="utf-8"))
    ]
    for entry in (*parts.FULL, *parts.FEATURES):
        assert "*" not in entry.partition("::")[0], f"{entry}: a path cannot have a *"
        pattern = parts.pattern_of(entry.partition("[")[0])
        assert any(map(pattern.match, known)), f"tests/parts.toml: there is no {entry}"


def test_each_test_is_in_exactly_one_part() -> None:
    def collect(*options: str) -> list[str]:
        command = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1", *options]
        output = subprocess.check_output(command, cwd=ROOT, text=True)
        return sorted(line for line in output.splitlines() if line.startswith("tests/"))

    quick = collect("--part=quick")
    full = collect("--part=full")
    assert sorted(quick + full) == collect()
    assert not [
        each for each in parts.FEATURES if not any(map(parts.pattern_of(each).match, quick))
    ]
