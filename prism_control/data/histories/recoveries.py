"""The leader's task that reads where a history ends, before its sandbox starts on a new node.

The sandbox's new generation has fenced the old writer already (docs/adr/0200). If no replica that
is in sync can be read, a restorable sandbox waits for one, without a time limit.
"""

import asyncio
import contextlib
from typing import Final

from prism.agent.v1 import steps_pb2

from prism_contract.errors import PrismError, WrongStateError
from prism_control.calls.context import ApiContext, commit
from prism_control.data.histories.readers import (
    ask_readers,
    log_of,
    summarize_on,
    unreachable,
)
from prism_control.data.histories.steps import Pulling, Step, make_snapshot
from prism_control.state.histories import DelayHistory, ResumeHistory, Stream
from prism_control.state.logs import LogRow
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow
from prism_control.state.nodes import NodeState
from prism_daemon_base.fairness import SharedSlots

#: Recoveries that read at the same time. One project gets half of them.
_READS_MAX: Final = 64
#: Pause after a failure. It doubles up to the second value.
_RETRY_MIN_S, _RETRY_MAX_S = 0.25, 4.0
#: A sandbox that starts without its files does not wait for a stream. It skips this many numbers.
_SKIPPED_STEPS: Final = 1_000_000


class Recoveries:
    """Gives each sandbox that `awaits_history` its starting point. Each leader creates one."""

    def __init__(self, api: ApiContext, pulling: Pulling) -> None:
        self._api, self._pulling = api, pulling
        self._turns = SharedSlots(_READS_MAX)

    async def run(self) -> None:
        """Work until cancelled."""
        running: dict[tuple[str, int], asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                machine = self._api.machine()
                rows = filter(None, map(machine.sandbox_by_id, sorted(machine.histories.awaited)))
                wanted = {(row.id, row.generation): row for row in rows}
                for key in [it for it in running if it not in wanted]:
                    running.pop(key).cancel()
                for key, row in wanted.items():
                    running[key] = running.get(key) or group.create_task(self._recover(row))
                await (asyncio.sleep(_RETRY_MIN_S / 5) if running else self._api.changed.wait())

    async def _recover(self, row: SandboxRow) -> None:
        pause_s, shown = _RETRY_MIN_S, row.message
        while True:
            try:
                async with self._turns.turn(row.project):
                    command = await self._find_start(row)
                await commit(self._api, command, 512)
            except PrismError as error:
                if (message := f"it waits for its history: {error.message[:400]}") != shown:
                    with contextlib.suppress(PrismError):
                        await commit(self._api, DelayHistory(row.id, row.generation, message), 512)
                        shown = message
            else:
                return
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _RETRY_MAX_S)

    async def _find_start(self, row: SandboxRow) -> ResumeHistory | DelayHistory:
        """Read the earlier streams, the latest first, up to one that has a step to start from."""
        machine, ends = self._api.machine(), list[tuple[str, int]]()
        history = machine.histories.rows.get(row.id)
        # A saved machine resumes from its copy, also if it has gone back to a step earlier.
        restores = row.recovery is not None and row.saved is None
        for stream in reversed(history.streams[:-1]) if history else ():
            log = log_of(machine, stream)
            if restores and not (log.store or any(map(machine.node, log.holders))):
                if history and log.holders == (log.writer,) and stream != history.streams[0]:
                    # No `sync` succeeds with one holder, so earlier streams have all synced steps.
                    ends.append((stream.id, -1))
                    continue
                text = f"it cannot be restored: {unreachable(machine, log).message}"
                return DelayHistory(row.id, row.generation, text, is_final=True)
            try:
                summary = await self._read(log, stream)
            except PrismError:
                if restores:
                    raise
                last_step = stream.last_step
                if last_step is None:
                    last_step = row.next_step + _SKIPPED_STEPS - 1
                summary = steps_pb2.StreamSummary(steps=1, last_step=last_step)
            ends.append((stream.id, summary.last_step if summary.steps else -1))
            if summary.steps and not restores:
                break
            if history and summary.HasField("files_step"):
                step, node = (
                    Step(history, stream, log, summary.files_step),
                    machine.node(row.node_id),
                )
                pin = (await make_snapshot(self._api, step, self._pulling, node)).reference
                return ResumeHistory(row.id, row.generation, tuple(ends), step.number, pin)
        if restores and not _has_first_files(self._api.machine(), row):
            text = "it cannot be restored: no step was replicated, and no node has its first files"
            return DelayHistory(row.id, row.generation, text, is_final=True)
        return ResumeHistory(row.id, row.generation, tuple(ends))

    async def _read(self, log: LogRow, stream: Stream) -> steps_pb2.StreamSummary:
        api = self._api
        answer = await ask_readers(
            api.machine(), log, lambda node: summarize_on(api, node, log, [stream], waits=True)
        )
        # A replica that was given up during the call may be half removed.
        if not set(log.holders) <= set(log_of(api.machine(), stream).holders):
            return await self._read(log_of(api.machine(), stream), stream)
        return answer.streams[0]


def _has_first_files(machine: Machine, row: SandboxRow) -> bool:
    """Return False if a sandbox has started from a snapshot of which no replica is left.

    Raises:
        WrongStateError: The replicas cannot be reached now.
    """
    catalogue = machine.catalogue
    first = catalogue.rows.get(row.spec.image_object)
    if first is None or not first.is_snapshot or first.origin or catalogue.store_of(first):
        return True
    holders = catalogue.holders(first)
    if first.reference in catalogue.awaited or catalogue.unlisted(first.node_id):
        holders.append(first.node_id)
    nodes = [*filter(None, map(machine.node, holders))]
    if nodes and all(it.state is not NodeState.READY for it in nodes):
        where = f"on node {nodes[0].name}, which is {nodes[0].state.name}"
        raise WrongStateError(f"no step was replicated, and its first files are {where}")
    return bool(nodes)
