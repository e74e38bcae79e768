"""The token bucket of all rate limits."""

from prism_daemon_base.token_bucket import TokenBucket


def test_a_quiet_time_earns_only_one_burst() -> None:
    bucket = TokenBucket(rate_per_s=2, size=3)
    for now_s in (0, 1000):
        assert bucket.is_full(now_s)
        assert [bucket.take(now_s) for _ in range(4)] == [True, True, True, False]


def test_a_refusal_costs_nothing() -> None:
    bucket = TokenBucket(rate_per_s=2, size=1)
    assert [bucket.take(it / 4) for it in range(5)] == [True, False, True, False, True]


def test_a_debt_is_paid_before_the_next_token() -> None:
    bucket = TokenBucket(rate_per_s=2, size=3)
    assert bucket.take(10, count=7)
    assert bucket.debt_s(10) == 2
    assert bucket.debt_s(12.25) == 0
    assert not bucket.take(12.25)
    assert bucket.take(12.5)


def test_added_tokens_do_not_exceed_the_size() -> None:
    bucket = TokenBucket(rate_per_s=0, size=3)
    bucket.charge(0, -100)
    bucket.charge(0, 1)
    assert bucket.tokens(0) == 2
