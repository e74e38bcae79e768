"""Tests of the batching and resending of reports."""

import asyncio

import pytest
from prism.agent.v1 import agent_pb2

from prism_agent import limits
from prism_agent.sandboxes.reports import ReportQueue
from prism_contract.limits import REPORT_BATCHES_IN_FLIGHT_MAX

READY = agent_pb2.OBSERVED_STATE_READY
DELETED = agent_pb2.OBSERVED_STATE_DELETED


def report(sandbox_id: str, state: agent_pb2.ObservedState.ValueType) -> agent_pb2.SandboxReport:
    return agent_pb2.SandboxReport(sandbox_id=sandbox_id, state=state)


async def next_batch(queue: ReportQueue) -> tuple[int, dict[str, int]]:
    async with asyncio.timeout(10):
        batch = await queue.next_batch()
    return batch.sequence, {each.sandbox_id: each.state for each in batch.reports}


@pytest.fixture
def endless(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delays that exceed every timeout: a report that is sent was not delayed."""
    monkeypatch.setattr(limits, "REPORT_LINGER_S", 100.0)
    monkeypatch.setattr(limits, "REPORT_LINGER_MAX_S", 100.0)


async def test_a_report_is_not_delayed_by_deletions_or_by_another_project(endless: None) -> None:
    queue = ReportQueue()
    queue.put(report("a", DELETED), project="busy")
    await next_batch(queue)
    queue.put(report("b", DELETED), project="busy")
    queue.put(report("c", READY), project="busy")
    assert await next_batch(queue) == (2, {"b": DELETED, "c": READY})
    queue.put(report("d", READY), project="busy")
    queue.put(report("e", READY), project="quiet")
    assert await next_batch(queue) == (3, {"d": READY, "e": READY})


async def test_acknowledge_returns_only_the_latest_reports() -> None:
    queue = ReportQueue()
    for state in (READY, DELETED):
        queue.put(report("a", state))
        await next_batch(queue)
    assert queue.acknowledge(1) == []
    queue.put(report("b", READY))
    assert [each.sandbox_id for each in queue.acknowledge(2)] == ["a"]
    assert queue.acknowledge(2) == []
    assert queue.acknowledge(99) == []


async def test_resend_repeats_the_latest_reports_without_an_acknowledgement() -> None:
    queue = ReportQueue()
    queue.put(report("a", READY))
    queue.put(report("b", READY))
    await next_batch(queue)
    queue.put(report("a", DELETED))
    queue.put(report("c", READY))
    await next_batch(queue)
    queue.acknowledge(2)
    queue.put(report("d", READY))
    queue.resend()
    # The leader has acknowledged a later report about `a`.
    assert await next_batch(queue) == (1, {"b": READY, "d": READY})


async def test_reports_wait_for_an_acknowledgement_if_too_many_batches_have_none() -> None:
    queue = ReportQueue()
    for number in range(REPORT_BATCHES_IN_FLIGHT_MAX):
        queue.put(report(str(number), READY))
        await next_batch(queue)
    queue.put(report("a", READY), project="quiet")
    async with asyncio.TaskGroup() as group:
        waiting = group.create_task(next_batch(queue))
        await asyncio.sleep(0)
        queue.put(report("b", READY))
        await asyncio.sleep(0)
        assert not waiting.done()
        queue.acknowledge(3)
    assert waiting.result() == (REPORT_BATCHES_IN_FLIGHT_MAX + 1, {"a": READY, "b": READY})
