"""How a node follows the orders of the leader."""

import asyncio
import threading
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from prism.agent.v1.steps_pb2 import Log, LogOrder, UpdateLogsRequest

from prism_agent.api.steps import StepService
from prism_agent.data.logs import store
from prism_agent.data.logs.segment import Entry
from prism_agent.data.logs.sending import Sender, Traffic
from prism_contract.errors import WrongStateError
from prism_daemon_base.notifier import Notifier
from tests.rigs.waiting import time_until, until
from tests.unit.agent.data.logs.builders import append, writer


async def test_an_old_leader_neither_makes_nor_removes_replicas() -> None:
    histories = Mock(unprotected=tuple)
    service = StepService(histories, Mock(), Mock(), lambda: 7)
    with pytest.raises(WrongStateError):
        await service.UpdateLogs(UpdateLogsRequest(removals=[LogOrder()], term=6), Mock())
    assert not histories.mock_calls
    answer = await service.UpdateLogs(UpdateLogsRequest(removals=[LogOrder()], term=7), Mock())
    assert answer.removed == [0]


async def test_orders_that_later_ones_have_overtaken_are_refused() -> None:
    service = StepService(Mock(unprotected=tuple), Mock(), Mock(), lambda: 7)
    await service.UpdateLogs(UpdateLogsRequest(term=7, sequence=2), Mock())
    with pytest.raises(WrongStateError):
        await service.UpdateLogs(UpdateLogsRequest(term=7, sequence=1), Mock())
    await service.UpdateLogs(UpdateLogsRequest(term=8), Mock())


async def test_an_order_from_before_the_assignment_releases_no_answer(tmp_path: Path) -> None:
    logs = store.LogStore(tmp_path, None)
    wanted = Log(id=f"log-{'0' * 24}", key=logs.public_key)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(logs.run())
        waiting = group.create_task(logs.wait_for_copies(logs.attach(wanted.id), "a", 0, epoch=2))
        await asyncio.sleep(0)
        for epoch in (1, 2):
            logs.set_orders([LogOrder(log=wanted, epoch=epoch, is_source=True)])
            await asyncio.wait([waiting], timeout=0.05)
            assert waiting.done() == (epoch == 2)
        running.cancel()


async def test_a_failed_removal_is_forgotten_if_the_leader_never_asks_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "_RESULT_KEPT_S", 0)
    logs = store.LogStore(tmp_path, None)
    assert not logs.remove(LogOrder(log=Log(id=f"log-{'0' * 24}", store="away")))

    async def is_forgotten() -> bool:
        return not vars(logs)["_removals"]

    await time_until("it is forgotten", is_forgotten, 30)


async def test_a_target_that_has_got_its_order_late_has_no_problem() -> None:
    log = Mock(sizes=[], confirmed_packs={}, files=lambda: {0: 1}, pack_sizes=dict)
    target = Mock(sizes=AsyncMock(side_effect=[WrongStateError("it has no order"), {}]))
    has_answered = asyncio.Event()
    sender = Sender(Mock(log=log), target, LogOrder(), Notifier(), Traffic(), has_answered.set)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(sender.run())
        await has_answered.wait()
        assert sender.problem is None
        running.cancel()


async def test_an_answer_that_comes_during_its_commit_causes_no_second_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "_COMMIT_INTERVAL_S", 600)
    logs = store.LogStore(tmp_path, None)
    wanted = Log(id=f"log-{'0' * 24}", key=logs.public_key)
    log = logs.attach(wanted.id)
    commit = log.commit
    has_begun = threading.Event()
    may_go_on = threading.Event()

    def held_commit() -> None:
        has_begun.set()
        may_go_on.wait()
        commit()

    monkeypatch.setattr(log, "commit", held_commit)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(logs.run())
        await asyncio.sleep(0)
        logs.set_orders([LogOrder(log=wanted, epoch=1, is_source=True)])
        log.append_step("a", Entry(0, 0, 0, 0, 0), b"record")
        logs.commit_now(log)
        await asyncio.to_thread(has_begun.wait)
        has_begun.clear()
        asyncio.get_running_loop().call_soon(may_go_on.set)
        await logs.wait_for_copies(log, "a", 0, epoch=1)
        assert not await asyncio.to_thread(has_begun.wait, 0.2)
        running.cancel()


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_sender_whose_write_fails_repeats_it_unless_it_is_cancelled_at_that_moment(
    is_cancelled: bool,
) -> None:
    log = Mock(sizes=[1], confirmed_packs={}, files=lambda: {0: 1}, pack_sizes=dict)
    repeated = asyncio.get_running_loop().create_future()

    async def write(*_: object) -> None:
        if target.write.call_count > 1:
            repeated.set_result(None)
            return
        if is_cancelled:
            running.cancel()
        raise WrongStateError("it does not answer")

    target = Mock(sizes=AsyncMock(return_value={}), write=AsyncMock(side_effect=write))
    own = Mock(log=log, read=AsyncMock())
    sender = Sender(own, target, LogOrder(), Notifier(), Traffic(), Mock())
    async with asyncio.TaskGroup() as group:
        running = group.create_task(sender.run())
        await asyncio.wait([running, repeated], return_when=asyncio.FIRST_COMPLETED)
        assert repeated.done() != is_cancelled
        running.cancel()


async def test_a_target_whose_check_has_failed_once_has_no_problem_afterwards() -> None:
    log = Mock(sizes=[1], confirmed_packs={}, files=lambda: {0: 1}, pack_sizes=dict)
    own = Mock(log=log, read=AsyncMock(return_value=b"a"))
    read = AsyncMock(side_effect=[WrongStateError("it does not answer"), b"a"])
    target = Mock(sizes=AsyncMock(return_value={0: 1}), read=read)
    sender = Sender(own, target, LogOrder(check_ms=1), Notifier(), Traffic(), Mock())
    async with asyncio.TaskGroup() as group:
        running = group.create_task(sender.run())
        await until(lambda: sender.is_checked)
        running.cancel()
    assert sender.problem is None


async def test_the_last_holder_reports_a_log_as_complete_only_with_its_size(tmp_path: Path) -> None:
    log_id = f"log-{'0' * 24}"
    append(log := writer(tmp_path / log_id, log_id), b"record")
    log.commit()
    logs = store.LogStore(tmp_path, None)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(logs.run())
        await asyncio.sleep(0)
        logs.set_orders([LogOrder(log=Log(id=log_id, key=log.key), epoch=1, is_source=True)])
        await until(lambda: logs.status(log_id).is_complete)
        size_bytes = logs.status(log_id).size_bytes
        running.cancel()
    assert size_bytes == log.size_bytes
