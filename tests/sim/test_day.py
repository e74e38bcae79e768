"""People do not wait for jobs that can wait, and these lose little."""

from statistics import quantiles

from tests.sim.day import Day


def test_people_wait_only_until_others_have_ended() -> None:
    result = Day(2, with_priorities=True).run(hours=13)
    waits_ms = [wait for _, wait in result.waits["people"]]
    assert quantiles(waits_ms, n=20)[-1] <= 6000
    samples = [count for cores in result.cores.values() for _, count in cores]
    # It depends much on chance: 3.7 % on average over 20 seeds, and at most 7.7 %.
    assert 0 < result.lost_core_hours < 0.08 * sum(samples) / 12  # one sample every 5 minutes
