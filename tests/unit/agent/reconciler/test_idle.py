"""The pause that a node begins by itself when a sandbox is idle."""

import pytest
from msgspec.structs import replace

from prism_agent.reconciler.actions import Pause, Report, Resume
from prism_agent.reconciler.model import Desired
from tests.unit.agent.reconciler.builders import assignment, ready

RESUMED = replace(assignment(), resume_count=1)


def test_an_idle_pause_lasts_until_the_leader_asks_for_a_resume() -> None:
    reconciler = ready()
    assert reconciler.idled("a", "", pauses=True) == [Pause("a")]
    assert reconciler.paused("a") == [Report("a")]
    assert reconciler.assign(2, [assignment()], complete=True) == []
    assert reconciler.sandboxes["a"].is_asleep
    assert reconciler.assign(2, [RESUMED], complete=False) == [Resume("a")]


def test_a_resume_that_arrives_during_an_idle_pause_follows_it() -> None:
    reconciler = ready()
    reconciler.idled("a", "", pauses=True)
    assert reconciler.assign(1, [RESUMED], complete=False) == []
    assert Resume("a") in reconciler.paused("a")


@pytest.mark.parametrize("desired", [Desired.PAUSED, Desired.STOPPED])
def test_a_request_of_the_owner_ends_the_sleep(desired: Desired) -> None:
    reconciler = ready()
    reconciler.idled("a", "", pauses=True)
    reconciler.paused("a")
    reconciler.assign(1, [assignment(desired=desired)], complete=False)
    assert not reconciler.sandboxes["a"].is_asleep
