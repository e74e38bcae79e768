"""HistoryService: the histories in the catalogue, whose steps the agents store."""

import asyncio
import contextlib
import heapq
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from google.protobuf import empty_pb2
from prism.history.v1 import history_pb2 as pb
from prism.history.v1 import history_pb2_grpc

from prism_contract.errors import DeadlineError, NotFoundError, WrongStateError
from prism_contract.image_names import SNAPSHOT, parse_step_name, without_owner
from prism_contract.names import shorten, validate_labels
from prism_control.api import records, validation
from prism_control.api.agent_calls import call_agent, call_options
from prism_control.api.context import (
    ApiContext,
    check_project,
    current_project,
    find_exact_sandbox,
    image_owner,
    latest_machine,
)
from prism_control.api.copies.table import CopyTable
from prism_control.api.forward import Context, time_left_s
from prism_control.api.histories.steps import (
    ask_holder,
    flush,
    readable_parts,
    remaining_parts,
    steps_of,
    try_flush,
)
from prism_control.api.waiter import DEADLINE_MARGIN_S, SandboxWaiter, gone_error, recovery_error
from prism_control.encoding.rows import timestamp
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxRow, is_pending_or_starting
from prism_control.state.nodes import NodeRow, NodeState, object_store_of
from prism_control.state.objects import Kind, SavedRow

#: Maximum values of one key, and maximum labels, that CountHistories returns.
_VALUES_MAX, _LABELS_MAX = 100, 1000
_SEARCH_LENGTH_MAX: Final = 1000
#: How long SyncHistory waits without a deadline. The first replica needs the whole image.
_SYNC_MAX_S: Final = 3600.0


class HistoryServicer(history_pb2_grpc.HistoryServiceServicer):
    """Implements HistoryService on a control node."""

    def __init__(self, api: ApiContext, copies: CopyTable) -> None:
        self._api = api
        self._copies = copies

    async def ListHistories(
        self, request: pb.ListHistoriesRequest, context: Context
    ) -> pb.ListHistoriesResponse:
        """List histories, the latest first."""
        size = validation.parse_page_size(request.page_size)
        before = validation.parse_page_token(request.page_token)
        machine, found = await self._find_matching(request, context)
        remaining = (row for row in found if not before or _position(row) < before)
        latest = heapq.nlargest(
            size + 1, remaining, key=lambda it: (it.steps.create_ms, it.sandbox_id)
        )
        positions = {row.sandbox_id: _position(row) for row in latest}
        described = (_describe(machine, key) for key in positions)
        histories, token = validation.cut_page(described, size, lambda it: positions[it.sandbox_id])
        return pb.ListHistoriesResponse(
            histories=histories, next_page_token=token, total_size=len(found)
        )

    async def CountHistories(
        self, request: pb.CountHistoriesRequest, context: Context
    ) -> pb.CountHistoriesResponse:
        """Count the histories with each label."""
        _, found = await self._find_matching(request, context)
        counts = Counter(label for row in found for label in row.steps.labels)
        failing = (row for row in found if row.steps.commands and row.steps.last_exit_code != 0)
        failed = Counter(label for row in failing for label in row.steps.labels)
        found.sort(key=lambda row: row.create_ms)
        updated = {label: row.create_ms for row in found for label in row.steps.labels}
        response, values = pb.CountHistoriesResponse(total_size=len(found)), Counter[str]()
        for label in sorted(updated, key=updated.__getitem__, reverse=True):
            values[label[0]] += 1
            if values[label[0]] <= _VALUES_MAX and len(response.labels) < _LABELS_MAX:
                response.labels.add(
                    key=label[0], value=label[1], histories=counts[label], failed=failed[label],
                    update_time=timestamp(updated[label]),
                )  # fmt: skip
        return response

    async def _find_matching(
        self, request: pb.ListHistoriesRequest | pb.CountHistoriesRequest, context: Context
    ) -> tuple[Machine, list[SavedRow]]:
        """Return the latest version of each history with some labels."""
        labels = set(validate_labels(dict(request.label_selector), "label_selector").items())
        machine, owner = await self._read(context)
        latest = _latest_versions(machine, owner)
        return machine, [row for row in latest if not labels or labels.issubset(row.steps.labels)]

    async def GetHistory(self, request: pb.GetHistoryRequest, context: Context) -> pb.History:
        """Return one history."""
        sandbox_id, _, _ = await self._find(request.sandbox, context)
        return _describe(self._api.machine(), sandbox_id)

    async def ListSteps(
        self, request: pb.ListStepsRequest, context: Context
    ) -> pb.ListStepsResponse:
        """Return a page of steps. A page never spans two parts of the history."""
        size = validation.parse_page_size(request.page_size)
        first = max(request.first_step, _parse_number(request.page_token))
        agent_request = pb.ListStepsRequest(
            page_size=size, first_step=first, search=request.search[:_SEARCH_LENGTH_MAX],
            brief=request.brief,
        )  # fmt: skip
        sandbox_id, owner, warning = await self._find(request.sandbox, context)

        def rest() -> list[SavedRow]:
            found = readable_parts(self._api.machine(), owner, sandbox_id)
            return [row for row in found if row.steps.last >= first]

        def find() -> SavedRow:
            if not (found := rest()):
                raise _no_history(request.sandbox)
            return found[0]

        async def read(row: SavedRow, node: NodeRow) -> pb.ListStepsResponse:
            agent_request.sandbox = row.reference.removeprefix(SNAPSHOT)
            with self._copies.pulling(node.id, row.reference):
                options = call_options(time_left_s(context))
                call = steps_of(self._api, node).ListSteps(agent_request, **options)
                answer = await call_agent(call, node.name)
            has_more = answer.next_page_token and answer.steps
            after = max(first, answer.steps[-1].number) if has_more else row.steps.last
            is_last = not has_more and all(it.steps.first <= row.steps.first for it in rest())
            token = "" if is_last else str(after + 1)
            return pb.ListStepsResponse(steps=answer.steps, next_page_token=token, warning=warning)

        async def serve(_request: pb.ListStepsRequest, _left_s: float) -> pb.ListStepsResponse:
            return await ask_holder(self._api, find, read)

        if not rest():
            return pb.ListStepsResponse(warning=warning)
        if _is_on_node(self._api.machine(), find()) or self._api.forwarder.leads:
            return await serve(request, 0)
        # A node asks the leader for the data that it lacks, so the leader must know that the node
        # may read it.
        return await self._api.forwarder.call(request, context, serve)

    async def SyncHistory(self, request: pb.SyncHistoryRequest, context: Context) -> pb.History:
        """Wait until the latest steps have a second replica."""
        validation.check_reference(request.sandbox, "sandbox")
        api, loop = self._api, asyncio.get_running_loop()
        end_s = loop.time() + (context.time_remaining() or _SYNC_MAX_S)
        row = find_exact_sandbox(await latest_machine(api, context), request.sandbox)
        if not row.spec.history_ms:
            raise _no_history(row.name)
        if is_pending_or_starting(row):
            row = await SandboxWaiter(api).wait_ready(row.id, end_s)
        if (gone := gone_error(row)) is not None:
            raise gone
        flushed = await flush(api, row, end_s - loop.time(), tells_recovery=True)
        if problem := flushed.problem or flushed.gap:
            raise _not_replicated(row, problem[:500])
        last_step = api.machine().catalogue.next_step(row.id) - 1
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(end_s - DEADLINE_MARGIN_S):
                while not _is_replicated(api.machine(), row, last_step):
                    await api.changed.wait_batched()
                return _describe(api.machine(), row.id)
        raise DeadlineError(f"step {last_step} of sandbox {row.name} has no second replica yet")

    async def DeleteHistory(
        self, request: pb.DeleteHistoryRequest, context: Context
    ) -> empty_pb2.Empty:
        """Remove the names of all versions of a history, and of the snapshots of its steps."""
        validation.check_reference(request.sandbox, "sandbox")
        return await self._api.forwarder.call(
            request, context, lambda request, _left_s: self._delete(request, context)
        )

    async def _delete(self, request: pb.DeleteHistoryRequest, context: Context) -> empty_pb2.Empty:
        machine, owner = await self._read(context)
        sandbox_id = _resolve(machine, owner, request.sandbox)
        if (row := machine.sandbox_by_id(sandbox_id)) is not None:
            if machine.sandbox_exists(sandbox_id) and gone_error(row) is None:
                raise WrongStateError(f"sandbox {row.name} still exists: delete it first")
            await SandboxWaiter(self._api).wait_deleted(
                row, asyncio.get_running_loop().time() + time_left_s(context)
            )
        catalogue = self._api.machine().catalogue
        rows = [*catalogue.versions(sandbox_id)]
        if not rows:
            raise _no_history(request.sandbox)
        for each in catalogue.of_owner(owner):
            if each.kind is Kind.STEP and (parse_step_name(each.plain_name) or "")[0] == sandbox_id:
                rows.append(each)
        await records.remove_names(self._api, rows)
        return empty_pb2.Empty()

    async def _find(self, reference: str, context: Context) -> tuple[str, str, str]:
        """Return the sandbox and the owner of a history, and why its last steps may be missing."""
        validation.check_reference(reference, "sandbox")
        machine, owner = await self._read(context)
        sandbox_id = _resolve(machine, owner, reference)
        if (row := machine.sandbox_by_id(sandbox_id)) is not None:
            await SandboxWaiter(self._api).wait_if_starting(row, time_left_s(context))
        warning = await try_flush(self._api, sandbox_id, owner)
        if not self._api.machine().catalogue.versions(sandbox_id):
            raise _no_history(reference, warning)
        return sandbox_id, owner, warning

    async def _read(self, context: Context) -> tuple[Machine, str]:
        machine = await latest_machine(self._api, context)
        check_project(machine, current_project())
        return machine, image_owner(machine)


def _latest_versions(machine: Machine, owner: str) -> Iterator[SavedRow]:
    return (versions[-1] for versions in machine.catalogue.histories(owner))


def _resolve(machine: Machine, owner: str, reference: str) -> str:
    """Resolve an id or a name in the current project to the id of a sandbox."""
    if (row := machine.sandbox(reference, current_project())) is not None:
        return row.id
    if any(each.owner == owner for each in machine.catalogue.versions(reference)):
        return reference
    named = (it for it in _latest_versions(machine, owner) if it.steps.sandbox_name == reference)
    if (latest := max(named, key=_position, default=None)) is None:
        raise _no_history(reference)
    return latest.sandbox_id


def _position(row: SavedRow) -> str:
    return f"{row.steps.create_ms:015} {row.sandbox_id}"


def _parse_number(token: str) -> int:
    if token and not (token.isascii() and token.isdigit() and len(token) < 18):
        raise validation.invalid_page_token(token)
    return int(token or 0)


def _is_on_node(machine: Machine, row: SavedRow) -> bool:
    holders = records.holders(machine, row)
    is_new = row.reference in machine.catalogue.awaited
    return is_new or any(node.state is NodeState.READY for node in holders)


def _describe(machine: Machine, sandbox_id: str) -> pb.History:
    rows: Sequence[SavedRow] = [each[-1] for each in remaining_parts(machine, sandbox_id)]
    last = rows[-1].steps
    with_commands = [row.steps for row in rows if row.steps.commands]
    expire_ms = 0 if machine.sandbox_exists(sandbox_id) else rows[-1].create_ms + last.keep_ms
    return pb.History(
        sandbox_id=sandbox_id,
        sandbox_name=last.sandbox_name,
        labels=dict(last.labels),
        image=without_owner(last.image),
        create_time=timestamp(last.create_ms),
        update_time=timestamp(rows[-1].create_ms),
        expire_time=timestamp(expire_ms),
        last_step=last.last,
        commands=sum(each.commands for each in with_commands),
        failed_commands=sum(each.failed for each in with_commands),
        gaps=last.last + 1 - sum(row.steps.with_files for row in rows),
        last_exit_code=with_commands[-1].last_exit_code if with_commands else None,
        data_bytes=sum(row.size_bytes for row in rows),
        is_replicated=all(machine.replica_count(row) > 1 for row in rows),
    )


def _is_replicated(machine: Machine, sandbox: SandboxRow, step: int) -> bool:
    """Return whether a step of a sandbox has two replicas.

    Raises:
        PrismError: The step will never get two replicas.
    """
    versions = machine.catalogue.versions(sandbox.id)
    with_step = [row for row in versions if row.steps.first <= step <= row.steps.last]
    if any(machine.replica_count(row) > 1 for row in with_step):
        return True
    latest = machine.sandbox_by_id(sandbox.id) or sandbox
    if latest.generation != sandbox.generation and latest.recovery is not None:
        raise recovery_error(latest)
    nodes = [node for node in machine.nodes() if node.state is not NodeState.LOST]
    if not with_step or (latest.state is not sandbox.state and (gone_error(latest) is not None)):
        raise gone_error(latest) or _no_history(sandbox.name)
    if not any(map(object_store_of, nodes)):
        if with_step[-1].copies < 2:
            raise _not_replicated(sandbox, "the cluster keeps one replica: see `prismd --copies`")
        if not any(node.id != sandbox.node_id and not node.cordoned for node in nodes):
            raise _not_replicated(sandbox, "there is no other node, and no object store")
    return False


def _not_replicated(row: SandboxRow, why: str) -> WrongStateError:
    text = f"the last step of sandbox {row.name} would be lost with its node: {why}"
    return WrongStateError(text, reason="NOT_REPLICATED")


def _no_history(reference: str, note: str = "") -> NotFoundError:
    why = note or (
        "check the name with `prismctl history ls`. Only a sandbox that was created with the "
        "option `history` has one, until it expires"
    )
    text = f"there is no history of a sandbox {shorten(reference)}: {why}"
    return NotFoundError(text, field="sandbox", reason="HISTORY_NOT_FOUND")
