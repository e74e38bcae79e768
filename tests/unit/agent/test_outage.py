"""Work waits at the beginning of each outage, however long ago the last one was."""

from unittest.mock import Mock, patch

import pytest

from prism_agent.data.chunks.fetcher import SourceError
from prism_agent.data.logs import source
from prism_agent.outage import Outage


def test_only_the_beginning_of_a_long_outage_is_worth_a_wait() -> None:
    outage = Outage(10)
    assert [it for it in range(100) if outage.record_failure(it, it)] == [*range(10)]
    assert not outage.record_failure(100, 200)  # a slow failure is no pause


def test_a_success_ends_an_outage() -> None:
    outage = Outage(10)
    outage.record_failure(0, 0)
    outage.end()
    assert outage.record_failure(10, 10)


def test_a_read_waits_in_a_new_outage_although_none_has_succeeded_since_the_last() -> None:
    clock = Mock(now_s=0.0, monotonic=lambda: clock.now_s)
    clock.sleep = lambda pause_s: setattr(clock, "now_s", clock.now_s + pause_s)
    step = source.StepSource(Mock(), source.Claims(), Mock(side_effect=ConnectionRefusedError), "")
    step.is_in_use = lambda: True

    def wait_s(began_s: float) -> float:
        clock.now_s = began_s
        with patch.object(source, "time", clock), pytest.raises(SourceError):
            next(step.read(Mock(), [0]))
        return float(clock.now_s - began_s)

    assert [wait_s(0), wait_s(50), wait_s(5000)] == [45, 0, 45]
