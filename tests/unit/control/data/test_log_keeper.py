"""What the leader concludes about the protection of steps from the answers of a node."""

import math
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest
from msgspec.structs import replace
from prism.agent.v1.agent_pb2 import Vitals
from prism.agent.v1.steps_pb2 import LogStatus, UpdateLogsResponse

from prism_control.calls.leader_memory import LeaderMemory
from prism_control.data.histories import log_keeper
from prism_control.node import findings
from prism_control.scheduler.logs import LogPlanner
from prism_control.state import commands as c
from prism_control.state.logs import STORE, ChangeLog
from prism_control.state.nodes import OBJECT_STORE_LABEL
from tests.rigs.state_builders import Driver, register
from tests.unit.control.state.histories import first_log, running, three_nodes, wake_on_n3

SENT = {"n2": {"segments": 1, "has_caught_up": True}}


class Keeper(log_keeper.LogKeeper):
    def __init__(self, driver: Driver, call: AsyncMock) -> None:
        self.driver = driver
        self.call = call
        self.memory = LeaderMemory()
        self.metrics = Mock()
        api = Mock(machine=lambda: driver.machine, memory=self.memory, copies_wanted=2)
        api.leader_term.return_value = 1
        api.clock.now_ms = lambda: driver.now_ms
        api.submit_all = AsyncMock(side_effect=lambda it: driver.run(*(each for each, _ in it)))
        self.short_nodes = set[str]()
        super().__init__(api, lambda: self.short_nodes, self.metrics)

    async def holds_answers(self) -> bool:
        """Make two passes. Return whether the order for the latest log holds its answers."""
        with patch.object(self, "_start"):
            for _ in range(2):
                await self._plan()
                self._send_orders()
        *_, log = self.driver.machine.histories.logs.rows.values()
        return self._order_to_send(log, self.driver.machine.find_node(log.writer)).holds_answers

    async def hear(self, **fields: Any) -> float:
        """Let the writer answer with a status. Return the metric of the lag."""
        log = first_log(self.driver)
        status = LogStatus(**{"epoch": log.epoch, "size_bytes": 9, "targets": SENT, **fields})
        self.call.return_value = UpdateLogsResponse(logs={log.id: status})
        orders = vars(log_keeper)["_Orders"](sent=[log])
        await self._deliver(self.driver.machine.find_node("n1"), orders, {}, None)
        await self._plan()
        self._report_lag()
        return float(self.metrics.history_lag.set.call_args.args[0])


@pytest.fixture
def state() -> Driver:
    return three_nodes()


@pytest.fixture
def keeper(state: Driver, monkeypatch: pytest.MonkeyPatch) -> Keeper:
    monkeypatch.setattr(log_keeper, "steps_of", Mock())
    monkeypatch.setattr(log_keeper, "call_agent", call := AsyncMock())
    return Keeper(state, call)


async def test_a_lag_outlasts_a_restart_of_the_agent_or_a_change_of_replicas(
    keeper: Keeper,
) -> None:
    assert await keeper.hear(lag_ms=90_000) > 60
    assert await keeper.hear(targets={"n2": {}}) > 60  # the new sender knows nothing yet
    assert await keeper.hear(targets={"n2": {}}, gap_ms=20_000) > 60
    assert await keeper.hear() == 0


@pytest.mark.parametrize("status", [{"epoch": 0}, {"size_bytes": 0}])
async def test_a_node_that_cannot_open_its_log_or_has_lost_it_does_not_look_protected(
    keeper: Keeper, status: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    await keeper.hear()
    monkeypatch.setattr(log_keeper, "_LAG_MS_MAX", -1)
    await keeper.hear(**status)
    assert keeper.memory.silent_writers == {"n1"}
    await keeper.hear()
    assert not keeper.memory.silent_writers


async def test_a_gap_of_one_sandbox_is_shown_but_is_no_lag_of_the_replicas(keeper: Keeper) -> None:
    assert await keeper.hear(gap_ms=9_000_000) == 0
    found = findings.protection(keeper.driver.machine, findings.MissingReplicas(), {}, ())
    assert [it.runbook.partition("#")[2] for it in found if it.runbook] == ["prismstepshavegaps"]
    assert 0 < await keeper.hear(gap_ms=9_000_000, lag_ms=11_000) < 9000


async def test_a_store_that_a_node_has_replaced_is_no_lag_but_has_a_metric(keeper: Keeper) -> None:
    log = first_log(keeper.driver)
    store = (f"{STORE}bucket",)
    keeper.driver.run(ChangeLog.to(replace(log, holders=log.holders + store, behind=store)))
    vars(log_keeper.LogKeeper)["_report_lag"](keeper)
    keeper.metrics.history_lag.set.assert_called_with(0)
    keeper.metrics.logs_without_store.set.assert_called_with(1)


async def test_the_age_of_a_log_is_measured_with_the_clock_of_the_cluster(
    keeper: Keeper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LogPlanner, "plan", plan := Mock(side_effect=lambda log, *_, **__: log))
    await keeper.hear()
    assert plan.call_args.args[3] == keeper.driver.now_ms


def test_a_slow_replication_says_what_waits_for_it() -> None:
    vitals = Vitals(work={"segment_write_seconds": 6, "segment_writes": 2})
    *_, slow = findings.speed({"n1": vitals}, 0)
    assert slow.text == "n1 needs 3.0 s to replicate a step, and calls wait for that"


async def test_logs_that_are_put_back_do_not_keep_others_from_their_turn(
    keeper: Keeper, monkeypatch: pytest.MonkeyPatch
) -> None:
    await keeper.hear()
    monkeypatch.setattr(log_keeper, "_CHANGES_MAX", 1)
    waiting = vars(keeper)["_unchecked"]
    waiting.update(dict.fromkeys(("waits", "put-back")))
    await keeper.hear()
    assert [*waiting] == ["put-back"]


@pytest.fixture
def builder() -> Keeper:
    """s1 runs on n3, and builds on a complete log that only n2 still has."""
    state = running()
    wake_on_n3(state, is_replicated=True)
    state.run(ChangeLog.to(replace(first_log(state), is_complete=True, size_bytes=9)))
    return Keeper(state, AsyncMock())


async def test_answers_wait_for_an_earlier_log_only_while_a_node_has_room_for_it(
    builder: Keeper,
) -> None:
    builder.short_nodes.add("n3")
    assert not await builder.holds_answers()
    builder.short_nodes.clear()
    assert await builder.holds_answers()
    log = first_log(builder.driver)
    builder.driver.run(ChangeLog.to(replace(log, holders=("n2", *log.joining), joining=())))
    assert not await builder.holds_answers()


async def test_answers_wait_for_an_earlier_log_that_other_sandboxes_still_write() -> None:
    state = running()
    wake_on_n3(state, is_replicated=True)
    state.run(register("n1", incarnation="i2"))
    keeper = Keeper(state, AsyncMock())
    assert not await keeper.holds_answers()
    state.run(c.LoseNode("n2", "i1", 0))
    assert await keeper.holds_answers()


async def test_a_log_for_which_answers_wait_does_not_queue_behind_other_copies(
    builder: Keeper, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_keeper, "_COPIES_MAX", 1)
    logs = builder.driver.machine.histories.logs
    earlier = first_log(builder.driver)
    logs.put(replace(earlier, id="log-other", joining=("n3",)))
    await builder.holds_answers()
    assert logs.rows[earlier.id].joining == ("n3",)


async def test_a_log_for_which_answers_wait_goes_to_a_node_while_the_store_fails(
    builder: Keeper,
) -> None:
    state = builder.driver
    state.run(c.RemoveNode("n1"), register("n2", labels=((OBJECT_STORE_LABEL, "bucket"),)))
    await builder.holds_answers()
    log = first_log(state)
    assert log.joining == (f"{STORE}bucket",)
    vars(builder)["_avoided"][log.id] = dict.fromkeys(log.joining, math.inf)
    await builder.holds_answers()
    assert first_log(state).joining == ("n3",)
