"""The data below a step can load for a long time, and meet outages on the way (docs/adr/0200)."""

# ruff: noqa: SLF001

import contextlib
import errno
import time
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from msgspec.structs import replace
from prism.agent.v1.steps_pb2 import StreamSummary
from prism.sandbox.v1.sandbox_pb2 import ON_NODE_LOSS_RESTORE

from prism_agent.api.step_files import StepOpener
from prism_agent.data.chunks.fetcher import DataUnavailableError
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes import pull
from prism_agent.sandboxes.history import disk
from prism_contract.errors import NodeUnreachableError, PrismError, StepPendingError
from prism_contract.limits import SKIPPED_STEPS
from prism_contract.reasons import REPEAT
from prism_contract.rpc.status import RemoteError, to_status
from prism_control.calls.leader_memory import LeaderMemory
from prism_control.data.collector import Collector
from prism_control.data.histories import recoveries, steps
from prism_control.state import commands as c
from prism_control.state.histories import DelayHistory, RejectNode, ResumeHistory, Stream
from prism_control.state.objects import Kind
from tests.rigs.leader import Leader
from tests.rigs.state_builders import register
from tests.unit.control.state.histories import running, wake_on_n3

_AWAY = NodeUnreachableError("it is away")
_PENDING = StepPendingError("it loads")


async def test_an_outage_that_is_over_does_not_end_a_pull(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = Mock()
    loop.time.return_value = 0

    async def pass_time(time_s: float) -> None:
        loop.time.return_value += time_s

    monkeypatch.setattr(pull, "asyncio", Mock(get_running_loop=lambda: loop, sleep=pass_time))
    attempts = AsyncMock(side_effect=[_AWAY, *[_PENDING] * 100, _AWAY, "image"])
    assert await pull.despite_outages(attempts) == "image"


@pytest.mark.parametrize(
    ("errors", "load_max_s", "is_rejected"),
    [
        ([_PENDING] * 3, 3600, False),
        ([_PENDING, _AWAY, _AWAY], 3600, False),
        ([_AWAY], 3600, True),
        ([_PENDING] * 3, 0, True),
    ],
)
async def test_a_recovery_keeps_a_node_that_makes_progress_but_not_forever(
    monkeypatch: pytest.MonkeyPatch, errors: list[PrismError], load_max_s: int, is_rejected: bool
) -> None:
    monkeypatch.setattr(recoveries, "_LOAD_MAX_S", load_max_s)
    monkeypatch.setattr(recoveries, "_STALL_S", load_max_s)
    commands = await _recover(monkeypatch, errors)
    assert any(isinstance(it, RejectNode) for it in commands) == is_rejected


async def test_a_load_replaces_the_message_of_an_outage_that_is_over(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    commands = await _recover(monkeypatch, [_PENDING, _AWAY, _PENDING, _PENDING])
    messages = [it.message for it in commands if isinstance(it, DelayHistory)]
    assert [it.rpartition(": ")[2] for it in messages] == ["it is away", "it loads"]


async def test_lost_data_in_a_shared_log_ends_a_recovery_only_after_other_nodes_were_tried(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    failure = PrismError("it cannot write", reason="SNAPSHOT_FAILED")
    monkeypatch.setattr(recoveries, "make_snapshot", AsyncMock(side_effect=failure))
    monkeypatch.setattr(recoveries, "_needed_logs", lambda *_: {"log-1": Mock()})
    monkeypatch.setattr(recoveries, "LogPlanner", Mock())
    memory = LeaderMemory()
    memory.logs_with_lost_data.add("log-1")
    task = recoveries.Recoveries(Mock(memory=memory), Mock())
    monkeypatch.setattr(task, "_find_start", lambda _: task._prepare(Mock(), Mock()))

    row = Mock(node_id="b", transition=Mock(failed_nodes=("a",)))
    with pytest.raises(PrismError, match="it cannot write"):
        await task._find_start_or_loss(row, may_give_up=True)
    row.transition.failed_nodes = ("b", "a")
    command = await task._find_start_or_loss(row, may_give_up=True)
    assert command.is_final


async def _recover(monkeypatch: pytest.MonkeyPatch, errors: list[PrismError]) -> list[object]:
    """Return what a recovery commits if its first attempts fail with these errors."""
    monkeypatch.setattr(recoveries, "_RETRY_MIN_S", 0)
    monkeypatch.setattr(recoveries, "_FAILURES_BEFORE_REJECT", 0)
    monkeypatch.setattr(recoveries, "commit", commit := AsyncMock())
    monkeypatch.setattr(recoveries, "make_snapshot", AsyncMock(side_effect=[*errors, Mock()]))
    task = recoveries.Recoveries(Mock(memory=LeaderMemory()), Mock())
    monkeypatch.setattr(task, "_turns_on", lambda _: Mock(turn=contextlib.nullcontext))
    monkeypatch.setattr(task, "_find_start", lambda _: task._prepare(Mock(), Mock()))
    await task._recover(Mock(transition=None, message=""))
    return [it.args[1] for it in commit.call_args_list]


@pytest.mark.parametrize(
    ("summary", "last_step"),
    [
        (StreamSummary(steps=3, last_step=2), 2),
        (StreamSummary(steps=3, last_step=2, problem="node a is LOST", has_ended=True), 2),
        (StreamSummary(steps=3, last_step=2, problem="node a is LOST"), 2 + SKIPPED_STEPS),
        (StreamSummary(problem="node a is LOST"), SKIPPED_STEPS - 1),
    ],
)
async def test_a_rescheduled_sandbox_skips_the_numbers_that_a_replica_may_lack(
    monkeypatch: pytest.MonkeyPatch, summary: StreamSummary, last_step: int
) -> None:
    monkeypatch.setattr(recoveries, "summarize_stored", AsyncMock(return_value=summary))
    api = Mock()
    api.machine().histories.rows.get().streams = Stream("old", "a", 1), Stream("new", "b", 2)
    row = Mock(id="sb-1", epoch=2, recovery=None, saved=None, next_step=0)
    command = await recoveries.Recoveries(api, Mock())._find_start(row)
    assert command == ResumeHistory("sb-1", 2, (("old", last_step),))


async def test_a_base_whose_replicas_are_away_is_a_temporary_fault() -> None:
    snapshots = MagicMock()
    snapshots.find.return_value = Mock(is_machine=False, stack=("layer",))
    snapshots.find.return_value.name = "default/task"
    snapshots.layers.loader.complete.side_effect = DataUnavailableError("no source has the data")
    opener = StepOpener(Mock(), snapshots, Mock())
    with pytest.raises(PrismError) as raised:
        await opener.get_below(Mock(base=""), Mock(layers=("layer",)), Mock())
    assert raised.value.retry == REPEAT


@pytest.mark.parametrize(
    ("place", "retry"),
    [("nowhere", None), ("node", REPEAT), ("store", REPEAT), ("region", REPEAT)],
)
async def test_a_step_is_not_tried_again_if_its_base_has_no_replica_left(
    monkeypatch: pytest.MonkeyPatch, place: str, retry: str | None
) -> None:
    leader = Leader()
    leader.run(register("n1"), register("n2"))
    base = leader.save("snapshot://task", "n2", origin="west" if place == "region" else "")
    leader.hold("n1", base.reference, is_partial=True)
    if place != "node":
        leader.hold("n2", base.reference, is_partial=True)
    if place == "store":
        leader.upload(base)
    snapshots = MagicMock()
    snapshots.find.return_value = Mock(is_machine=False, stack=("layer",))
    snapshots.find.return_value.name = "task"
    snapshots.layers.loader.complete.side_effect = DataUnavailableError("no source has the data")

    async def ask_agent(*_: object) -> None:
        opener = StepOpener(Mock(), snapshots, Mock())
        try:
            await opener.get_below(Mock(base=""), Mock(layers=("layer",)), Mock())
        except PrismError as error:
            raise RemoteError(to_status(error)) from None

    monkeypatch.setattr(steps, "ask_readers", ask_agent)
    history = Mock(id="sb-1", owner="", base=base.reference, steps_below=lambda _: [])
    step = steps.Step(history, Mock(), Mock(writer=""), 1)
    with pytest.raises(PrismError, match="snapshot task") as raised:
        await steps.make_snapshot(leader.api, step, Mock(), None)
    assert raised.value.retry == retry


async def test_a_recovery_does_not_use_a_step_that_another_node_describes_during_its_load(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leader = Leader()
    leader.run(register("n1"), register("n2"))
    history = Mock(id="sb-1", owner="", steps_below=lambda _: [])
    step = steps.Step(history, Mock(), Mock(writer=""), 1)
    makers = iter(("n2", "n1"))
    save = AsyncMock(side_effect=lambda *_: leader.save(step.name, node_id=next(makers)))
    monkeypatch.setattr(steps, "ask_readers", save)
    target = leader.machine.node("n1")
    with pytest.raises(StepPendingError):
        await steps.make_snapshot(leader.api, step, Mock(), target, is_recovery=True)
    saved = await steps.make_snapshot(leader.api, step, Mock(), target, is_recovery=True)
    assert saved.node_id == "n1"


async def test_each_use_renews_the_snapshot_of_a_step() -> None:
    now_ms = time.time_ns() // 1_000_000
    row = Mock(is_cache=False, is_durable=False, expire_ms=now_ms)
    api = Mock(memory=LeaderMemory())
    api.machine().catalogue.named.return_value = row
    collector = Collector(api, lambda _: False)
    assert collector._has_ended(row, now_ms)
    await steps.make_snapshot(api, Mock(), Mock(), None)
    assert not collector._has_ended(row, now_ms)
    assert collector._has_ended(row, now_ms + 2 * steps._STEP_SNAPSHOT_TTL_MS)


@pytest.mark.parametrize(("number", "reads_again"), [(errno.EIO, True), (errno.ENOSPC, False)])
async def test_a_step_that_lacks_data_of_its_layers_waits_for_the_end_of_an_outage(
    monkeypatch: pytest.MonkeyPatch, number: int, reads_again: bool
) -> None:
    monkeypatch.setattr(disk, "_RETRY_S", 0)
    handle = Mock()
    handle.spec.on_node_loss = ON_NODE_LOSS_RESTORE
    state = MagicMock()
    state.reconciler.sandboxes = {handle.record.sandbox_id: Mock(phase=Phase.READY)}
    layers = Mock()
    layers.loader.has_all.return_value = False
    layers.loader.complete = AsyncMock(side_effect=[DataUnavailableError("it is away"), None])
    recorded = disk.RecordedDisk(handle, state, layers, Mock(), Mock())
    assert await recorded.load_after(OSError(number, "the read has failed")) == reads_again


async def test_a_branch_without_steps_needs_each_log_below_its_first_step(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    state = running()
    wake_on_n3(state, is_replicated=True)
    stream = state.machine.histories.rows["s1"].streams[-1]
    save = state.begin_save(
        "snapshot://s1-step-6",
        kind=Kind.STEP,
        sandbox_id="s1",
        stream=stream.id,
        log_id=stream.log_id,
    )
    step = replace(save.rows[0], base=state.sandbox().pin)
    state.run(replace(save, rows=(step,)))
    branch = Mock(id="s2")
    branch.spec.image_object = step.reference
    task = recoveries.Recoveries(Mock(machine=lambda: state.machine), Mock())
    monkeypatch.setattr(task, "_read", AsyncMock(return_value=StreamSummary(steps=1, last_step=6)))
    assert len(recoveries._needed_logs(state.machine, branch)) == 2
    assert await task._has_first_files(branch)
    state.run(c.RemoveNode("n1", force=True), c.RemoveNode("n2", force=True))
    assert not await task._has_first_files(branch)
