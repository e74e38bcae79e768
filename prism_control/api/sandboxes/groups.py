"""Serves the single creates and deletes that workers and followers send together.

This code knows only the usual course of a call, and how to refuse it in an overload. It hands all
other cases to the ordinary handlers, from the point that the call has reached.

A group has one token, one project and one task. Each call keeps its limits, deadline, metrics and
audit record. The leader's own connections use no groups, so that the ordinary handlers stay the
only way in a small cluster, and the reference in tests.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

from prism.sandbox.v1 import sandbox_pb2

from prism_contract.errors import PrismError
from prism_control.api.sandboxes.batches import create_commands
from prism_control.api.sandboxes.requests import COMMAND_BYTES, delete_command
from prism_control.calls import validation
from prism_control.calls.context import ApiContext, current_project
from prism_control.calls.forward import REGION
from prism_control.data.quota import StoredQuota
from prism_control.encoding.row_bytes import encode_row
from prism_control.state.commands import Command, CreateSandbox
from prism_control.state.model import NO_SUITABLE_NODE, SandboxRow, SandboxState, is_placed
from prism_control.state.results import Ok, Result
from prism_control.state.specs import OnNodeLoss
from prism_daemon_base import caller
from prism_daemon_base.grpc_server.relay.groups import GroupedCall

#: Calls that wait longer than this, or than half their time, go on alone.
_WAIT_MAX_S: Final = 5.0
_STARTING: Final = (SandboxState.SCHEDULED, SandboxState.STARTING)

#: See `Batcher.submit_each`.
SubmitEach: TypeAlias = Callable[[Sequence[tuple[Command, int, str]]], list[asyncio.Future[Result]]]
#: Takes a request and the latest row of its sandbox. True: the row is the answer. False: the
#: sandbox is on its way there. None: anything else.
_IsReached: TypeAlias = Callable[[Any, SandboxRow], bool | None]


class Submitted(NamedTuple):
    """A command that the batcher has, and its result.

    Attributes:
        since_s: The loop time at which the wait for its sandbox began; None if it has not begun.
    """

    command: Command
    result: asyncio.Future[Result]
    since_s: float | None


class Handlers(NamedTuple):
    """The ordinary code for a method. Both take a request and its seconds, as for `Forwarder`.

    Attributes:
        local: Serves an admitted call on the leader.
        resume: Does the same for a call whose command was submitted.
    """

    local: Callable[[Any, float], Awaitable[bytes]]
    resume: Callable[[Submitted, Any, float], Awaitable[bytes]]


class SandboxGroups:
    """Serves groups of CreateSandbox and of DeleteSandbox.

    Args:
        api: The replicated state and the leader.
        quota: Checks the limits for images and snapshots.
        submit_each: Proposes commands.
        stays_here: Returns whether a create certainly belongs to this region.
        creates: For creates that leave their group.
        deletes: For deletes that leave their group.
    """

    def __init__(
        self,
        api: ApiContext,
        quota: StoredQuota,
        submit_each: SubmitEach,
        stays_here: Callable[[sandbox_pb2.CreateSandboxRequest], bool],
        creates: Handlers,
        deletes: Handlers,
    ) -> None:
        self._api = api
        self._quota = quota
        self._submit_each = submit_each
        self._stays_here = stays_here
        self._creates = creates
        self._deletes = deletes

    async def create(self, calls: list[GroupedCall]) -> None:
        """End or detach each of some calls of CreateSandbox."""
        api = self._api
        if not (calls := self._keep(calls, self._is_plain_create)):
            return
        # An error of this refuses the whole group.
        await api.admission.admit_group(len(calls), current_project(), caller.client.get())
        calls = [call for call in calls if not call.is_done]
        commands = await create_commands([call.message for call in calls], api)
        # From here to the batcher, the state does not change.
        machine = api.machine()
        ready = []
        for call, item in zip(calls, commands, strict=True):
            if call.is_done:
                continue
            if not isinstance(item, PrismError) and self._stays_here(call.message):
                create = item[0]
                if isinstance(create, CreateSandbox) and (
                    machine.sandbox(create.name, create.project) is None
                ):
                    ready.append((call, item))
                    continue
            self._detach(call, self._creates)
        allowed = []
        for (call, _), checked in zip(
            ready, self._quota.check_creates([item for _, item in ready]), strict=True
        ):
            if isinstance(checked, PrismError):
                self._detach(call, self._creates)
            else:
                allowed.append((call, *checked))
        await self._commit(allowed, self._creates, _is_created)

    async def delete(self, calls: list[GroupedCall]) -> None:
        """End or detach each of some calls of DeleteSandbox."""
        await asyncio.sleep(0)  # a delete must not overtake a create that has arrived with it
        calls = self._keep(calls, self._is_plain_delete)
        items = [(call, delete_command(call.message), COMMAND_BYTES) for call in calls]
        await self._commit(items, self._deletes, _is_deleted)

    def _keep(self, calls: list[GroupedCall], is_plain: Callable[[Any], bool]) -> list[GroupedCall]:
        """Return the calls that need no router and no other node. Give each a request id."""
        leads = self._api.forwarder.leads
        regions = ("", self._api.region())
        kept = []
        for call in calls:
            if call.is_done:
                continue
            request = call.message
            region = caller.metadata_text(call.request.invocation_metadata, REGION)
            try:
                if leads and region in regions and is_plain(request):
                    request.request_id = validation.ensure_request_id(request.request_id)
                    kept.append(call)
                    continue
            except PrismError:
                pass  # the handler finds the same error
            call.detach()
        return kept

    def _is_plain_create(self, request: sandbox_pb2.CreateSandboxRequest) -> bool:
        return not (request.wait_for_quota or request.near or "/" in request.name)

    def _is_plain_delete(self, request: sandbox_pb2.DeleteSandboxRequest) -> bool:
        reference = validation.check_reference(request.sandbox, "sandbox")
        return self._api.machine().sandbox(reference, current_project()) is not None

    def _detach(
        self, call: GroupedCall, handlers: Handlers, submitted: Submitted | None = None
    ) -> None:
        begun = None if submitted is None else partial(handlers.resume, submitted)
        forward = self._api.forwarder.call
        call.detach(lambda: forward(call.message, call, handlers.local, begun=begun))

    async def _commit(
        self,
        items: Sequence[tuple[GroupedCall, Command, int]],
        handlers: Handlers,
        is_reached: _IsReached,
    ) -> None:
        """Propose the commands, and answer each call when its sandbox has reached its state."""
        if not items:
            return
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        first_deadline_s = min(call.deadline_s or math.inf for call, _, _ in items)
        end_s = now_s + min(_WAIT_MAX_S, (first_deadline_s - now_s) / 2)
        results = self._submit_each([(command, size, call.client) for call, command, size in items])
        for (call, _, _), result in zip(items, results, strict=True):
            call.pending = result
        #: By the id of its sandbox: the positions of the calls that wait.
        waiting: dict[str, list[int]] = {}
        #: By position: the loop time at which a call began to wait for its sandbox.
        since_s: dict[int, float] = {}

        def leave(position: int) -> None:
            call, command, _ = items[position]
            submitted = Submitted(command, results[position], since_s.get(position))
            self._detach(call, handlers, submitted)

        def must_wait(position: int, sandbox_id: str) -> bool:
            call = items[position][0]
            if call.is_done:
                return False
            row = self._api.machine().sandbox_by_id(sandbox_id)
            has_reached = None if row is None else is_reached(call.message, row)
            if row is None or has_reached is None:
                leave(position)
            elif has_reached:
                call.respond(encode_row(row))
            return has_reached is False

        with self._api.sandbox_changed.watch() as changes:
            for position, result in enumerate(results):
                if not result.done() and (left_s := end_s - loop.time()) > 0:
                    await asyncio.wait((result,), timeout=left_s)
                call = items[position][0]
                if (committed := _sandbox_of(result)) is None:
                    leave(position)
                elif _ends_at_commit(call.message):
                    call.respond(encode_row(committed))
                elif must_wait(position, committed.id):
                    waiting.setdefault(committed.id, []).append(position)
                    since_s[position] = loop.time()
                    changes.add(committed.id)
            while waiting and (changed := await changes.take(end_s)):
                for sandbox_id in changed:
                    left = [it for it in waiting.pop(sandbox_id, ()) if must_wait(it, sandbox_id)]
                    if left:
                        waiting[sandbox_id] = left
        for positions in waiting.values():
            for position in positions:
                leave(position)


def _sandbox_of(result: asyncio.Future[Result]) -> SandboxRow | None:
    """Return the sandbox in the result of a command, if the command has succeeded."""
    if not result.done() or result.cancelled() or result.exception() is not None:
        return None
    outcome = result.result()
    return outcome.sandbox if isinstance(outcome, Ok) else None


def _ends_at_commit(request: object) -> bool:
    """Return whether the answer is the row in the result, and not the latest one."""
    return isinstance(request, sandbox_pb2.DeleteSandboxRequest) and not request.wait


def _is_created(request: sandbox_pb2.CreateSandboxRequest, row: SandboxRow) -> bool | None:
    if row.spec.on_node_loss is OnNodeLoss.RESTORE:
        return None  # its files may need a second copy first
    if request.wait_until == sandbox_pb2.WAIT_UNTIL_STARTED:
        return row.state not in _STARTING
    if request.wait_until != sandbox_pb2.WAIT_UNTIL_READY or row.state is SandboxState.READY:
        return True
    is_on_its_way = row.state in _STARTING or row.state is SandboxState.PENDING
    return False if is_on_its_way and row.wait_reason != NO_SUITABLE_NODE else None


def _is_deleted(_request: sandbox_pb2.DeleteSandboxRequest, row: SandboxRow) -> bool:
    return not is_placed(row)
