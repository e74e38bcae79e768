"""SandboxService: the calls that create, change, read, list and watch sandboxes.

The base class in `data_path.py` has the calls that are forwarded to an agent.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Final, Protocol, TypeAlias, TypeVar

from prism.sandbox.v1 import sandbox_pb2

from prism_contract import limits, names
from prism_contract.errors import CompactedError, InvalidArgumentError, NotFoundError, PrismError
from prism_control.api.sandboxes.batches import BatchHandler, check_batch, resolve_batch_retry
from prism_control.api.sandboxes.data_path import DataPath
from prism_control.api.sandboxes.explaining import explain
from prism_control.api.sandboxes.forks import ForkHandler, check_fork
from prism_control.api.sandboxes.groups import Handlers, SandboxGroups, SubmitEach, Submitted
from prism_control.api.sandboxes.listing import Listing, visible_project
from prism_control.api.sandboxes.name_holders import free_names, wait_created
from prism_control.api.sandboxes.requests import (
    COMMAND_BYTES,
    check_can_pause,
    check_disk_limit,
    create_command,
    delete_command,
    pause_command,
    resume_command,
    row_of,
    start_command,
    stop_command,
    update_command,
)
from prism_control.api.sandboxes.restores import check_restore, restore
from prism_control.api.sandboxes.specs import (
    check_new_agent_fields,
    parse_new_agent_fields,
    removes_ttl,
)
from prism_control.batching.quota_queue import QuotaQueue
from prism_control.batching.rates import WatchRates
from prism_control.calls import probes, validation
from prism_control.calls.agent_calls import encode
from prism_control.calls.context import (
    ApiContext,
    check_project,
    current_project,
    last_with_name,
    require_version,
    with_cause,
)
from prism_control.calls.forward import Context, time_left_s
from prism_control.calls.gate import Gate
from prism_control.calls.waiter import DEADLINE_MARGIN_S, TIMEOUT_EXCESS
from prism_control.data.copies.table import CopyTable
from prism_control.data.histories.first_files import protect_creates
from prism_control.data.quota import StoredQuota
from prism_control.encoding.row_bytes import WatchEventCache, encode_row
from prism_control.encoding.rows import sandbox_proto
from prism_control.state.commands import (
    FULL_UPDATE_VERSION,
    Command,
    PauseSandbox,
    StartSandbox,
    StopSandbox,
)
from prism_control.state.events import SandboxChanged
from prism_control.state.model import SandboxRow, SandboxState, is_asleep, starts_from_saved_copy
from prism_control.state.search import SandboxFilter
from prism_control.state.specs import OnNodeLoss
from prism_daemon_base import caller, tracing
from prism_daemon_base.grpc_server.relay.groups import GroupMethod

#: A request that changes one sandbox and has a request id.
ChangeRequest = TypeVar(
    "ChangeRequest",
    sandbox_pb2.StopSandboxRequest,
    sandbox_pb2.StartSandboxRequest,
    sandbox_pb2.PauseSandboxRequest,
    sandbox_pb2.ResumeSandboxRequest,
    sandbox_pb2.UpdateSandboxRequest,
)
#: Takes a request and the seconds that are left for it, and returns the encoded response.
_Create: TypeAlias = Callable[[Any, float], Awaitable[bytes]]

_SERVICE: Final = "/prism.sandbox.v1.SandboxService"
#: A watch sends a response at least this often, even if nothing has changed.
_PROGRESS_INTERVAL_S: Final = 10.0
#: How often a watch of one sandbox sends its usage, if the client asks for it.
_USAGE_INTERVAL_S: Final = 1.0
#: Maximum number of events that a watch reads from the state at a time.
_EVENTS_PER_READ_MAX: Final = 500


class Placer(Protocol):
    """Serves creates on the leader: with `create_here`, or in another region."""

    async def create(self, create_here: _Create, request: Any, left_s: float) -> bytes:
        """Serve CreateSandbox."""

    async def create_batch(self, create_here: _Create, request: Any, left_s: float) -> bytes:
        """Serve BatchCreateSandboxes."""

    def stays_here(self, request: Any) -> bool:
        """Return True only if `create` would pass a request on to `create_here`, unchanged."""


class SandboxServicer(DataPath):
    """Implements SandboxService on a control node.

    Args:
        api: The replicated state and the leader.
        quota: Checks the limits for images and snapshots.
        placer: Passes creates on to other regions; None means that all are served here.
    """

    def __init__(
        self, api: ApiContext, quota: StoredQuota, copies: CopyTable, placer: Placer | None = None
    ) -> None:
        super().__init__(api)
        self._copies = copies
        self._placer = placer
        self._stored_quota = quota
        self._batches = BatchHandler(api, self._waiter, quota)
        self._forks = ForkHandler(api, self._waiter, quota)
        self._create: _Create = self._create_here
        self._create_batch: _Create = self._batches.create
        if placer is not None:
            self._create = partial(placer.create, self._create)
            self._create_batch = partial(placer.create_batch, self._create_batch)
        self._listing = Listing(api.machine)
        self._events = WatchEventCache()
        self._watch_rates = WatchRates(lambda: self._api.machine().has_other_projects)
        self._quota_queue = QuotaQueue(api.machine, api.changed, lambda: api.forwarder.leads)

    def group_methods(self, submit_each: SubmitEach) -> dict[str, GroupMethod]:
        """Return the methods whose calls can be served in groups, by their paths."""
        groups = SandboxGroups(
            self._api,
            self._stored_quota,
            submit_each,
            self._placer.stays_here if self._placer else lambda _: True,
            Handlers(self._create, self._resume_create),
            Handlers(self._delete, self._resume_delete),
        )
        return {
            f"{_SERVICE}/CreateSandbox": GroupMethod(
                sandbox_pb2.CreateSandboxRequest, self.CreateSandbox, groups.create
            ),
            f"{_SERVICE}/DeleteSandbox": GroupMethod(
                sandbox_pb2.DeleteSandboxRequest, self.DeleteSandbox, groups.delete
            ),
        }

    # ── Writes ───────────────────────────────────────────────────────────────────────────────

    async def CreateSandbox(  # type: ignore[override]  # encoded already
        self, request: sandbox_pb2.CreateSandboxRequest, context: Context
    ) -> bytes:
        """Create one sandbox."""
        await self._api.admission.admit_creates(1, current_project(), caller.client.get())
        if not self._api.forwarder.leads:
            # Validate the request before it is forwarded to the leader.
            create_command(request)
        request.request_id = validation.ensure_request_id(request.request_id)
        return await self._api.forwarder.call(request, context, self._create)

    async def _create_here(self, request: sandbox_pb2.CreateSandboxRequest, left_s: float) -> bytes:
        command, size = create_command(request, self._api.machine(), self._api.region())
        (checked,) = self._stored_quota.check_creates([(command, size)])
        if isinstance(checked, PrismError):
            raise checked
        tracing.remember(command.sandbox_id)
        deadline_s = asyncio.get_running_loop().time() + left_s
        if request.name:
            await free_names(self._api, self._waiter, [command], deadline_s)
        if request.wait_for_quota:
            row = await self._quota_queue.run(
                command.project,
                command.spec,
                deadline_s - DEADLINE_MARGIN_S - left_s * TIMEOUT_EXCESS,
                lambda: self._submit(command, size),
                lambda: self._api.machine().is_answered(command.request_id, command.project),
            )
        else:
            row = await self._submit(command, size)
        return await self._answer_create(request, row, deadline_s)

    async def _resume_create(
        self, submitted: Submitted, request: sandbox_pb2.CreateSandboxRequest, left_s: float
    ) -> bytes:
        deadline_s = asyncio.get_running_loop().time() + left_s
        row = row_of(await submitted.result, submitted.command, self._api.machine())
        return await self._answer_create(request, row, deadline_s, submitted.since_s)

    async def _answer_create(
        self,
        request: sandbox_pb2.CreateSandboxRequest,
        row: SandboxRow,
        deadline_s: float,
        since_s: float | None = None,
    ) -> bytes:
        if row.spec.on_node_loss is OnNodeLoss.RESTORE:
            await protect_creates(self._api, [row], deadline_s)
        if request.wait_until == sandbox_pb2.WAIT_UNTIL_READY:
            with tracing.span("wait until ready"):
                row = await wait_created(
                    self._api, self._waiter, row, deadline_s, waits_for_node=request.wait_for_node
                )
        elif request.wait_until == sandbox_pb2.WAIT_UNTIL_STARTED:
            await self._waiter.wait_started([row.id], deadline_s, since_s)
        # Usually the same log entry has placed the sandbox too, so its row has changed already.
        return encode_row(self._api.machine().sandbox_by_id(row.id) or row)

    async def ForkSandbox(
        self, request: sandbox_pb2.ForkSandboxRequest, context: Context
    ) -> sandbox_pb2.ForkSandboxResponse:
        """Create sandboxes with copies of the disk of another one."""
        check_fork(request)
        count = request.count
        await self._api.admission.admit_creates(count, current_project(), caller.client.get())
        return await self._api.forwarder.call(
            request, context, lambda request, _left_s: self._forks.fork(request, context)
        )

    async def StopSandbox(
        self, request: sandbox_pb2.StopSandboxRequest, context: Context
    ) -> sandbox_pb2.Sandbox:
        """Stop the processes of a sandbox and keep its files."""
        return await self._change(request, context, stop_command)

    async def StartSandbox(
        self, request: sandbox_pb2.StartSandboxRequest, context: Context
    ) -> sandbox_pb2.Sandbox:
        """Make a sandbox run, from any state in which it can."""
        return await self._change(request, context, start_command)

    async def RestoreSandbox(
        self, request: sandbox_pb2.RestoreSandboxRequest, context: Context
    ) -> sandbox_pb2.Sandbox:
        """Start a sandbox again with the files of a snapshot."""
        check_restore(request)
        await self._api.admission.admit_creates(1, current_project(), caller.client.get())
        return await self._api.forwarder.call(
            request,
            context,
            lambda request, _left_s: restore(self._api, self._copies, request, context),
        )

    async def PauseSandbox(
        self, request: sandbox_pb2.PauseSandboxRequest, context: Context
    ) -> sandbox_pb2.Sandbox:
        """Freeze the processes of a sandbox."""

        def check() -> None:
            machine = self._api.machine()
            if (row := machine.sandbox(request.sandbox, current_project())) and row.node_id:
                check_can_pause(row, machine.node(row.node_id))

        return await self._change(request, context, pause_command, check)

    async def ResumeSandbox(
        self, request: sandbox_pb2.ResumeSandboxRequest, context: Context
    ) -> sandbox_pb2.Sandbox:
        """Continue the processes of a paused sandbox."""
        return await self._change(request, context, resume_command)

    async def UpdateSandbox(
        self, request: sandbox_pb2.UpdateSandboxRequest, context: Context
    ) -> sandbox_pb2.Sandbox:
        """Change labels, expiry time, limits, network rules or other settings of a sandbox."""

        def check() -> None:
            known = self._api.machine().sandbox(request.sandbox, current_project())
            check_disk_limit(request, known)
            if known is not None:
                check_new_agent_fields(request, known.spec)

        has_agent_fields = bool(parse_new_agent_fields(request))
        if removes_ttl(request) or has_agent_fields:
            refusal = (
                "not all control nodes have reported a release that can remove a ttl, or change a "
                "start command or an idle timeout: finish the upgrade first"
            )
            await require_version(self._api, FULL_UPDATE_VERSION, time_left_s(context), refusal)
        waits_for_start = bool(request.add_allow or request.add_allow_dns) or has_agent_fields
        row = self._api.machine().sandbox(request.sandbox, current_project())
        if waits_for_start and row is not None:
            # Wait for a start in progress, because it would not apply the change.
            await self._waiter.wait_if_starting(row, time_left_s(context))
        changed = await self._change(request, context, update_command, check)
        if request.HasField("network") or waits_for_start:
            # A response that was forwarded from the leader is still serialized.
            changed = sandbox_pb2.Sandbox.FromString(encode(changed))
            await self._wait_for_settings(changed, context, only_network=not has_agent_fields)
        return changed

    async def DeleteSandbox(  # type: ignore[override]  # encoded already
        self, request: sandbox_pb2.DeleteSandboxRequest, context: Context
    ) -> bytes:
        """Delete a sandbox, whatever state it is in."""
        validation.check_reference(request.sandbox, "sandbox")
        request.request_id = validation.ensure_request_id(request.request_id)
        return await self._api.forwarder.call(request, context, self._delete)

    async def _delete(self, request: sandbox_pb2.DeleteSandboxRequest, left_s: float) -> bytes:
        deadline_s = asyncio.get_running_loop().time() + left_s
        row = await self._submit(delete_command(request), COMMAND_BYTES)
        return await self._answer_delete(request, row, deadline_s)

    async def _resume_delete(
        self, submitted: Submitted, request: sandbox_pb2.DeleteSandboxRequest, left_s: float
    ) -> bytes:
        deadline_s = asyncio.get_running_loop().time() + left_s
        row = row_of(await submitted.result, submitted.command, self._api.machine())
        return await self._answer_delete(request, row, deadline_s)

    async def _answer_delete(
        self, request: sandbox_pb2.DeleteSandboxRequest, row: SandboxRow, deadline_s: float
    ) -> bytes:
        if request.wait:
            row = await self._waiter.wait_deleted(row, deadline_s)
        return encode_row(row)

    async def BatchCreateSandboxes(  # type: ignore[override]  # encoded already
        self, request: sandbox_pb2.BatchCreateSandboxesRequest, context: Context
    ) -> bytes:
        """Create several sandboxes."""
        count = min(len(request.requests), limits.BATCH_ITEMS_MAX)
        await self._api.admission.admit_creates(count, current_project(), caller.client.get())
        check_batch(request)
        return await self._api.forwarder.call(
            request, context, self._create_batch, resolve_batch_retry
        )

    async def BatchDeleteSandboxes(  # type: ignore[override]  # encoded already
        self, request: sandbox_pb2.BatchDeleteSandboxesRequest, context: Context
    ) -> bytes:
        """Delete several sandboxes."""
        check_batch(request)
        return await self._api.forwarder.call(
            request, context, self._batches.delete, resolve_retry=resolve_batch_retry
        )

    async def _change(
        self,
        request: ChangeRequest,
        context: Context,
        make: Callable[[ChangeRequest], Command],
        check: Callable[[], None] = lambda: None,
    ) -> sandbox_pb2.Sandbox:
        """Serve a call that changes one sandbox and returns when the change is committed.

        Args:
            request: The request.
            context: The client's call.
            make: Returns the command for the request, or raises InvalidArgumentError.
            check: Raises an error if the sandbox does not allow the change. Called on the leader
                only, because a name may mean another sandbox in an older copy of the state.
        """
        validation.check_reference(request.sandbox, "sandbox")
        request.request_id = validation.ensure_request_id(request.request_id)
        command = make(request)

        async def submit(row: SandboxRow | None) -> sandbox_pb2.Sandbox:
            if row is not None:
                if _needs_start(command, row):
                    await self._waiter.wait_if_starting(row, time_left_s(context))
                if _needs_stop(command, row):
                    await self._waiter.wait_if_stopping(row, time_left_s(context))
                check()
            return sandbox_proto(await self._submit(command, request.ByteSize()))

        async def propose(request: ChangeRequest, left_s: float) -> sandbox_pb2.Sandbox:
            machine = self._api.machine()
            row = machine.sandbox(request.sandbox, current_project())
            if row is None or machine.is_answered(request.request_id, current_project()):
                return await submit(None)
            # The state machine refuses what must wait for a transition. A new TTL need not wait.
            return await Gate(self._api, context).call(row, submit)

        return await self._api.forwarder.call(request, context, propose)

    async def _submit(self, command: Command, size: int) -> SandboxRow:
        with tracing.span("commit"):
            result = await self._api.submit(command, size)
        return row_of(result, command, self._api.machine())

    # ── Reads ────────────────────────────────────────────────────────────────────────────────

    async def GetSandbox(
        self, request: sandbox_pb2.GetSandboxRequest, context: Context
    ) -> sandbox_pb2.Sandbox:
        """Return one sandbox."""
        reference = validation.check_reference(request.sandbox, "sandbox")
        machine = await self._read_machine(request.consistency, context)
        project = current_project()
        check_project(machine, project)
        try:
            row = machine.find_sandbox(reference, project)
        except NotFoundError as error:
            deleted = last_with_name(machine, reference, project)
            if deleted is None or not request.with_explanation:
                raise with_cause(error, deleted) from None
            row = deleted
        proto = sandbox_proto(row)
        if request.with_explanation:
            proto.explanation.extend(explain(machine, row))
        if request.with_usage:
            await self._with_usage(row, proto, with_history=request.with_history)
        measured = [proto.usage]
        if request.with_activity and not request.with_usage and row.state is SandboxState.READY:
            measured = [*await probes.usages(self._api, row, with_ports=False)]
        if measured and measured[0].HasField("last_activity_time"):
            proto.last_activity_time.CopyFrom(measured[0].last_activity_time)
        elif row.activity_ms:
            proto.last_activity_time.FromMilliseconds(row.activity_ms)
        return proto

    async def ListSandboxes(  # type: ignore[override]  # encoded already
        self, request: sandbox_pb2.ListSandboxesRequest, context: Context
    ) -> bytes:
        """Return a page of sandboxes as encoded bytes."""
        return await self._listing.page(
            request, lambda: self._read_machine(request.consistency, context)
        )

    async def WatchSandboxes(  # type: ignore[override]  # mostly encoded already
        self, request: sandbox_pb2.WatchSandboxesRequest, context: Context
    ) -> AsyncIterator[bytes | sandbox_pb2.WatchSandboxesResponse]:
        """Stream each change after a revision, and the current revision while nothing changes."""
        project = visible_project(all_projects=request.all_projects)
        is_wanted = _change_filter(request, project)
        if request.revision < 0:
            raise InvalidArgumentError(
                f"revision: must be at least 0, not {request.revision}", field="revision"
            )
        if request.with_usage and not request.sandbox:
            raise InvalidArgumentError(
                "with_usage: only possible for one sandbox; set sandbox too", field="with_usage"
            )
        machine = await self._read_machine(sandbox_pb2.CONSISTENCY_LINEARIZABLE, context)
        check_project(machine, project or "")
        latest = machine.revision
        if request.revision > latest:
            raise CompactedError(
                f"revision {request.revision} does not exist yet, the latest is {latest}: list the "
                "sandboxes again, and watch from the revision of that list"
            )
        # An earlier project with the same name may have had other users.
        revision = max(request.revision or latest, machine.project_revision(project or ""))
        yield sandbox_pb2.WatchSandboxesResponse(revision=revision)
        loop = asyncio.get_running_loop()
        progress_at = loop.time() + _PROGRESS_INTERVAL_S
        usage_at = loop.time() if request.with_usage else math.inf
        while True:
            events = self._api.machine().changes_since(revision, _EVENTS_PER_READ_MAX)
            if events:
                revision = events[-1].revision
            rows = [it.row for it in events if isinstance(it, SandboxChanged) and is_wanted(it)]
            sent = 0
            for response in self._events.encode(rows):
                progress_at = loop.time() + _PROGRESS_INTERVAL_S
                yield response
                sent += 1
            await self._watch_rates.spend(project, sent)
            # Send progress even while the filter hides all changes: the client resumes from this
            # revision after a broken connection.
            if loop.time() >= progress_at:
                progress_at = loop.time() + _PROGRESS_INTERVAL_S
                yield sandbox_pb2.WatchSandboxesResponse(revision=revision)
            elif not events and loop.time() >= usage_at:
                usage_at = loop.time() + _USAGE_INTERVAL_S
                for measured in await self._sandbox_with_usage(request.sandbox, revision):
                    yield sandbox_pb2.WatchSandboxesResponse(
                        revision=revision, sandboxes=[measured]
                    )
            # The state may have changed during the wait for the rate limit.
            elif not events and self._api.machine().revision <= revision:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(min(progress_at, usage_at)):
                        await self._api.changed.wait_batched()

    async def _sandbox_with_usage(self, reference: str, revision: int) -> list[sandbox_pb2.Sandbox]:
        """Return a sandbox with its usage, or an empty list if it has no processes.

        The list is also empty if the sandbox has changed after `revision`, because a watch must
        send changes in order.
        """
        row = self._api.machine().sandbox(reference, current_project())
        if row is None or row.revision > revision:
            return []
        measured = await self._with_usage(row, sandbox_proto(row))
        return [measured] if measured.HasField("usage") else []


def _change_filter(
    request: sandbox_pb2.WatchSandboxesRequest, project: str | None
) -> Callable[[SandboxChanged], bool]:
    """Return a function that says whether a watch sends a change."""
    labels = names.validate_labels(request.label_selector, "label_selector")
    matches = SandboxFilter(project, labels=frozenset(labels.items())).matcher()
    # A watch sees each change in the cluster, and reading a field of a message is slow.
    reference = request.sandbox
    with_unmatched = request.with_unmatched

    def is_wanted(change: SandboxChanged) -> bool:
        row = change.row
        if reference and reference not in (row.id, row.name):
            return False
        if matches is None or matches(row):
            return True
        return with_unmatched and change.previous is not None and matches(change.previous)

    return is_wanted


def _needs_start(command: Command, row: SandboxRow) -> bool:
    """Return whether a change would be refused during a start.

    A node runs commands before its report is committed, so clients cannot know when to call.
    """
    if isinstance(command, StopSandbox):
        return row.awaits_history or starts_from_saved_copy(row)
    return isinstance(command, PauseSandbox)


def _needs_stop(command: Command, row: SandboxRow) -> bool:
    """Return whether a change would be refused during a stop."""
    return isinstance(command, StartSandbox) and (is_asleep(row) or not command.only_if_idle)
