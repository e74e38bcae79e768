"""`make bench-quick` tells a change from noise. These tests measure nothing."""

import random

import pytest

from bench.quick import WORSE, Ratio, lines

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


def test_one_round_proves_nothing() -> None:
    assert list(lines({("exec", "p50_ms"): [2]}, {("exec", "p50_ms"): [6]})) == [
        ("exec", "p50", "2 ms", "6 ms", "3.00 [0.00–inf]", "within the noise")
    ]
