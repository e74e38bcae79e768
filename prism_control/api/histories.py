"""HistoryService. The state and the archive have the histories, and nodes read their steps."""

import asyncio
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from google.protobuf import empty_pb2
from msgspec import msgpack
from prism.agent.v1 import steps_pb2
from prism.history.v1 import history_pb2 as pb
from prism.history.v1 import history_pb2_grpc

from prism_contract.errors import (
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    PrismError,
    SandboxGoneError,
    StepPendingError,
    WrongStateError,
)
from prism_contract.names import shorten
from prism_contract.numerals import is_integer, parse_integer
from prism_control.api.access.hidden import HIDDEN, hides_output
from prism_control.archive.parts import Episode, Facts, decode_episode, facts_of
from prism_control.calls import validation
from prism_control.calls.agent_calls import call_agent, call_options
from prism_control.calls.context import (
    ApiContext,
    commit,
    current_project,
    latest_machine,
    read_project,
)
from prism_control.calls.forward import Context, time_left_s
from prism_control.calls.once import once, serve_once
from prism_control.calls.retried_removals import newer_than_call
from prism_control.calls.waiter import SandboxWaiter
from prism_control.data.histories import protection, readers
from prism_control.data.histories.episodes import Found, Searcher, encoded, episode_of, find_history
from prism_control.encoding.logs import log_proto, range_proto
from prism_control.encoding.rows import timestamp
from prism_control.state.archive_commands import AnnotateHistory, RemoveHistories
from prism_control.state.archive_handlers import ANNOTATIONS_MAX
from prism_control.state.commands import Command
from prism_control.state.histories import HistoryRow, Stream
from prism_control.state.logs import LogRow
from prism_control.state.machine import Machine
from prism_control.state.model import SandboxState
from prism_control.state.nodes import NodeRow
from prism_control.state.specs import pairs
from prism_daemon_base import caller

#: Characters of the text to search for in steps. A longer one is refused.
_SEARCH_LENGTH_MAX: Final = 1000
_KEY: Final = re.compile(r"[-\w./@]{1,63}")
#: Larger scores could overflow in sums.
_SCORE_MAX: Final = 1e100
#: A larger request is refused before it is proposed. The state checks the exact size.
_ANNOTATE_BYTES_MAX: Final = 32_768
#: Histories that are described between two turns of the event loop.
_SLICE: Final = 100
_SAME_FIELDS: Final = {*pb.History.DESCRIPTOR.fields_by_name} & {*Facts.__struct_fields__}


class HistoryServicer(history_pb2_grpc.HistoryServiceServicer):
    """Implements HistoryService on a control node."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        self._searcher = Searcher(api)

    async def ListHistories(
        self, request: pb.ListHistoriesRequest, context: Context
    ) -> pb.ListHistoriesResponse:
        """Return a page of the histories that match."""
        request.page_size = validation.parse_page_size(request.page_size)
        reply, missing = await self._searcher.search("page", await self._owner(context), request)
        response = pb.ListHistoriesResponse(
            next_page_token=reply.next_page_token,
            total_size=reply.total,
            warning=missing.warning,
            is_limited=missing.is_limited,
        )
        for number, (_, _, data) in enumerate(reply.found, 1):
            response.histories.append(_describe(self._api.machine(), decode_episode(data)))
            if not number % _SLICE:
                await asyncio.sleep(0)
        return response

    async def CountHistories(
        self, request: pb.CountHistoriesRequest, context: Context
    ) -> pb.CountHistoriesResponse:
        """Count the histories with each label."""
        reply, missing = await self._searcher.search("count", await self._owner(context), request)
        response = pb.CountHistoriesResponse.FromString(reply.response)
        response.warning = missing.warning
        return response

    async def SummarizeHistories(
        self, request: pb.SummarizeHistoriesRequest, context: Context
    ) -> pb.SummarizeHistoriesResponse:
        """Return statistics of the histories that match."""
        owner = await self._owner(context)
        reply, missing = await self._searcher.search("summarize", owner, request)
        response = pb.SummarizeHistoriesResponse.FromString(reply.response)
        response.warning = missing.warning
        response.is_limited = missing.is_limited
        return response

    async def GetHistory(self, request: pb.GetHistoryRequest, context: Context) -> pb.History:
        """Return one history."""
        return await self._read(await self._find(request.sandbox, context), waits=True)

    async def _read(self, row: HistoryRow, *, waits: bool) -> pb.History:
        summaries = encoded(await readers.summarize(self._api, row.streams, waits=waits))
        return _describe(self._api.machine(), episode_of(self._api.machine(), row, summaries))

    async def ListSteps(
        self, request: pb.ListStepsRequest, context: Context
    ) -> pb.ListStepsResponse:
        """Return a page of steps. A page never spans two streams."""
        if len(request.search) > _SEARCH_LENGTH_MAX:
            text = f"search: use at most {_SEARCH_LENGTH_MAX} characters"
            raise InvalidArgumentError(text, field="search")
        page = pb.ListStepsRequest(
            page_size=validation.parse_page_size(request.page_size),
            first_step=max(request.first_step, _parse_number(request.page_token)),
            search=request.search,
            brief=request.brief,
            all_paths=request.all_paths,
        )
        row = await self._find(request.sandbox, context)
        is_hidden = hides_output(row.spec)
        if is_hidden and request.search:
            text = f"the output of sandbox {row.name} can contain its secrets, so a search needs"
            raise PermissionDeniedError(f"{text} the role user", metadata={"role": "user"})
        machine = self._api.machine()
        response = pb.ListStepsResponse()
        failure: PrismError | None = None
        for stream in (it for it in row.streams if it.may_have(page.first_step)):
            log = readers.log_of(machine, stream)
            try:
                answer = await self._read_page(log, stream, page, context)
            except PrismError as error:
                answer = pb.ListStepsResponse(warning=error.message)
                error.message = f"the history of sandbox {row.name}: {error.message}"
                if len(row.streams) == 1 or error.reason == StepPendingError.reason:
                    raise
                failure = failure or error
            # An outage matters more than a limit, because a repeat can find more.
            if answer.warning and (response.is_limited or not response.warning):
                response.warning = answer.warning
                response.is_limited = answer.is_limited
            if answer.steps:
                response.steps.extend(answer.steps)
                if answer.next_page_token or stream is not row.streams[-1]:
                    response.next_page_token = str(
                        max(page.first_step, answer.steps[-1].number) + 1
                    )
                break
        if failure is not None and not (response.steps or request.page_token):
            raise failure
        for step in response.steps:
            if is_hidden and step.output:
                step.output = HIDDEN.encode()
        return response

    async def _read_page(
        self, log: LogRow, stream: Stream, page: pb.ListStepsRequest, context: Context
    ) -> pb.ListStepsResponse:
        """Ask the readers of a log, and its new readers if it moves meanwhile."""
        while True:
            try:
                read = partial(self._read_steps, log, stream, page)
                return await readers.ask_readers(self._api.machine(), log, read)
            except PrismError as error:
                if error.reason == StepPendingError.reason:
                    raise
                machine = await latest_machine(self._api, context)
                if not readers.has_moved(machine, log, stream):
                    raise
            log = readers.log_of(machine, stream)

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
        answer.warning = answer.warning[:500]
        if outdated and stream.last_step is None and (answer.is_limited or not answer.warning):
            answer.warning = outdated
            answer.is_limited = False
        return answer

    async def AnnotateHistory(
        self, request: pb.AnnotateHistoryRequest, context: Context
    ) -> empty_pb2.Empty:
        """Set scores and metadata. They are committed when the call returns."""
        _check_annotations(request)
        changes = (*request.scores.items(),), pairs(dict(request.metadata)), (*request.remove,)

        async def annotate(request: pb.AnnotateHistoryRequest, _left_s: float) -> empty_pb2.Empty:
            found = await self._resolve(await self._owner(context), request.sandbox)
            return await self._change(
                request, found, lambda it: AnnotateHistory(it.row.id, *changes, it.archived)
            )

        return await serve_once(self._api, request, context, annotate, empty_pb2.Empty)

    async def DeleteHistory(
        self, request: pb.DeleteHistoryRequest, context: Context
    ) -> empty_pb2.Empty:
        """Remove a history, and the names of the snapshots of its steps."""
        validation.check_reference(request.sandbox, "sandbox")
        # All attempts use the id: after the removal, the name can mean an older history.
        # For a client's retry that is too late, and the leader decides.
        if caller.retry_age_ms() is None:
            found = await self._resolve(await self._owner(context), request.sandbox)
            request = pb.DeleteHistoryRequest(sandbox=found.row.id, request_id=request.request_id)
        return await serve_once(
            self._api,
            request,
            context,
            lambda request, _left_s: self._delete(request, context),
            empty_pb2.Empty,
        )

    async def _delete(self, request: pb.DeleteHistoryRequest, context: Context) -> empty_pb2.Empty:
        found = await self._resolve(await self._owner(context), request.sandbox)
        if found.row.id != request.sandbox and caller.retry_age_ms() is not None:
            raise newer_than_call(f"the history of {found.row.name}")
        if (row := self._api.machine().sandbox_by_id(found.row.id)) is not None:
            if row.state not in (SandboxState.DELETING, SandboxState.DELETED):
                raise WrongStateError(f"sandbox {row.name} still exists: delete it first")
            await SandboxWaiter(self._api).wait_deleted(
                row, asyncio.get_running_loop().time() + time_left_s(context)
            )
        await self._change(
            request,
            found,
            lambda it: RemoveHistories((it.row.id,), (it.archived,) if it.archived else ()),
        )
        self._api.memory.has_garbage.set()
        return empty_pb2.Empty()

    async def _change(
        self,
        request: pb.AnnotateHistoryRequest | pb.DeleteHistoryRequest,
        found: Found,
        make: Callable[[Found], Command],
    ) -> empty_pb2.Empty:
        """Commit a command for a history, and again if the history has moved to another part."""
        while True:
            command = once(self._api, request, make(found))
            try:
                await commit(self._api, command, len(msgpack.encode(command)))
            except NotFoundError:
                earlier = found
                found = await self._resolve(found.row.owner, found.row.id)
                if found == earlier:  # it has expired
                    raise _no_history(found.row.id) from None
            else:
                return empty_pb2.Empty()

    async def _find(self, reference: str, context: Context) -> HistoryRow:
        """Return a history. If its sandbox is starting, wait for its first step."""
        validation.check_reference(reference, "sandbox")
        history = (await self._resolve(await self._owner(context), reference)).row
        if history.expire_ms:
            return history
        if (row := self._api.machine().sandbox_by_id(history.id)) and not row.awaits_history:
            with suppress(SandboxGoneError, WrongStateError):  # the history outlives a failed start
                await SandboxWaiter(self._api).wait_if_starting(row, time_left_s(context))
        await SandboxWaiter(self._api).wait_if_deleting(history.id)
        return (await self._resolve(history.owner, history.id)).row

    async def _owner(self, context: Context) -> str:
        """Return the owner of the caller's histories, once the state is up to date."""
        _, owner = await read_project(self._api, context)
        return owner

    async def _resolve(self, owner: str, reference: str) -> Found:
        """Return the history with an id, or the latest one with a name."""
        sandbox = self._api.machine().sandbox(reference, current_project())
        found = None
        if sandbox is None or sandbox.spec.history_ms:
            found = await find_history(self._api, owner, sandbox.id if sandbox else reference)
        if found is None:
            raise _no_history(reference)
        return found


def _check_annotations(request: pb.AnnotateHistoryRequest) -> None:
    validation.check_reference(request.sandbox, "sandbox")
    validation.check_count(len(request.remove), 2 * ANNOTATIONS_MAX, "remove")
    if request.ByteSize() > _ANNOTATE_BYTES_MAX:
        raise InvalidArgumentError("metadata: use at most 16 KiB in all", field="metadata")
    for field in ("scores", "metadata"):
        for key in getattr(request, field):
            if not _KEY.fullmatch(key):
                text = f"{field}: the key {shorten(key)} must have 1 to 63 letters, digits or _./@-"
                raise InvalidArgumentError(text, field=field)
    for key, score in request.scores.items():
        if not abs(score) <= _SCORE_MAX:
            text = f"scores[{key}]: use a number between -1e100 and 1e100, not {score}"
            raise InvalidArgumentError(text, field="scores")
    for name in request.remove:
        if not name.startswith(("scores.", "metadata.")):
            text = f"remove: use scores.KEY or metadata.KEY, not {shorten(name)}"
            raise InvalidArgumentError(text, field="remove")


def _parse_number(token: str) -> int:
    if token and not (is_integer(token) and len(token) < 18):
        raise validation.invalid_page_token(token)
    return parse_integer(token or "0")


def _describe(machine: Machine, episode: Episode) -> pb.History:
    row = episode.row
    facts = facts_of(episode)
    summaries = map(steps_pb2.StreamSummary.FromString, episode.summaries)
    try:
        lag = protection.lag_of_history(
            machine, row, dict(zip(row.streams, summaries, strict=True))
        )
    except NotFoundError:  # it was removed while the nodes were asked
        lag = None
    history = pb.History(
        **{name: getattr(facts, name) for name in _SAME_FIELDS},
        create_time=timestamp(row.create_ms),
        update_time=timestamp(facts.update_ms),
        expire_time=timestamp(row.expire_ms),
        cpu_s=facts.cpu_us / 1e6,
        duration_s=(facts.update_ms - row.create_ms) / 1e3,
        is_replicated=lag is None,
        protection_lag=lag,
    )
    if facts.parent_id:
        history.parent.sandbox_id = facts.parent_id
        history.parent.step = facts.parent_step or 0
    return history


def _no_history(reference: str) -> NotFoundError:
    text = (
        f"there is no history of a sandbox {shorten(reference)}: check the name with `prismctl "
        "history ls`. Only a sandbox that was created with the option `history` has one, until it "
        "expires"
    )
    return NotFoundError(text, field="sandbox", reason="HISTORY_NOT_FOUND")
