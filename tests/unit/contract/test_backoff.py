"""The backoff of all retries and polls."""

import random

from prism_contract import limits
from prism_contract.backoff import Backoff, backoff_delay


def test_delays_grow_up_to_the_limit_and_begin_again_after_a_reset() -> None:
    backoff = Backoff(1, 5, jitter=0)
    assert [backoff.next_s() for _ in range(5)] == [1, 2, 4, 5, 5]
    backoff.reset()
    assert backoff.next_s() == 1


def test_an_endless_outage_does_not_overflow() -> None:
    assert backoff_delay(10**6, 0.1, 2.0, 1.5) == 2.0


def test_jitter_spreads_the_delays_below_their_limit() -> None:
    delays_s = {Backoff().next_s() for _ in range(100)}
    assert len(delays_s) > 1
    assert min(delays_s) >= 0.8 * limits.RECONNECT_MIN_S
    assert max(delays_s) <= limits.RECONNECT_MIN_S


def test_jitter_does_not_use_the_generator_that_programs_seed() -> None:
    state = random.getstate()
    Backoff().next_s()
    assert random.getstate() == state
