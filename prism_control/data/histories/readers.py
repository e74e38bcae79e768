"""Finds the nodes that can read a log, and asks them what its streams contain."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Final

from prism.agent.v1 import steps_pb2, steps_pb2_grpc
from prism.agent.v1.steps_pb2 import StreamSummary

from prism_contract.errors import NotFoundError, PrismError, StepPendingError
from prism_contract.image_names import without_owner
from prism_control.archive.parts import digest_of
from prism_control.calls.agent_answers import WrongAnswerError
from prism_control.calls.agent_calls import Answer, call_agent, call_options, ready_nodes
from prism_control.calls.context import ApiContext
from prism_control.encoding.logs import log_proto, range_proto
from prism_control.state.histories import Stream
from prism_control.state.history_handlers import HISTORY_UNREACHABLE
from prism_control.state.logs import LogRow, rank_for
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow, NodeState, object_store_of

#: Timeout for a read. A node waits up to 10 s for steps that it is still storing.
READ_TIMEOUT_S: Final = 15.0
#: Number of nodes that are asked to read the object store, one after the other.
_STORE_READERS_MAX: Final = 2
#: Number of logs that one call reads at the same time.
_LOGS_MAX: Final = 16
#: Streams in one call, so that their summaries fit into one message.
_STREAMS_MAX: Final = 256
#: A larger summary from an agent is refused. Requested calls come on top of this size.
_SUMMARY_BYTES_MAX: Final = 14_000
#: The calls of a recovery go into the replicated state. A thousand calls fit into this size.
_CALLS_BYTES_MAX: Final = 32_000
#: Maximum changed paths in a summary.
_PATHS_MAX: Final = 128
#: The names of the integer fields of a summary.
_NUMBERS: Final = [it.name for it in StreamSummary.DESCRIPTOR.fields if it.type == it.TYPE_INT64]
#: Larger values in these fields fit neither into a timestamp, nor into sums.
_NUMBER_MAX: Final = 2**47
_numbers_of: Final = attrgetter(*_NUMBERS)


def steps_of(api: ApiContext, node: NodeRow) -> "steps_pb2_grpc.StepServiceAsyncStub":
    """Return the service for the logs of one node."""
    return steps_pb2_grpc.StepServiceStub(api.channel_to(node))


def log_of(machine: Machine, stream: Stream) -> LogRow:
    """Return the log of a stream. Raises a NotFoundError if it was removed meanwhile."""
    log = machine.histories.logs.find(stream.log_id)
    if log is None:
        raise NotFoundError("the history was removed meanwhile", reason="HISTORY_NOT_FOUND")
    return log


def has_moved(machine: Machine, before: LogRow, stream: Stream) -> bool:
    """Return whether a replica of a stream was given up since `before` was its log."""
    log = machine.histories.logs.find(stream.log_id)
    return log is None or log.id != before.id or not set(before.holders) <= set(log.holders)


def can_read(node: NodeRow, log: LogRow) -> bool:
    """Return whether a node can read one of a log's holders."""
    return node.id in log.holders or (bool(log.store) and object_store_of(node) == log.store)


def readers_of(machine: Machine, log: LogRow) -> list[NodeRow]:
    """Return READY nodes that can read a log. Its writer, which has the latest steps, is first."""
    holders = filter(None, map(machine.node, log.holders))
    nodes = [it for it in holders if it.state is NodeState.READY]
    nodes.sort(key=lambda it: (it.id != log.writer, it.id in log.behind))
    if log.store:
        others = [it for it in ready_nodes(machine) if it.id not in log.holders]
        others = [it for it in others if can_read(it, log)]
        nodes += sorted(others, key=lambda it: rank_for(log.id, it))[:_STORE_READERS_MAX]
    return nodes


def unreachable(machine: Machine, log: LogRow) -> NotFoundError:
    """Return the error for a log without a reader. It is temporary if a replica can return."""
    nodes = filter(None, map(machine.node, log.holders))
    places = [f"on node {it.name}, which is {it.state.name}" for it in nodes]
    if log.store:
        places.append("in an object store that no node can read")
    where = ", and ".join(places) or "only on nodes that were removed"
    retry_after_s = 1.0 if places else None
    return NotFoundError(
        f"its steps are {where}", reason=HISTORY_UNREACHABLE, retry_after_s=retry_after_s
    )


async def ask_readers(
    machine: Machine,
    log: LogRow,
    ask: Callable[[NodeRow], Awaitable[Answer]],
    nodes: Sequence[NodeRow] | None = None,
) -> Answer:
    """Return the first answer of `nodes` (default: `readers_of`), or raise the first error."""
    failure = None
    for node in readers_of(machine, log) if nodes is None else nodes:
        try:
            return await ask(node)
        except PrismError as error:
            if error.reason == StepPendingError.reason:
                raise  # the other replicas would answer without these steps
            failure = failure or error
    raise failure or unreachable(machine, log)


def why_outdated(machine: Machine, log: LogRow, reader: NodeRow) -> str | None:
    """Return why a reader may lack the latest steps of a log; None if it has all."""
    if log.is_complete or reader.id == log.writer or (writer := machine.node(log.writer)) is None:
        return None
    state = "does not answer" if writer.state is NodeState.READY else f"is {writer.state.name}"
    return f"node {writer.name} {state}"


def is_writer_away(machine: Machine, log: LogRow) -> bool:
    """Return whether a log may have steps that only its writer has, which is not READY."""
    writer = machine.node(log.writer)
    return not log.is_complete and writer is not None and writer.state is not NodeState.READY


def step_out_of_reach(name: str, why: str) -> NotFoundError:
    """Return the temporary error for a step that no reader has, but that may exist.

    A node answers a step without changes before the step has a second copy (docs/adr/0200).
    """
    text = f"{without_owner(name)} cannot be read now: {why}"
    return NotFoundError(text, reason=HISTORY_UNREACHABLE, retry_after_s=1.0)


async def summarize_on(
    api: ApiContext,
    node: NodeRow,
    log: LogRow,
    streams: Sequence[Stream],
    **options: Any,
) -> steps_pb2.SummarizeLogResponse:
    """Call SummarizeLog on one node, with further fields of its request. Raises a PrismError."""
    request = steps_pb2.SummarizeLogRequest(
        log=log_proto(log, node.id), streams=map(range_proto, streams), **options
    )
    call = steps_of(api, node).SummarizeLog(request, **call_options(READ_TIMEOUT_S))
    answer = await call_agent(call, node.name)
    if len(answer.streams) != len(streams):
        raise WrongAnswerError(f"node {node.name} has summarized other streams")
    outdated = why_outdated(api.machine(), log, node)
    calls_bytes_max = _CALLS_BYTES_MAX if request.HasField("earlier_calls") else 0
    for stream, summary in zip(streams, answer.streams, strict=True):
        summary.problem = summary.problem[:500]
        summary.gap = summary.gap[:500]
        if outdated and stream.last_step is None and not summary.problem:
            summary.problem = outdated
        # Each command counts the CPU time of its whole sandbox, so a true sum can be this large.
        summary.cpu_us = min(summary.cpu_us, _NUMBER_MAX)
        numbers = _numbers_of(summary)
        if (
            min(numbers) < 0
            or max(numbers) > _NUMBER_MAX
            or summary.ByteSize() > _SUMMARY_BYTES_MAX + calls_bytes_max
            or len(summary.changed_paths) > _PATHS_MAX
        ):
            raise WrongAnswerError(f"node {node.name} has sent an invalid summary")
    return answer


async def summarize(
    api: ApiContext, streams: Iterable[Stream], timeout_s: float | None = None, **options: Any
) -> dict[Stream, StreamSummary]:
    """Return the summaries of streams. That of an unreachable stream has only a `problem`."""
    summaries = dict.fromkeys(streams, StreamSummary(problem="its node has not answered in time"))
    by_log: dict[str, list[Stream]] = {}
    for stream in summaries:
        by_log.setdefault(stream.log_id, []).append(stream)

    async def read(wanted: list[Stream]) -> None:
        try:
            while batch := wanted[:_STREAMS_MAX]:
                log = log_of(api.machine(), batch[0])
                ask = partial(summarize_on, api, log=log, streams=batch, **options)
                answer = await ask_readers(api.machine(), log, ask)
                summaries.update(zip(batch, answer.streams, strict=True))
                del wanted[:_STREAMS_MAX]
        except PrismError as error:
            counted = dict.fromkeys(wanted, StreamSummary())
            if error.reason == StepPendingError.reason and options.get("waits"):
                counted = await summarize(api, wanted, **{**options, "waits": False})
            for summary in counted.values():
                summary.problem = error.message[:500]
            summaries.update(counted)

    async def read_all() -> None:
        while by_log:
            await read(by_log.popitem()[1])

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s), asyncio.TaskGroup() as group:
            for _ in range(min(len(by_log), _LOGS_MAX)):
                group.create_task(read_all())
    return summaries


async def summarize_stored(api: ApiContext, stream: Stream) -> StreamSummary:
    """Return a summary with the steps that have ended. Unlike `summarize`, raise a PrismError."""
    return (await summarize_latest(api, stream))[0]


async def summarize_latest(api: ApiContext, stream: Stream) -> tuple[StreamSummary, str | None]:
    """Like `summarize_stored`. Also return why the reader may lack the stream's latest steps."""
    log = log_of(api.machine(), stream)

    async def ask(node: NodeRow) -> tuple[StreamSummary, str | None]:
        (summary,) = (await summarize_on(api, node, log, [stream], waits=True)).streams
        has_end = summary.has_ended or stream.last_step is not None
        return summary, None if has_end else why_outdated(api.machine(), log, node)

    return await ask_readers(api.machine(), log, ask)


async def summarize_copied(
    api: ApiContext, log: LogRow, stream: Stream, **options: Any
) -> StreamSummary:
    """Like `summarize_stored`, but raise a StepPendingError while the writer still sends steps."""
    epoch = 0 if log.is_complete else log.epoch
    ask = partial(
        summarize_on, api, log=log, streams=[stream], waits=True, copies_epoch=epoch, **options
    )
    return (await ask_readers(api.machine(), log, ask)).streams[0]


async def read_part(
    api: ApiContext, log_id: str, digest: bytes, nodes: Sequence[NodeRow] | None = None
) -> bytes:
    """Return a part of the archive; see `ask_readers`. Raises a PrismError."""
    if (log := api.machine().histories.logs.rows.get(log_id)) is None:
        raise NotFoundError("a part of the archive was removed meanwhile")

    async def ask(node: NodeRow) -> bytes:
        request = steps_pb2.ReadPartRequest(log=log_proto(log, node.id))
        call = steps_of(api, node).ReadPart(request, **call_options(READ_TIMEOUT_S))
        if digest_of(data := (await call_agent(call, node.name)).part) != digest:
            raise WrongAnswerError(f"node {node.name} has changed a part of the archive")
        return data

    return await ask_readers(api.machine(), log, ask, nodes)
