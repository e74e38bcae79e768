"""Waits until sandboxes reach a state."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable
from typing import Final, cast

from prism_contract.causes import REQUESTED, Condition
from prism_contract.errors import (
    DeadlineError,
    NodeUnreachableError,
    PrismError,
    SandboxGoneError,
    WrongStateError,
)
from prism_control.calls.context import ApiContext
from prism_control.state.model import (
    NO_SUITABLE_NODE,
    PREEMPTED,
    PULLING_IMAGE,
    RESTARTING_STATES,
    STOPPING_STATES,
    SandboxRow,
    SandboxState,
    is_placed,
    is_recovering_from_history,
    is_saved_or_saving,
    is_waiting,
)

#: A call is answered this long before its deadline, so that the client gets a reason instead of a
#: plain timeout.
DEADLINE_MARGIN_S: Final = 0.05
#: The share by which a call's timeout can exceed the client's own. gRPC's C core rounds it up to
#: three digits, and reuses the header of an earlier call that is up to 3 % longer.
TIMEOUT_EXCESS: Final = 0.04
#: How long a create waits with WAIT_UNTIL_STARTED.
_START_WAIT_S: Final = 5.0
_STARTING: Final = (SandboxState.SCHEDULED, SandboxState.STARTING)
_READY: Final = (SandboxState.READY, SandboxState.PAUSED)
_GONE: Final = frozenset({SandboxState.DELETING, SandboxState.DELETED})
#: States from which a sandbox does not become READY without another start.
_NEVER_READY: Final = frozenset(
    {
        *STOPPING_STATES,
        SandboxState.STOPPED,
        SandboxState.SAVED,
        SandboxState.FAILED,
        SandboxState.LOST,
        *_GONE,
    }
)

#: How long the read of a history waits for a deletion. The node may be down.
_DELETE_WAIT_S: Final = 5.0


class SandboxWaiter:
    """Waits until a sandbox reaches a state.

    Each `deadline_s` is a time of the event loop's clock. The methods raise DeadlineError shortly
    before it; the sandbox itself is not affected.
    """

    def __init__(self, api: ApiContext) -> None:
        self._api = api

    async def wait_ready(
        self, sandbox_id: str, deadline_s: float, *, waits_for_node: bool = False
    ) -> SandboxRow:
        """Return a sandbox when it is READY or PAUSED.

        Args:
            sandbox_id: The sandbox.
            deadline_s: When to stop waiting.
            waits_for_node: If no existing node can run the sandbox, wait for one that joins.

        Raises:
            SandboxGoneError: The sandbox was deleted, or is LOST.
            WrongStateError: It will not become READY by itself, or no existing node can run it.
            DeadlineError: The deadline passed.
        """
        return await self._wait_start(
            sandbox_id, lambda row: row.state in _READY, deadline_s, waits_for_node=waits_for_node
        )

    async def wait_while_saved(self, sandbox_id: str, deadline_s: float) -> SandboxRow:
        """Wait until a saved sandbox runs again, whoever wakes it. Raises as `wait_ready` does."""
        await self.wait_until(
            sandbox_id, lambda row: row is None or not is_saved_or_saving(row), deadline_s
        )
        return await self.wait_ready(sandbox_id, deadline_s)

    async def wait_if_starting(self, row: SandboxRow, left_s: float) -> SandboxRow:
        """Return a sandbox. If its node is starting it, wait until it is READY.

        Clients get a sandbox before it runs, and use it at once. This method does not wait while
        the node is pulling the image, unless that has saved programs: a node reports the loading of
        their memory as a pull, also after a fork has returned.

        Args:
            row: The sandbox.
            left_s: Seconds until the deadline of the call.

        Raises:
            The same errors as `wait_ready`.
        """
        is_pulling = row.reason == PULLING_IMAGE and not row.spec.memory_format
        if row.state not in _STARTING or is_pulling:
            return row
        return await self.wait_ready(row.id, asyncio.get_running_loop().time() + left_s)

    async def wait_if_stopping(self, row: SandboxRow, left_s: float) -> SandboxRow:
        """Return a sandbox. If it is on its way to STOPPED, wait up to `left_s` for that."""
        deadline_s = asyncio.get_running_loop().time() + left_s
        latest = await self.wait_until(
            row.id, lambda it: it is None or it.state is not SandboxState.STOPPING, deadline_s
        )
        if latest is None:
            raise _not_ready(row.id, latest)
        return latest

    async def wait_started(
        self, sandbox_ids: Iterable[str], deadline_s: float, since_s: float | None = None
    ) -> None:
        """Wait some seconds for the starts that are in progress, whether they succeed or not.

        If the caller has already waited, `since_s` is the loop time at which it began.
        """
        now_s = asyncio.get_running_loop().time() if since_s is None else since_s
        end_s = now_s + min(_START_WAIT_S, (deadline_s - now_s) / 2)
        with contextlib.suppress(DeadlineError):
            for key in sandbox_ids:
                await self.wait_until(key, lambda it: not it or it.state not in _STARTING, end_s)

    async def wait_restored(self, asked: SandboxRow, deadline_s: float) -> SandboxRow:
        """Return a sandbox when the restore in the row `asked` has succeeded or failed.

        Raises:
            SandboxGoneError: The sandbox was deleted, or is LOST.
            DeadlineError: The deadline passed.
        """

        def has_ended(row: SandboxRow | None) -> bool:
            if row is None or gone_error(row) is not None:
                raise _not_ready(asked.id, row)
            return row.restore != asked.restore

        return cast("SandboxRow", await self.wait_until(asked.id, has_ended, deadline_s))

    async def wait_placed(self, sandbox_id: str, deadline_s: float) -> SandboxRow:
        """Return a sandbox when a node starts it. Raises the same errors as `wait_ready`."""
        return await self._wait_start(
            sandbox_id,
            lambda row: not is_waiting(row) and row.state not in RESTARTING_STATES,
            deadline_s,
        )

    async def wait_start_failure(self, placed: SandboxRow, deadline_s: float) -> PrismError:
        """Wait until it is known that a sandbox will not become READY on its node; return why."""

        def has_failed(row: SandboxRow | None) -> bool:
            if row is None or row.state in _NEVER_READY:
                return True
            return row.node_id != placed.node_id or row.placed_epoch != placed.placed_epoch

        try:
            row = await self.wait_until(placed.id, has_failed, deadline_s)
        except DeadlineError as error:
            return error
        if row is not None and not _has_ended(row):
            text = f"sandbox {row.name} had to leave node {placed.node_name}"
            return condition_of(row).explain(NodeUnreachableError(text))
        return _not_ready(placed.id, row)

    async def wait_arrived(self, sandbox_id: str, deadline_s: float) -> SandboxRow:
        """Return a sandbox when its transition is over, whether it runs then or not."""
        row = await self.wait_until(sandbox_id, lambda it: not (it and it.transition), deadline_s)
        if row is None:
            raise _not_ready(sandbox_id, row)
        return row

    async def wait_changed(self, before: SandboxRow, timeout_s: float) -> SandboxRow:
        """Return a sandbox as soon as it has changed, or else after a time."""
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        try:
            row = await self.wait_until(before.id, lambda it: it is not before, deadline_s)
        except DeadlineError:
            return before
        if row is None:
            raise _not_ready(before.id, row)
        return row

    def _wait_start(
        self,
        sandbox_id: str,
        reached: Callable[[SandboxRow], bool],
        deadline_s: float,
        *,
        waits_for_node: bool = False,
    ) -> Awaitable[SandboxRow]:
        def check(row: SandboxRow | None) -> bool:
            if row is None or _has_ended(row):
                raise _not_ready(sandbox_id, row)
            if row.wait_reason == NO_SUITABLE_NODE and not (
                waits_for_node or is_recovering_from_history(row)
            ):
                raise WrongStateError(
                    f"sandbox {row.name}: {row.message}{_refusals(row)}",
                    reason=NO_SUITABLE_NODE,
                    metadata={"sandbox": row.name, "state": row.state.public.name},
                )
            return reached(row)

        return cast("Awaitable[SandboxRow]", self.wait_until(sandbox_id, check, deadline_s))

    async def wait_deleted(self, row: SandboxRow, deadline_s: float) -> SandboxRow:
        """Return a sandbox when its node has removed everything that belongs to it.

        Raises:
            DeadlineError: The deadline passed. The removal continues.
        """

        def is_removed(latest: SandboxRow | None) -> bool:
            return latest is None or not is_placed(latest)

        return await self.wait_until(row.id, is_removed, deadline_s) or row

    async def wait_if_deleting(self, sandbox_id: str) -> None:
        """Wait some seconds for a deletion, which returns before the node records the last step."""
        machine = self._api.machine()
        if (row := machine.sandbox_by_id(sandbox_id)) and row.state is SandboxState.DELETING:
            with contextlib.suppress(DeadlineError):
                await self.wait_deleted(row, asyncio.get_running_loop().time() + _DELETE_WAIT_S)

    async def wait_until(
        self, sandbox_id: str, done: Callable[[SandboxRow | None], bool], deadline_s: float
    ) -> SandboxRow | None:
        """Return a sandbox when `done` accepts it. `done` gets None if the sandbox is gone."""
        end_s = deadline_s - DEADLINE_MARGIN_S
        while not done(row := self._api.machine().sandbox_by_id(sandbox_id)):
            is_late = asyncio.get_running_loop().time() >= end_s
            if is_late or not await self._api.sandbox_changed.wait(sandbox_id, end_s):
                raise _deadline_error(sandbox_id, row)
        return row


def _has_ended(row: SandboxRow) -> bool:
    """Return whether a sandbox will not become READY by itself.

    A sandbox that stops and then starts again, as after a preemption, has not ended.
    """
    return row.state in _NEVER_READY and row.state not in RESTARTING_STATES


def _deadline_error(sandbox_id: str, row: SandboxRow | None) -> DeadlineError:
    if row is None:
        return DeadlineError(f"sandbox {sandbox_id}: the deadline passed")
    error = DeadlineError(
        f"sandbox {row.name} is still {row.state.public.name} at the deadline of the call"
        + _refusals(row),
        metadata={"sandbox": row.name},
    )
    return error if _has_ended(row) else condition_of(row).explain(error)


def _refusals(row: SandboxRow) -> str:
    """Return why the nodes do not take a PENDING sandbox, to add it to a message."""
    why = "; ".join(f"{each.node_name}: {each.reason}" for each in row.placement)
    return f": {why}" if why else ""


def condition_of(row: SandboxRow) -> Condition:
    """Return the `Condition` that explains to clients why a sandbox does not run."""
    if row.wait_reason == NO_SUITABLE_NODE and not is_recovering_from_history(row):
        return Condition(row.name, row.state.public.name, NO_SUITABLE_NODE)
    has_moved = row.state in (SandboxState.SCHEDULED, SandboxState.STARTING, SandboxState.READY)
    reason = row.interrupted_by if has_moved and row.interrupted_by else row.reason
    stays_stopped = row.state is SandboxState.STOPPING
    return Condition(row.name, row.state.public.name, reason, stays_stopped)


def _why(row: SandboxRow) -> str:
    """Return why a sandbox is in its state. The message of a waiting one says what it waits for."""
    return row.preemption if row.reason == PREEMPTED and row.preemption else row.message


def _describe_end(row: SandboxRow) -> str:
    if condition_of(row).cause != REQUESTED:
        return "it had to leave its node"
    return "it was deleted" if row.state in _GONE else "it was stopped"


def gone_error(row: SandboxRow) -> SandboxGoneError | None:
    """Return the error for a sandbox that is LOST or deleted; None if it is neither."""
    why = f": {row.message}" if row.message else ""
    if row.state is SandboxState.LOST:
        text = f"sandbox {row.name} is LOST{why or ': its node is lost'}"
        return condition_of(row).explain(SandboxGoneError(text, reason="SANDBOX_LOST"))
    if row.state in _GONE:
        return condition_of(row).explain(SandboxGoneError(f"sandbox {row.name} was deleted{why}"))
    return None


def ended_error(row: SandboxRow) -> SandboxGoneError:
    """Return the error for a call during which its sandbox has ended."""
    text = f"sandbox {row.name} ended during the call: {_why(row) or _describe_end(row)}"
    return condition_of(row).explain(SandboxGoneError(text))


def state_error(row: SandboxRow, required: str = "") -> WrongStateError:
    """Return the error for a sandbox in the wrong state; `required` names the right ones."""
    text = f"sandbox {row.name} is {row.state.public.name}"
    if why := _why(row):
        text += f": {why}"
    if required:
        text += f"; this call needs {required}"
    # A create can return before the start fails. Then this call has the reason of the create.
    reason = row.reason if row.state is SandboxState.FAILED and not row.ready_ms else ""
    return condition_of(row).explain(WrongStateError(text, reason=reason))


def _not_ready(sandbox_id: str, row: SandboxRow | None) -> WrongStateError | SandboxGoneError:
    if row is None:
        return SandboxGoneError(f"sandbox {sandbox_id} was deleted")
    error = gone_error(row) or state_error(row)
    error.metadata["during"] = "start"
    return error


async def wait_for_pending_deletes(
    api: ApiContext, users: Collection[SandboxRow], left_s: float
) -> None:
    """If all of these sandboxes are being deleted, wait until they are gone.

    Clients often delete a sandbox, and immediately afterwards the volume or the secret that only
    this sandbox has used.

    Args:
        api: The leader's context.
        users: The sandboxes that use something which is to be removed.
        left_s: Seconds until the deadline of the call.

    Raises:
        DeadlineError: The deadline passed.
    """
    if all(row.state in _GONE for row in users):
        deadline_s = asyncio.get_running_loop().time() + left_s
        for row in users:
            await SandboxWaiter(api).wait_deleted(row, deadline_s)
