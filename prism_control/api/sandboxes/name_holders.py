"""Deletes sandboxes that never started, so that new ones can have their names."""

from collections.abc import Iterable, Sequence

from prism.sandbox.v1 import sandbox_pb2

from prism_contract.errors import PrismError, WrongStateError
from prism_contract.names import generate_id
from prism_control.api.sandboxes.requests import COMMAND_BYTES, delete_command
from prism_control.calls.context import ApiContext
from prism_control.calls.waiter import SandboxWaiter
from prism_control.state.commands import CreateSandbox
from prism_control.state.model import (
    EPOCH_FIRST,
    NO_SUITABLE_NODE,
    SandboxRow,
    SandboxState,
    is_waiting,
)
from prism_control.state.report_handlers import NODE_FAILURES


async def wait_created(
    api: ApiContext,
    waiter: SandboxWaiter,
    row: SandboxRow,
    deadline_s: float,
    *,
    waits_for_node: bool,
    gang: Iterable[str] = (),
) -> SandboxRow:
    """Return a new sandbox when it is READY, as `SandboxWaiter.wait_ready` does.

    If no existing node can run it, it is deleted, so that its name is free again. But a repeated
    request can find a sandbox that has run and was saved in the meantime, which is kept.

    `gang` has the ids of the sandboxes that must start together with it. Those that wait for their
    first start are deleted too, because the scheduler could start the rest as a smaller gang.
    """
    try:
        return await waiter.wait_ready(row.id, deadline_s, waits_for_node=waits_for_node)
    except WrongStateError as error:
        latest = api.machine().sandbox_by_id(row.id) or row
        if error.reason == NO_SUITABLE_NODE and not latest.ready_ms:
            others = (api.machine().sandbox_by_id(key) for key in gang if key != row.id)
            waiting = [it for it in others if it and is_waiting(it) and not it.ready_ms]
            await _delete(api, waiter, [row, *waiting], deadline_s)
        raise


async def free_names(
    api: ApiContext, waiter: SandboxWaiter, creates: Iterable[CreateSandbox], deadline_s: float
) -> None:
    """Free the names of new sandboxes from sandboxes that never started or are being deleted.

    For example, the image was misspelled, and the user repeats the command with the right one. Or a
    program deletes a sandbox, and creates the next one with the same name at once.

    Args:
        api: The leader's context.
        waiter: Waits until the sandboxes are deleted.
        creates: The commands that create the new sandboxes.
        deadline_s: When to stop waiting, on the clock of the event loop.

    Raises:
        DeadlineError: The deadline passed. The sandboxes will be deleted.
    """
    machine = api.machine()
    failed = []
    deleting = []
    for create in creates:
        row = machine.sandbox(create.name, create.project)
        if row is None or row.name != create.name:
            continue
        if machine.is_answered(create.request_id, create.project):
            # This is a repeated request, and its first attempt has created this sandbox.
            continue
        if row.state is SandboxState.DELETING:
            deleting.append(row)
        elif _has_never_started(row):
            failed.append(row)
    await _delete(api, waiter, failed, deadline_s)
    for row in deleting:
        await waiter.wait_deleted(row, deadline_s)


async def _delete(
    api: ApiContext, waiter: SandboxWaiter, rows: Sequence[SandboxRow], deadline_s: float
) -> None:
    """Propose all deletes together, and wait until the sandboxes are removed."""
    if not rows:
        return
    requests = (
        sandbox_pb2.DeleteSandboxRequest(sandbox=row.id, request_id=generate_id("rq"), force=True)
        for row in rows
    )
    for result in await api.submit_all([(delete_command(it), COMMAND_BYTES) for it in requests]):
        if isinstance(result, PrismError):
            raise result
    for row in rows:
        await waiter.wait_deleted(row, deadline_s)


def _has_never_started(row: SandboxRow) -> bool:
    is_new = row.placed_epoch == EPOCH_FIRST or row.interrupted_by in NODE_FAILURES
    return row.state is SandboxState.FAILED and not row.ready_ms and is_new
