"""Summarizes the streams of a log. Functions block, and raise like `LogReader`."""

import itertools
from collections.abc import Iterable, Sequence
from typing import Final

from prism.agent.v1 import steps_pb2

from prism_agent.data.logs import paths, segment
from prism_agent.data.logs.calls import find_calls
from prism_agent.data.logs.log import LogReader
from prism_agent.data.logs.segment import Entry
from prism_agent.data.logs.steps import StepRecord, parse_step, read_records
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.data.workers.jobs import job
from prism_contract.limits import AMOUNT_MAX, MIB

#: The covers of one response share this size, so that it fits into a gRPC message.
_COVERS_BYTES_MAX: Final = 3 * MIB
#: How many steps with changes are read for one stream. Further changes count as unknown.
_STEPS_MAX: Final = 20_000
#: The total size of the lists of paths that are joined for one stream.
_LISTS_BYTES_MAX: Final = 4 * paths.LIST_BYTES_MAX


def entries_in(log: LogReader, stream: steps_pb2.StreamRange) -> list[Entry]:
    """Return the steps of a stream up to its `last_step`. Later ones are not in the history."""
    last_step = stream.last_step if stream.HasField("last_step") else AMOUNT_MAX
    return [it for it in log.entries(stream.id) if it.number <= last_step]


@job()
def summarize(
    log: LogReader,
    request: steps_pb2.SummarizeLogRequest,
    first_unsent: dict[str, int] | None = None,
) -> steps_pb2.SummarizeLogResponse:
    """Return the summaries. Only the fields about paths need more than the log's index.

    Args:
        log: A log whose index is up to date.
        request: Names the streams and the fields.
        first_unsent: On the writer of an open log, by stream: the first step that a replica lacks.
    """
    response = steps_pb2.SummarizeLogResponse(size_bytes=log.size_bytes)
    changing = []
    for stream in request.streams:
        entries = entries_in(log, stream)
        summary = _count(entries, _unfit_for_recovery(log, stream.id, entries))
        first = (first_unsent or {}).get(stream.id)
        unsent = [it for it in entries if first is not None and it.number >= first]
        if unsent:
            summary.unsent_steps = len(unsent)
            summary.unsent_ms = unsent[0].time_ms
        if request.with_paths or request.changed:
            own = [it for it in entries if it.flags & segment.HAS_PATHS]
            summary.has_unknown_changes = has_unknown_changes(entries) or len(own) > _STEPS_MAX
            changing.append(own[:_STEPS_MAX])
        if request.HasField("earlier_calls"):
            files_step = summary.files_step if summary.HasField("files_step") else -1
            calls = find_calls(log, stream.id, entries, files_step, request.earlier_calls)
            summary.MergeFrom(steps_pb2.StreamSummary(calls=calls))
        response.streams.append(summary)
    # One read for all streams, because the requests to an object store then run in parallel.
    records = read_records(log, [*itertools.chain(*changing)])
    reader = paths.PathReader(log)
    room = _COVERS_BYTES_MAX
    for done, (summary, own) in enumerate(zip(response.streams, changing, strict=False)):
        changed, is_whole = _join_paths(reader, itertools.islice(records, len(own)))
        summary.has_unknown_changes |= not is_whole
        summary.has_match = bool(request.changed) and paths.has_match(request.changed, changed)
        if request.with_paths:
            share = min(room // (len(changing) - done), paths.COVER_BYTES_MAX)
            summary.changed_paths.extend(paths.cover(changed, max(0, share)))
            room -= summary.ByteSize()
    return response


def has_unknown_changes(entries: Sequence[Entry]) -> bool:
    """Return whether the sandbox may have changed paths that none of these steps lists."""
    ends_with_gap = bool(entries) and not entries[-1].flags & segment.HAS_FILES
    return ends_with_gap or any(it.flags & segment.LACKS_PATHS for it in entries)


def _join_paths(
    reader: paths.PathReader, records: Iterable[StepRecord]
) -> tuple[Iterable[bytes], bool]:
    """Return the distinct paths of some steps, and whether these are all."""
    joined = list[bytes]()
    size_bytes = 0
    for record in records:
        if size_bytes <= _LISTS_BYTES_MAX:
            joined += (own := reader.read(record, parse_step(record)))
            size_bytes += sum(map(len, own)) + paths.PATH_BYTES_MIN * len(own)
            check_allowance(size_bytes)
    # Unlike a set, a dict keeps the sorted runs, which are quick to sort again.
    return dict.fromkeys(joined), size_bytes <= _LISTS_BYTES_MAX


def _unfit_for_recovery(log: LogReader, stream: str, entries: Sequence[Entry]) -> set[int]:
    """Return the steps that may lack data, and that no other replica had before the loss."""
    unfit = set()
    for loss in log.losses:
        check_allowance()
        for entry in entries:
            if entry.flags & segment.CHECKPOINT and entry.segment >= loss.before:
                break
            if loss.was_unsent(stream, entry):
                unfit.add(entry.number)
    return unfit


def _count(entries: Sequence[Entry], unfit: set[int]) -> steps_pb2.StreamSummary:
    if not entries:
        return steps_pb2.StreamSummary()
    whole = (it for it in entries if not it.flags & segment.IS_CUT)
    with_files = [it.number for it in whole if it.flags & segment.HAS_FILES]
    files_step = next((it for it in reversed(with_files) if it not in unfit), None)
    commands = (it for it in entries if it.flags & segment.COMMAND)
    codes = [it.exit_code if it.flags & segment.HAS_EXIT_CODE else None for it in commands]
    return steps_pb2.StreamSummary(
        steps=len(entries),
        first_step=entries[0].number,
        last_step=entries[-1].number,
        files_step=files_step,
        steps_with_files=len(with_files),
        commands=len(codes),
        failed_commands=len(codes) - codes.count(0),
        last_exit_code=codes[-1] if codes else None,
        update_ms=min(entries[-1].time_ms, AMOUNT_MAX),
        size_bytes=min(sum(it.added_bytes for it in entries), AMOUNT_MAX),
        cpu_us=min(sum(it.cpu_us for it in entries), AMOUNT_MAX),
        peak_memory_bytes=min(max(it.peak_memory_bytes for it in entries), AMOUNT_MAX),
        lacked_data=any(it.flags & segment.LACKED_DATA for it in entries),
        lacked_lease=any(it.flags & segment.LACKED_LEASE for it in entries),
        has_notice=any(it.flags & segment.NOTICE for it in entries),
        has_resumed=any(it.flags & segment.RESUMES for it in entries),
        turns=sum(1 for it in entries if it.flags & segment.TURN),
        origin_step=max((it.number for it in entries if it.flags & segment.IS_ORIGIN), default=0),
        has_ended=bool(entries[-1].flags & segment.END),
    )
