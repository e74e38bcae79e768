"""Holds a create or a restore until the files that it gives a sandbox have a second copy.

Later answers wait on the node, and only for its log (docs/adr/0200).
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable
from typing import Final

from msgspec.structs import replace

from prism_contract.errors import PrismError, StepPendingError, WrongStateError
from prism_contract.image_names import SNAPSHOT
from prism_control.calls.context import ApiContext
from prism_control.calls.waiter import DEADLINE_MARGIN_S
from prism_control.data.histories.protection import has_second_copy
from prism_control.data.histories.readers import log_of, summarize_copied
from prism_control.data.histories.steps import find_step
from prism_control.state.histories import Stream
from prism_control.state.model import SandboxRow, SandboxState, is_placed
from prism_control.state.specs import OnNodeLoss

#: A wait looks again after this time, because failed copies change nothing in the state.
_POLL_S: Final = 0.25
_NOT_REPLICATED: Final = "NOT_REPLICATED"
_STARTING: Final = (SandboxState.SCHEDULED, SandboxState.STARTING)


async def protect_creates(api: ApiContext, rows: Iterable[SandboxRow], deadline_s: float) -> None:
    """Wait until new restorable sandboxes would survive a lost node, or no second place is left.

    Raises:
        StepPendingError: The loop time `deadline_s` is near. The client repeats the call.
    """
    if not (restorable := [it for it in rows if it.spec.on_node_loss is OnNodeLoss.RESTORE]):
        return
    names = {it.spec.image for it in restorable}
    names.update(mount.image for it in restorable for mount in it.spec.image_mounts)
    async with _or_pending(deadline_s):
        for name in sorted(it for it in names if it.startswith(SNAPSHOT)):
            with contextlib.suppress(PrismError):  # the start reports a step that is missing
                await _wait_for_step(api, name)
        for row in restorable:
            if not all(it.pin for it in row.spec.image_mounts):
                await _started(api, row.id)  # its node pulls them first
            await _wait_for_objects(api, (row.pin, *_kept_for(api, row.id)))
            first = api.machine().catalogue.rows.get(row.pin)
            if first and first.is_snapshot and not has_second_copy(api.machine(), first):
                # A temporary snapshot may get no replica, but step 0 repeats its data.
                with contextlib.suppress(PrismError):  # the next call reports a lost node
                    await _wait_for_start(api, row.id)


async def protect_restore(api: ApiContext, row: SandboxRow, deadline_s: float) -> None:
    """Wait until the step of a restore has its second copy, or the sandbox has left its node.

    Raises:
        StepPendingError: As for `protect_creates`.
        WrongStateError: The log has refused the step.
    """
    async with _or_pending(deadline_s):
        await _wait_for_objects(api, _kept_for(api, row.id))
        while (now := api.machine().sandbox_by_id(row.id)) and now.placed_epoch == row.placed_epoch:
            try:
                return await _wait_for_start(api, row.id)
            except PrismError as error:
                if error.reason == _NOT_REPLICATED:
                    raise
            await asyncio.sleep(_POLL_S)
    return None


@contextlib.asynccontextmanager
async def _or_pending(deadline_s: float) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout_at(deadline_s - 2 * DEADLINE_MARGIN_S):
            yield
    except TimeoutError:
        raise StepPendingError("the files of the sandbox have no second copy yet") from None


def _kept_for(api: ApiContext, sandbox_id: str) -> tuple[str, ...]:
    history = api.machine().histories.rows.get(sandbox_id)
    return () if history is None else history.references


async def _wait_for_objects(api: ApiContext, references: Iterable[str]) -> None:
    def is_awaited(reference: str) -> bool:
        row = (machine := api.machine()).catalogue.rows.get(reference)
        if row is None:
            return False
        if has_second_copy(machine, row):
            # The node of the sandbox makes a copy too, and it may be beside the first one.
            return api.memory.replicas.expects_farther_replica(machine, row)
        return api.memory.replicas.expects_replica(machine, row)

    references = [*references]
    if awaited := [*filter(is_awaited, references)]:
        api.memory.mark_for_replication(awaited)
    while any(map(is_awaited, references)):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_POLL_S):
                await api.changed.wait_batched()


async def _wait_for_step(api: ApiContext, name: str) -> None:
    if (step := await find_step(api, name)) is not None:
        await _wait_for_objects(api, step.history.references)
        await _wait_for_stream(api, replace(step.stream, last_step=step.number))


async def _started(api: ApiContext, sandbox_id: str) -> SandboxRow | None:
    while (row := api.machine().sandbox_by_id(sandbox_id)) and row.state in _STARTING:
        await api.sandbox_changed.wait(sandbox_id)
    return row


async def _wait_for_start(api: ApiContext, sandbox_id: str) -> None:
    """Wait for the copy of the step of a start, unless the sandbox has no node."""
    row = await _started(api, sandbox_id)
    if row is not None and is_placed(row):
        await _wait_for_stream(api, api.machine().histories.rows[row.id].streams[-1])


async def _wait_for_stream(api: ApiContext, stream: Stream) -> None:
    """Ask the writer, which alone knows all steps. Raises a PrismError if it does not answer."""
    while not (log := log_of(api.machine(), stream)).is_complete:
        try:
            summary = await summarize_copied(api, replace(log, holders=(log.writer,)), stream)
        except PrismError as error:
            if error.reason != StepPendingError.reason:
                raise
        else:
            if summary.problem:
                text = f"its files would be lost with its node: {summary.problem}"
                raise WrongStateError(text, reason=_NOT_REPLICATED)
            return
