"""`make bench-quick` tells a change from noise. These tests measure nothing."""

import random
import subprocess
from pathlib import Path

import pytest

from bench.quick import WORSE, Ratio, find_baseline, is_gain, lines

#: A machine whose speed changes by half between the rounds.
DRIFTING = [10.0, 15.0, 11.0, 14.0, 10.5]


@pytest.mark.parametrize(
    ("factors", "verdict"),
    [
        ((1.10, 1.11, 1.09, 1.12, 1.10), WORSE),
        ((0.90, 0.91, 0.89, 0.92, 0.90), "better"),
        ((1.40, 0.90, 1.20, 0.95, 1.10), "within the noise"),
        ((1, 1, 1, 1, 1), "within the noise"),
    ],
)
def test_a_small_change_is_found_on_a_machine_whose_speed_drifts(
    factors: tuple[float, ...], verdict: str
) -> None:
    changed = [value * factor for value, factor in zip(DRIFTING, factors, strict=True)]
    assert Ratio.of(DRIFTING, changed).verdict == verdict


@pytest.mark.parametrize("rounds", [2, 4, 6, 9, 30])
def test_noise_alone_gives_a_verdict_in_about_one_of_a_hundred_comparisons(rounds: int) -> None:
    source = random.Random(rounds)

    def measure() -> list[float]:
        return [source.lognormvariate(0, 0.1) for _ in range(rounds)]

    wrong = sum(Ratio.of(measure(), measure()).verdict != "within the noise" for _ in range(2000))
    assert 6 <= wrong <= 34


@pytest.mark.parametrize(
    ("first", "second", "moves"),
    [
        ([0.8] * 4, [0.9, 1.1] * 2, True),
        ([1] * 4, [0.8, 1.1] * 2, False),
        ([0.8] * 4, [1.05] * 4, False),
        ([0.8] * 4, [0.9, 1.6] * 2, False),
    ],
)
def test_the_baseline_moves_only_after_a_gain_without_a_loss(
    first: list[float], second: list[float], moves: bool
) -> None:
    this = {("exec", "p50_ms"): first, ("fork", "p50_ms"): second}
    assert is_gain({key: [1] * 4 for key in this}, this) == moves


def test_the_baseline_is_the_last_commit_that_has_changed_its_file(tmp_path: Path) -> None:
    def git(*arguments: str) -> str:
        command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.com", *arguments]
        return subprocess.check_output(command, cwd=tmp_path, text=True).strip()

    git("init", "-q")
    (tmp_path / "bench").mkdir()
    for number, name in enumerate(("baseline.txt", "baseline.txt", "other.py")):
        (tmp_path / "bench" / name).write_text(str(number))
        git("add", ".")
        git("commit", "-m", name)
    assert find_baseline(tmp_path) == git("rev-parse", "--short", "HEAD~1")
    git("clone", "-q", "--depth=1", tmp_path.as_uri(), "shallow")
    with pytest.raises(SystemExit, match="unshallow"):
        find_baseline(tmp_path / "shallow")


def test_the_file_can_name_the_baseline(tmp_path: Path) -> None:
    (tmp_path / "bench").mkdir()
    (tmp_path / "bench/baseline.txt").write_text("Heading\n\ncommit: 1234abcd\nThe reason.\n")
    assert find_baseline(tmp_path) == "1234abcd"


def test_one_round_proves_nothing() -> None:
    assert list(lines({("exec", "p50_ms"): [2]}, {("exec", "p50_ms"): [6]})) == [
        ("exec", "p50", "2 ms", "6 ms", "3.00 [0.00–inf]", "within the noise")
    ]
