"""The leader's task that reads where a history ends, before its sandbox starts on a new node.

The sandbox's new epoch has fenced the old writer already (docs/adr/0200). If no replica that
is in sync can be read, a restorable sandbox waits for one, without a time limit. It fails only if
no replica can return, or if a check has found the data damaged in all of them.

A recovery never goes back to an earlier step because the last one is unreachable. If the step's
data has two copies, the new stream refers to that step and does not repeat the data. The leader
asks the holders for the step first, because a lost writer may have sent it to only one of them.
"""

import asyncio
import contextlib
import math
from collections.abc import Sequence
from typing import Final
from weakref import WeakValueDictionary

from msgspec.structs import replace
from prism.agent.v1 import calls_pb2, steps_pb2

from prism_contract.backoff import Backoff
from prism_contract.errors import PrismError, StepPendingError, WrongStateError
from prism_contract.limits import SKIPPED_STEPS, UNCOPIED_STEPS_MAX
from prism_contract.reasons import REPEAT
from prism_contract.rpc.status import RemoteError
from prism_control.calls.context import ApiContext, commit
from prism_control.data.histories.readers import (
    log_of,
    readers_of,
    summarize_copied,
    summarize_on,
    summarize_stored,
    unreachable,
)
from prism_control.data.histories.steps import Pulling, Step, make_snapshot
from prism_control.scheduler.logs import LogPlanner
from prism_control.state.histories import (
    DelayHistory,
    RejectNode,
    ResumeHistory,
    Stream,
    stream_until,
)
from prism_control.state.history_handlers import HISTORY_LOST
from prism_control.state.logs import LogRow
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.objects import Kind, SavedRow
from prism_daemon_base.fairness import SharedSlots

#: Recoveries that one target node prepares at the same time, for each of its cores. They mostly
#: wait for a replica. One project gets half of them.
_READS_PER_CORE: Final = 4
#: The same limit for a small node.
_READS_MIN: Final = 32
#: Pause after the first failure of a recovery. It doubles with each further failure.
_RETRY_MIN_S: Final = 0.25
#: The longest pause. It is short, because a sandbox waits for the recovery.
_RETRY_MAX_S: Final = 4.0
#: After so many failures, the next one makes the sandbox leave a node that cannot prepare its step.
#: A single failure can have another cause.
_FAILURES_BEFORE_REJECT: Final = 3
#: After progress, a node may fail for this time. The next node would have to begin again.
_STALL_S: Final = 60.0
#: How long a node may load data. The leader cannot check the progress that the node reports.
_LOAD_MAX_S: Final = 3600.0
#: How long holders may take to confirm a step. After that, the new stream repeats its data.
_CONFIRM_S: Final = 5.0
#: The beginning of the message of a sandbox whose recovery has met a fault.
_WAITS: Final = "it waits for its history: "
#: The reasons with which a node can fail to read a damaged log. They can have other causes too.
_READ_FAILURES: Final = ("HISTORY_FAILED", "SNAPSHOT_FAILED", "DATA_UNAVAILABLE")


class _NewNodeError(PrismError):
    """The log can be read, but the new node of the sandbox has not prepared the step."""


class _StillLoadingError(_NewNodeError):
    """The new node says that it makes progress with the data that the step needs."""


class _BaseLostError(PrismError):
    """The step needs the snapshot from which its sandbox has started, and no replica is left."""


class Recoveries:
    """Gives each sandbox that `awaits_history` its starting point. Each leader creates one."""

    def __init__(self, api: ApiContext, pulling: Pulling) -> None:
        self._api = api
        self._pulling = pulling
        #: By the id of a target node.
        self._turns = WeakValueDictionary[str, SharedSlots]()

    async def run(self) -> None:
        """Work until cancelled."""
        running: dict[tuple[str, int], asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                machine = self._api.machine()
                rows = filter(None, map(machine.sandbox_by_id, sorted(machine.histories.awaited)))
                wanted = {(row.id, row.epoch): row for row in rows}
                for key in [it for it in running if it not in wanted]:
                    running.pop(key).cancel()
                for key, row in wanted.items():
                    running[key] = running.get(key) or group.create_task(self._recover(row))
                await (asyncio.sleep(_RETRY_MIN_S / 5) if running else self._api.changed.wait())

    def _turns_on(self, node_id: str) -> SharedSlots:
        cores = self._api.machine().find_node(node_id).capacity.cpu_millicores // 1000
        limit = max(_READS_MIN, _READS_PER_CORE * cores)
        return self._turns.setdefault(node_id, SharedSlots(limit))

    async def _recover(self, row: SandboxRow) -> None:
        backoff = Backoff(_RETRY_MIN_S, _RETRY_MAX_S, jitter=0)
        shown = row.message
        if row.transition is not None:
            await asyncio.sleep(row.transition.lease_left_ms / 1000)
        clock = asyncio.get_running_loop().time
        load_end_s = math.inf
        keep_until_s = -math.inf
        while True:
            may_give_up = backoff.attempts >= _FAILURES_BEFORE_REJECT
            try:
                async with self._turns_on(row.node_id).turn(row.project):
                    command = await self._find_start_or_loss(row, may_give_up=may_give_up)
                await commit(self._api, command, 512)
            except PrismError as error:
                is_loading = isinstance(error, _StillLoadingError) and clock() < load_end_s
                message = f"{_WAITS}{error.message[:400]}"
                # A load is no fault, so it is shown only in place of a fault that is over.
                if message != shown and (not is_loading or shown.startswith(_WAITS)):
                    with contextlib.suppress(PrismError):
                        await commit(self._api, DelayHistory(row.id, row.epoch, message), 512)
                        shown = message
                if is_loading:
                    load_end_s = min(load_end_s, clock() + _LOAD_MAX_S)
                    keep_until_s = clock() + _STALL_S
                    await asyncio.sleep(_RETRY_MIN_S)
                    continue
                is_late = may_give_up and clock() >= keep_until_s
                if isinstance(error, _NewNodeError) and is_late:
                    with contextlib.suppress(PrismError):
                        await commit(self._api, RejectNode(row.id, row.epoch), 512)
            else:
                return
            await asyncio.sleep(backoff.next_s())

    async def _find_start_or_loss(
        self, row: SandboxRow, *, may_give_up: bool
    ) -> ResumeHistory | DelayHistory:
        """Like `_find_start`, but ask for a check of unreadable logs, and give up a lost one."""
        memory = self._api.memory
        # The attempt must begin after the check, which may have repaired what this sandbox needs.
        with_lost_data = {*memory.logs_with_lost_data} if may_give_up else set()
        try:
            return await self._find_start(row)
        except PrismError as error:
            if error.reason not in _READ_FAILURES or error.retry == REPEAT:
                raise
            machine = self._api.machine()
            logs = _needed_logs(machine, row)
            memory.doubted_logs.update(logs)
            if with_lost_data.isdisjoint(logs):
                raise
            if not all(map(LogPlanner(machine).can_read_all, logs.values())):
                raise  # a node that is away may have what this sandbox needs
            # Sandboxes share logs, so the lost data may be another's, and the fault this node's.
            # The scheduler returns to a node that has failed only if no other one has room.
            tried = row.transition.failed_nodes if row.transition else ()
            if isinstance(error, _NewNodeError) and row.node_id not in tried:
                raise
            text = f"it cannot be restored: no replica has a good copy: {error.message[:400]}"
            return DelayHistory(row.id, row.epoch, text, is_final=True)

    async def _find_start(self, row: SandboxRow) -> ResumeHistory | DelayHistory:
        """Read the earlier streams, the latest first, up to one that has a step to start from."""
        machine = self._api.machine()
        ends = list[tuple[str, int]]()
        history = machine.histories.rows.get(row.id)
        # A saved machine resumes from its copy, also if it has gone back to a step earlier.
        restores = row.recovery is not None and row.saved is None
        skipped = 0
        earlier = calls_pb2.Calls.FromString(row.recovery.calls if row.recovery else b"")
        calls = None
        for stream in reversed(history.streams[:-1]) if history else ():
            log = log_of(machine, stream)
            if restores and not _can_return(machine, log):
                text = f"it cannot be restored: {unreachable(machine, log.in_sync).message}"
                return DelayHistory(row.id, row.epoch, text, is_final=True)
            summary = await (
                self._read(stream, earlier) if restores else self._read_end(row, stream)
            )
            ends.append((stream.id, summary.last_step if summary.steps else -1))
            # An earlier recovery has read the calls of each stream that has an end.
            if calls is None and stream.last_step is None and summary.HasField("calls"):
                calls = summary.calls.SerializeToString()
            if not summary.steps:
                continue
            if not restores:
                break
            if not summary.has_ended:
                skipped = UNCOPIED_STEPS_MAX
            if history and summary.HasField("files_step"):
                step = Step(history, stream, log_of(machine, stream).in_sync, summary.files_step)
                below = step.below(machine)
                if gone := next((it.log for it in below if not _can_return(machine, it.log)), None):
                    text = f"it cannot be restored: {unreachable(machine, gone.in_sync).message}"
                    return DelayHistory(row.id, row.epoch, text, is_final=True)
                try:
                    saved = await self._prepare(step, machine.find_node(row.node_id))
                except _BaseLostError as error:
                    text = f"it cannot be restored: {error.message}"
                    return DelayHistory(row.id, row.epoch, text, is_final=True)
                return ResumeHistory(
                    sandbox_id=row.id,
                    epoch=row.epoch,
                    ends=(*ends,),
                    step=step.number,
                    pin=saved.reference,
                    skipped=skipped,
                    calls=calls,
                    is_replicated=await self._are_replicated([step, *below]),
                )
        if restores and not await self._has_first_files(row):
            text = "it cannot be restored: no step was replicated, and no node has its first files"
            return DelayHistory(row.id, row.epoch, text, is_final=True)
        return ResumeHistory(row.id, row.epoch, tuple(ends), skipped=skipped, calls=calls)

    async def _prepare(self, step: Step, node: NodeRow) -> SavedRow:
        """Make the snapshot of a step on the new node."""
        try:
            return await make_snapshot(self._api, step, self._pulling, node, is_recovery=True)
        except PrismError as error:
            if error.reason == StepPendingError.reason:
                raise _StillLoadingError(error.message) from None
            # Only the catalogue decides that. A node could name this reason too.
            if error.reason == HISTORY_LOST and not isinstance(error, RemoteError):
                raise _BaseLostError(error.message) from None
            raise _NewNodeError(
                error.message, reason=error.reason, metadata={"retry": error.retry or "no"}
            ) from None

    async def _are_replicated(self, steps: Sequence[Step]) -> bool:
        """Return whether the logs of some steps would still have them after the loss of a node.

        The state alone cannot tell: a lost writer may have sent its last step to only one holder,
        and a READY holder may have just died.
        """
        machine = self._api.machine()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CONFIRM_S):
                for step in steps:
                    log = log_of(machine, step.stream).in_sync
                    if log.is_damaged or not (log.store or await self._is_on_two_nodes(step, log)):
                        return False
                return True
        return False

    async def _is_on_two_nodes(self, step: Step, log: LogRow) -> bool:
        count = 0
        stream = replace(step.stream, last_step=step.number)
        for node in readers_of(self._api.machine(), log):
            with contextlib.suppress(PrismError):
                (summary,) = (await summarize_on(self._api, node, log, [stream])).streams
                if summary.HasField("files_step") and summary.files_step == step.number:
                    count += 1
        return count > 1

    async def _read(
        self, stream: Stream, calls: calls_pb2.Calls | None = None
    ) -> steps_pb2.StreamSummary:
        """Summarize all answered steps of a stream, as soon as they do not depend on its writer."""
        log = log_of(self._api.machine(), stream).in_sync
        summary = await summarize_copied(self._api, log, stream, earlier_calls=calls)
        # A replica that was given up during the call may be half removed.
        if not set(log.holders) <= set(log_of(self._api.machine(), stream).holders):
            return await self._read(stream, calls)
        return summary

    async def _read_end(self, row: SandboxRow, stream: Stream) -> steps_pb2.StreamSummary:
        """Find the last step of a sandbox that needs only its next number, and so never waits."""
        try:
            summary = await summarize_stored(self._api, stream)
        except PrismError:
            next_step = row.next_step
        else:
            # With a problem, such as a lost writer, steps may follow those that a replica has.
            has_end = summary.has_ended or stream.last_step is not None or row.saved is not None
            if has_end or not summary.problem:
                return summary
            next_step = max(row.next_step, summary.last_step + 1 if summary.steps else 0)
        last_step = stream.last_step
        if last_step is None:
            last_step = next_step + SKIPPED_STEPS - 1
        return steps_pb2.StreamSummary(steps=1, last_step=last_step)

    async def _has_first_files(self, row: SandboxRow) -> bool:
        """Return False if a sandbox has started from a snapshot of which no replica is left.

        Raises:
            PrismError: The replicas cannot be reached now.
        """
        machine = self._api.machine()
        first = machine.catalogue.rows.get(row.spec.image_object)
        if first is None or first.kind is not Kind.STEP:
            return first is None or _has_replica(machine, first)
        for step in _with_earlier_steps(machine, first):
            if not await self._is_in_a_replica(step):
                return False
        return True

    async def _is_in_a_replica(self, step: SavedRow) -> bool:
        machine = self._api.machine()
        stream = stream_until(step)
        log = log_of(machine, stream)
        if not _can_return(machine, log):
            return False
        summary = await self._read(replace(stream, last_step=None))
        if summary.steps and summary.last_step >= step.step_number:
            return True
        if not log.is_complete and (writer := machine.node(log.writer)) is not None:
            raise _only_on(writer)
        return False


def _with_earlier_steps(machine: Machine, step: SavedRow) -> list[SavedRow]:
    """Return the snapshot of a step, and those of the steps on which it builds."""
    return [it for it in (step, *machine.catalogue.bases_of(step)) if it.kind is Kind.STEP]


def _needed_logs(machine: Machine, row: SandboxRow) -> dict[str, LogRow]:
    """Return the logs that the recovery of a sandbox may read, by their ids."""
    history = machine.histories.rows.get(row.id)
    log_ids = {it.log_id for it in history.streams[:-1]} if history else set()
    first = machine.catalogue.rows.get(row.spec.image_object)
    if first is not None and first.kind is Kind.STEP:
        log_ids.update(it.log_id for it in _with_earlier_steps(machine, first))
    return {it.id: it for it in map(machine.histories.logs.find, log_ids) if it is not None}


def _can_return(machine: Machine, log: LogRow) -> bool:
    """Return whether a replica with all answered steps is still a part of the cluster."""
    return bool(log.in_sync.store) or any(map(machine.node, log.in_sync.holders))


def _only_on(node: NodeRow) -> WrongStateError:
    where = f"on node {node.name}, which is {node.state.name}"
    return WrongStateError(f"no step was replicated, and its first files are {where}")


def _has_replica(machine: Machine, first: SavedRow) -> bool:
    catalogue = machine.catalogue
    if not first.is_snapshot or first.origin or catalogue.store_of(first):
        return True
    holders = catalogue.holders(first)
    if first.reference in catalogue.awaited or catalogue.unlisted(first.node_id):
        holders.append(first.node_id)
    nodes = [*filter(None, map(machine.node, holders))]
    if nodes and all(it.state is not NodeState.READY for it in nodes):
        raise _only_on(nodes[0])
    return bool(nodes)
