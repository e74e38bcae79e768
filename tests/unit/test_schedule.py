"""The plan of `.ci/run`, on a model of a machine whose steps take no real time."""

import re
from collections.abc import Mapping, Sequence
from random import Random

import pytest

from tests import affected, schedule
from tests.kinds import KINDS, ROOT, Kind, Short
from tests.schedule import BUDGET, CUT, CYCLE_DAYS, FAILED, PASSED, Outcome, Run, Step

#: The real kinds with their real times, on a machine that lacks nothing.
SHORTS = [
    Kind(each.target, each.minutes_max, short=each.short._replace(sample=lambda _: ()))
    for each in KINDS
    if isinstance(each.short, Short)
]
FILES = {f"tests/test_{number}.py": 10.0 + number for number in range(100)}


class Machine:
    """A step takes `slowness` times its estimate, and an optional one `surprise` times that."""

    def __init__(self, slowness: float, surprise: float = 1, failing: str = "") -> None:
        self.slowness = slowness
        self.surprise = surprise
        self.failing = failing
        self.minutes = schedule.INSTALLATION * slowness

    def execute(self, step: Step, minutes_left: float | None) -> Outcome:
        took = step.minutes * self.slowness
        result = FAILED if step.target == self.failing else PASSED
        if minutes_left is not None:
            assert took + schedule.SILENCE <= minutes_left + 1e-9, "a hang would not be noticed"
            took *= self.surprise
            if took > minutes_left:
                took = minutes_left + 1  # the cleanup
                result = CUT
        self.minutes += took
        return Outcome(result, took)

    def run(
        self, files: Mapping[str, float], selected: Sequence[str] = (), day: int = 0, seed: int = 0
    ) -> Run:
        run = Run(lambda: self.minutes, self.execute)
        run.run_always(schedule.ALWAYS)
        run.fill(schedule.queue(files, SHORTS, selected, day, seed), seed)
        return run


def passed(run: Run) -> list[str]:
    return [it.name for _, outcome, items in run.done if outcome.result == PASSED for it in items]


def test_a_run_each_day_reaches_all_real_tests_in_one_cycle_on_a_slow_machine() -> None:
    files = affected.slow_files()
    reached = set()
    for day in range(CYCLE_DAYS):
        # Each change selects all files, always in the same order, and the seed never helps.
        reached |= set(passed(Machine(1.5).run(files, list(files), day)))
    missed = {*files, *(each.target for each in SHORTS)} - reached
    assert not missed, "these do not fit in their day: split the files, or shorten that day's kind"


@pytest.mark.parametrize("slowness", [0.7, 1, 1.25])
def test_each_run_has_the_soak_and_all_that_is_due_unless_the_machine_is_slow(
    slowness: float,
) -> None:
    files = affected.slow_files()
    for day in range(CYCLE_DAYS):
        run = Machine(slowness).run(files, list(files), day)
        assert "soak" in passed(run)
        assert "no time, although due today" not in run.left_out


def test_even_a_slow_machine_checks_compatibility_after_the_downloads() -> None:
    targets = [step.target for step, _, _ in Machine(3).run(FILES).done]
    assert targets[-2:] == ["prepare", "compatibility"]


def test_files_that_come_and_go_do_not_change_the_day_of_another() -> None:
    def due(files: Mapping[str, float], day: int) -> set[str]:
        return {it.name for it in schedule.queue(files, [], (), day, day) if it.why == "due"}

    half = dict.fromkeys(list(FILES)[::2], 1.0)
    for day in range(CYCLE_DAYS):
        assert due(half, day) == due(FILES, day + CYCLE_DAYS) & set(half)


@pytest.mark.parametrize("seed", range(12))
def test_a_run_keeps_its_time_and_names_each_item_once(seed: int) -> None:
    chance = Random(seed)
    machine = Machine(chance.uniform(0.5, 1.5), surprise=chance.choice((0.3, 1, 1.2, 5)))
    selected = chance.sample(list(FILES), chance.randrange(len(FILES)))
    run = machine.run(FILES, selected, chance.randrange(1000), seed)
    assert machine.minutes <= BUDGET
    assert not run.has_failed
    left_out = [name for names in run.left_out.values() for name in names]
    assert sorted(passed(run) + left_out) == sorted([*FILES, *(each.target for each in SHORTS)])


def test_time_that_a_step_does_not_need_goes_to_other_tests() -> None:
    machine = Machine(1, surprise=0.5)
    machine.run(FILES)
    assert machine.minutes > schedule.DEADLINE - schedule.SILENCE - 1


def test_files_that_take_a_third_longer_than_usual_do_not_reach_the_deadline() -> None:
    files = dict.fromkeys(FILES, 60.0)
    run = Machine(1, surprise=1.33).run(files, list(files))
    assert CUT not in [outcome.result for _, outcome, _ in run.done]


def test_the_most_directly_selected_files_run_if_not_all_fit() -> None:
    files = dict.fromkeys(FILES, 60.0)
    selected = list(files)[::-1]
    run = Machine(1.5).run(files, selected)
    ran = [it.name for _, _, items in run.done for it in items if it.why == "changed"]
    left_out = run.left_out["no time, although the change selects them"]
    assert ran
    assert max(map(selected.index, ran)) < min(map(selected.index, left_out))


def test_a_machine_that_is_too_slow_runs_only_the_fixed_steps() -> None:
    run = Machine(3).run(FILES)
    assert [step for step, _, _ in run.done] == list(schedule.ALWAYS)


def test_a_failure_in_the_rotation_fails_the_run_and_the_others_go_on() -> None:
    run = Machine(1, failing=SHORTS[0].target).run(FILES)
    assert run.has_failed
    assert passed(run)


def test_each_kind_runs_always_or_has_a_short_form_or_says_why_not() -> None:
    always = {step.target for step in schedule.ALWAYS} | {"test-full"}
    assert {each.target for each in KINDS if not each.short} <= always
    for kind in KINDS:
        assert re.search(f"^{kind.target}:", (ROOT / "Makefile").read_text(), re.M)
        for path in kind.paths:
            assert any(ROOT.glob(f"{path}*")), f"{kind.target}: there is no {path}"
