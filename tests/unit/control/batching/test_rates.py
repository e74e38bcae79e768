"""How many sandboxes a project can create per second, and how much its watches can do."""

import pytest

from prism_contract.errors import QuotaExceededError
from prism_control.batching.rates import CreateRates, WatchRates
from prism_control.state.commands import CreateGang, Member
from prism_control.state.projects import CreateProject, DeleteProject, Quota
from tests.rigs.state_builders import Driver, create, spec


class Clock:
    """A clock that sleeping moves forward."""

    def __init__(self) -> None:
        self.now_s = 1000.0

    async def sleep(self, seconds: float) -> None:
        self.now_s += seconds


async def test_burst_is_sent_at_once_and_more_at_a_limited_rate() -> None:
    clock = Clock()
    is_shared = False
    rates = WatchRates(lambda: is_shared, lambda: clock.now_s, clock.sleep)
    for _ in range(40):
        await rates.spend("b", 100)
    assert clock.now_s == 1000.0
    for _ in range(400):
        await rates.spend("b", 100)
    assert 1015 < clock.now_s < 1025, "2,000 messages per second"
    before_s = clock.now_s
    await rates.spend("a", 100)
    for project in ("", None):
        await rates.spend(project, 10**6)
    assert clock.now_s == before_s
    is_shared = True
    await rates.spend("", 10**6)
    assert clock.now_s > before_s, "the default project has the same limit when there are others"


def test_a_deleted_project_leaves_nothing() -> None:
    driver = Driver()
    now_s = [0.0]
    rates = CreateRates(lambda: driver.machine, lambda: now_s[0])
    for number in range(5):
        name = f"p{number}"
        driver.run(CreateProject("", name, Quota(creates_per_second=1), 1))
        rates.check(create(project=name))
        with pytest.raises(QuotaExceededError, match="at most 1 sandboxes can be created"):
            rates.check(create(project=name))
        assert len(rates) == 1
        driver.run(DeleteProject(name))


def test_a_gang_counts_with_all_members_and_a_pause_earns_one_second() -> None:
    driver = Driver()
    now_s = [0.0]
    driver.run(CreateProject("", "p", Quota(creates_per_second=3), 1))
    rates = CreateRates(lambda: driver.machine, lambda: now_s[0])
    members = tuple(Member(f"r{number}", b"f", f"s{number}", f"n{number}") for number in range(3))
    for now_s[0] in (0.0, 1.0, 100.0):
        rates.check(CreateGang(members, spec(), project="p"))
        with pytest.raises(QuotaExceededError) as caught:
            rates.check(create(project="p"))
        assert caught.value.retry_after_s == pytest.approx(1 / 3)


def test_retry_hints_are_short_again_soon_after_many_refusals() -> None:
    driver = Driver()
    now_s = [0.0]
    driver.run(CreateProject("", "p", Quota(creates_per_second=1), 1))
    rates = CreateRates(lambda: driver.machine, lambda: now_s[0])
    command = create(project="p")
    for now_s[0], refusals, last_hint_s in ((0.0, 200, 30), (60.0, 1, 1)):
        rates.check(command)
        for _ in range(refusals):
            with pytest.raises(QuotaExceededError) as caught:
                rates.check(command)
        assert caught.value.retry_after_s == pytest.approx(last_hint_s)


def test_the_retry_hint_after_a_large_gang_is_long_enough() -> None:
    driver = Driver()
    driver.run(CreateProject("", "p", Quota(creates_per_second=2), 1))
    rates = CreateRates(lambda: driver.machine, lambda: 0.0)
    members = tuple(Member(f"r{number}", b"f", f"s{number}", f"n{number}") for number in range(21))
    rates.check(CreateGang(members, spec(), project="p"))
    with pytest.raises(QuotaExceededError) as caught:
        rates.check(create(project="p"))
    assert caught.value.retry_after_s == pytest.approx(10)
