"""HistoryService. The replicated state knows the histories, and nodes read their steps."""

import asyncio
import heapq
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from google.protobuf import empty_pb2
from prism.agent.v1 import steps_pb2
from prism.history.v1 import history_pb2 as pb
from prism.history.v1 import history_pb2_grpc

from prism_contract.errors import NotFoundError, PrismError, WrongStateError
from prism_contract.image_names import without_owner
from prism_contract.names import shorten, validate_labels
from prism_control.api import validation
from prism_control.api.agent_calls import call_agent, call_options
from prism_control.api.context import (
    ApiContext,
    check_project,
    commit,
    current_project,
    find_exact_sandbox,
    image_owner,
    latest_machine,
)
from prism_control.api.forward import Context, time_left_s
from prism_control.api.histories import protection, readers
from prism_control.api.histories.steps import image_name
from prism_control.api.waiter import SandboxWaiter
from prism_control.encoding.logs import log_proto, range_proto
from prism_control.encoding.rows import timestamp
from prism_control.state.histories import HistoryRow, RemoveHistories, Stream
from prism_control.state.logs import LogRow
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxState
from prism_control.state.nodes import NodeRow

#: Maximum values of one key, and maximum labels, that CountHistories returns.
_VALUES_MAX, _LABELS_MAX = 100, 1000
_SEARCH_LENGTH_MAX: Final = 1000
#: How long SyncHistory waits without a deadline. The first replica needs the whole image.
_SYNC_MAX_S: Final = 3600.0
#: Maximum number of cached summaries. Each takes about 150 bytes.
_SUMMARIES_MAX: Final = 200_000
_Summaries = Mapping[Stream, steps_pb2.StreamSummary]


class HistoryServicer(history_pb2_grpc.HistoryServiceServicer):
    """Implements HistoryService on a control node."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        #: The encoded summaries of streams that cannot change any more.
        self._finished: dict[Stream, bytes] = {}

    async def ListHistories(
        self, request: pb.ListHistoriesRequest, context: Context
    ) -> pb.ListHistoriesResponse:
        """List histories, the latest first."""
        size = validation.parse_page_size(request.page_size)
        before = validation.parse_page_token(request.page_token)
        found = await self._find_matching(request, context)
        remaining = (row for row in found if not before or _position(row) < before)
        latest = heapq.nlargest(size + 1, remaining, key=lambda it: (it.create_ms, it.id))
        summaries, positions = (
            await self._summarize(latest),
            {it.id: _position(it) for it in latest},
        )
        described = (_describe(self._api.machine(), row, summaries) for row in latest)
        histories, token = validation.cut_page(described, size, lambda it: positions[it.sandbox_id])
        return pb.ListHistoriesResponse(
            histories=histories, next_page_token=token, total_size=len(found)
        )

    async def CountHistories(
        self, request: pb.CountHistoriesRequest, context: Context
    ) -> pb.CountHistoriesResponse:
        """Count the histories with each label."""
        found = await self._find_matching(request, context)
        labelled = [row for row in found if row.spec.labels]
        summaries, updated = await self._summarize(labelled), dict[tuple[str, str], int]()
        counts, failed = Counter[tuple[str, str]](), Counter[tuple[str, str]]()
        for row in labelled:
            parts = [summaries[it] for it in row.streams]
            has_failed = any(it.commands for it in parts) and _last_exit_code(parts) != 0
            for label in row.spec.labels:
                counts[label] += 1
                failed[label] += has_failed
                updated[label] = max(updated.get(label, 0), _update_ms(row, parts))
        response, values = pb.CountHistoriesResponse(total_size=len(found)), Counter[str]()
        for label in sorted(updated, key=updated.__getitem__, reverse=True):
            values[label[0]] += 1
            if values[label[0]] <= _VALUES_MAX and len(response.labels) < _LABELS_MAX:
                response.labels.add(
                    key=label[0], value=label[1], histories=counts[label],
                    update_time=timestamp(updated[label]),
                )  # fmt: skip
        return response

    async def _find_matching(
        self, request: pb.ListHistoriesRequest | pb.CountHistoriesRequest, context: Context
    ) -> list[HistoryRow]:
        """Return the histories with some labels whose sandboxes have been on a node."""
        labels = set(validate_labels(dict(request.label_selector), "label_selector").items())
        rows = (await self._read(context)).values()
        return [it for it in rows if it.streams and (not labels or labels.issubset(it.spec.labels))]

    async def _summarize(self, rows: Sequence[HistoryRow], *, waits: bool = False) -> _Summaries:
        streams = {stream: row for row in rows for stream in row.streams}
        cached = ((it, self._finished.get(it)) for it in streams)
        known = {it: steps_pb2.StreamSummary.FromString(data) for it, data in cached if data}
        missing = [it for it in streams if it not in known]
        found = await readers.summarize(self._api, missing, waits=waits)
        if len(self._finished) > _SUMMARIES_MAX:
            self._finished.clear()
        for stream, summary in found.items():
            if streams[stream].expire_ms and not (summary.problem or summary.unsent_steps):
                self._finished[stream] = summary.SerializeToString()
        return known | found

    async def GetHistory(self, request: pb.GetHistoryRequest, context: Context) -> pb.History:
        """Return one history."""
        row = await self._find(request.sandbox, context)
        return _describe(self._api.machine(), row, await self._summarize([row], waits=True))

    async def ListSteps(
        self, request: pb.ListStepsRequest, context: Context
    ) -> pb.ListStepsResponse:
        """Return a page of steps. A page never spans two streams."""
        page = pb.ListStepsRequest(
            page_size=validation.parse_page_size(request.page_size),
            first_step=max(request.first_step, _parse_number(request.page_token)),
            search=request.search[:_SEARCH_LENGTH_MAX], brief=request.brief,
        )  # fmt: skip
        row, machine = await self._find(request.sandbox, context), self._api.machine()
        response = pb.ListStepsResponse()
        for stream in (it for it in row.streams if it.may_have(page.first_step)):
            log = readers.log_of(machine, stream)
            try:
                read = partial(self._read_steps, log, stream, page)
                answer = await readers.ask_readers(machine, log, read)
            except PrismError as error:
                if len(row.streams) == 1:
                    error.message = f"the history of sandbox {row.name}: {error.message}"
                    raise
                answer = pb.ListStepsResponse(warning=error.message)
            response.warning = response.warning or answer.warning
            if answer.steps:
                response.steps.extend(answer.steps)
                if answer.next_page_token or stream is not row.streams[-1]:
                    response.next_page_token = str(
                        max(page.first_step, answer.steps[-1].number) + 1
                    )
                break
        return response

    async def _read_steps(
        self, log: LogRow, stream: Stream, page: pb.ListStepsRequest, node: NodeRow
    ) -> pb.ListStepsResponse:
        request = steps_pb2.ReadStepsRequest(
            log=log_proto(log, node.id), stream=range_proto(stream), page=page
        )
        options = call_options(2 * readers.READ_TIMEOUT_S)
        call = readers.steps_of(self._api, node).ReadSteps(request, **options)
        answer = await call_agent(call, node.name)
        outdated = readers.why_outdated(self._api.machine(), log, node)
        answer.warning = answer.warning[:500] or outdated * (stream.last_step is None)
        return answer

    async def SyncHistory(self, request: pb.SyncHistoryRequest, context: Context) -> pb.History:
        """Wait until the latest steps have a second replica."""
        validation.check_reference(request.sandbox, "sandbox")
        end_s = asyncio.get_running_loop().time() + (context.time_remaining() or _SYNC_MAX_S)
        sandbox = find_exact_sandbox(await latest_machine(self._api, context), request.sandbox)
        if not sandbox.spec.history_ms:
            raise _no_history(sandbox.name)
        last_step = await protection.sync(self._api, sandbox, end_s)
        row = _resolve(self._api.machine(), sandbox.id)
        history = _describe(self._api.machine(), row, await self._summarize([row]))
        # Later steps are not safe yet.
        history.last_step = last_step
        return history

    async def DeleteHistory(
        self, request: pb.DeleteHistoryRequest, context: Context
    ) -> empty_pb2.Empty:
        """Remove a history, and the names of the snapshots of its steps."""
        validation.check_reference(request.sandbox, "sandbox")
        return await self._api.forwarder.call(
            request, context, lambda request, _left_s: self._delete(request, context)
        )

    async def _delete(self, request: pb.DeleteHistoryRequest, context: Context) -> empty_pb2.Empty:
        await self._read(context)
        history = _resolve(self._api.machine(), request.sandbox)
        if (row := self._api.machine().sandbox_by_id(history.id)) is not None:
            if row.state not in (SandboxState.DELETING, SandboxState.DELETED):
                raise WrongStateError(f"sandbox {row.name} still exists: delete it first")
            await SandboxWaiter(self._api).wait_deleted(
                row, asyncio.get_running_loop().time() + time_left_s(context)
            )
        await commit(self._api, RemoveHistories((history.id,)), 128)
        self._api.memory.has_garbage.set()
        return empty_pb2.Empty()

    async def _find(self, reference: str, context: Context) -> HistoryRow:
        """Return a history. If its sandbox is starting, wait for its first step."""
        validation.check_reference(reference, "sandbox")
        await self._read(context)
        history = _resolve(self._api.machine(), reference)
        if (row := self._api.machine().sandbox_by_id(history.id)) and not row.awaits_history:
            await SandboxWaiter(self._api).wait_if_starting(row, time_left_s(context))
        return _resolve(self._api.machine(), history.id)

    async def _read(self, context: Context) -> Mapping[str, HistoryRow]:
        machine = await latest_machine(self._api, context)
        check_project(machine, current_project())
        return machine.histories.of_owner(image_owner(machine))


def _resolve(machine: Machine, reference: str) -> HistoryRow:
    """Return the history of the current project with an id, or the latest one with a name."""
    rows = machine.histories.of_owner(image_owner(machine))
    sandbox = machine.sandbox(reference, current_project())
    row = rows.get(reference if sandbox is None else sandbox.id)
    if row is None and sandbox is None:
        row = next((it for it in reversed([*rows.values()]) if it.name == reference), None)
    if row is None:
        raise _no_history(reference)
    return row


def _position(row: HistoryRow) -> str:
    return f"{row.create_ms:015} {row.id}"


def _parse_number(token: str) -> int:
    if token and not (token.isascii() and token.isdigit() and len(token) < 18):
        raise validation.invalid_page_token(token)
    return int(token or 0)


def _last_exit_code(parts: Sequence[steps_pb2.StreamSummary]) -> int | None:
    last = next((it for it in reversed(parts) if it.commands), None)
    return last.last_exit_code if last is not None and last.HasField("last_exit_code") else None


def _update_ms(row: HistoryRow, parts: Sequence[steps_pb2.StreamSummary]) -> int:
    return max((row.create_ms, *(it.update_ms for it in parts)))


def _describe(machine: Machine, row: HistoryRow, summaries: _Summaries) -> pb.History:
    parts = [summaries[it] for it in row.streams if summaries[it].steps]
    try:
        lag = protection.lag_of_history(machine, row, summaries)
    except NotFoundError:  # it was removed while the nodes were asked
        lag = None
    return pb.History(
        sandbox_id=row.id,
        sandbox_name=row.name,
        labels=dict(row.spec.labels),
        image=without_owner(image_name(machine, row)),
        create_time=timestamp(row.create_ms),
        update_time=timestamp(_update_ms(row, parts)),
        expire_time=timestamp(row.expire_ms),
        last_step=max((it.last_step for it in parts), default=0),
        commands=sum(it.commands for it in parts),
        failed_commands=sum(it.failed_commands for it in parts),
        gaps=sum(it.last_step + 1 - it.first_step - it.steps_with_files for it in parts),
        last_exit_code=_last_exit_code(parts),
        data_bytes=sum(it.size_bytes for it in parts),
        is_replicated=lag is None,
        protection_lag=lag,
        warning=next(filter(None, (summaries[it].problem for it in row.streams)), ""),
    )


def _no_history(reference: str) -> NotFoundError:
    text = (
        f"there is no history of a sandbox {shorten(reference)}: check the name with `prismctl "
        "history ls`. Only a sandbox that was created with the option `history` has one, until it "
        "expires"
    )
    return NotFoundError(text, field="sandbox", reason="HISTORY_NOT_FOUND")
