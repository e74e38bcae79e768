"""Reads and searches the steps of a stream, a page at a time."""

import time
from collections.abc import Sequence
from typing import Final

from prism.agent.v1 import steps_pb2
from prism.history.v1 import history_pb2 as pb

from prism_agent.data.logs import segment
from prism_agent.data.logs.log import LogReader
from prism_agent.data.logs.paths import PathReader
from prism_agent.data.logs.segment import Entry
from prism_agent.data.logs.steps import parse_step, read_records
from prism_agent.data.logs.summaries import entries_in, has_unknown_changes
from prism_agent.data.workers.jobs import job
from prism_agent.sandboxes.history import texts
from prism_contract.limits import MIB

#: Maximum size of a page, so that it fits into a gRPC message.
_PAGE_BYTES: Final = 3 * MIB
#: What protobuf adds to each path, at most.
_FIELD_BYTES: Final = 5
#: A search ends after this time, before its caller gives up.
_SEARCH_S: Final = 15.0


@job()
def read_page(
    log: LogReader, stream: steps_pb2.StreamRange, page: pb.ListStepsRequest
) -> pb.ListStepsResponse:
    """Return a page of the steps of a stream. Blocks, and raises like `LogReader`."""
    entries = [it for it in entries_in(log, stream) if it.number >= page.first_step]
    response = pb.ListStepsResponse()
    faults = []
    limits = []
    if (page.search or page.all_paths) and _has_lost_steps(entries):
        faults.append("some steps were lost")
    # What a step lacks does not matter for a search that has found it.
    unmatched = []
    reader = PathReader(log)
    size = 0
    end_s = time.monotonic() + _SEARCH_S
    text = page.search.encode()
    wants_all = page.all_paths and not page.brief
    for entry, record in zip(entries, read_records(log, entries), strict=True):
        if len(response.steps) >= page.page_size or time.monotonic() > end_s:
            response.next_page_token = str(entry.number)
            if not response.steps:
                faults.append(f"the search took too long, and ended before step {entry.number}")
            break
        step = parse_step(record)
        paths = reader.read(record, step) if text or wants_all else ()
        found = [it for it in paths if text in it] if text else []
        if not (found or text in step.output or any(page.search in it for it in step.argv)):
            unmatched.append(entry)
            continue
        if wants_all:
            if not _set_paths(step, paths):
                limits.append(f"step {step.number} has more changed paths than fit into a page")
        elif found and (page.brief or record.path_chunks):  # the matches come first, so they stay
            others = [it for it in paths[: texts.PATHS_MAX] if text not in it]
            _set_paths(step, (found + others)[: texts.PATHS_MAX])
        if page.brief:
            texts.shorten(step)
        if (size := size + step.ByteSize()) > _PAGE_BYTES and response.steps:
            response.next_page_token = str(entry.number)
            break
        response.steps.append(step)
    limits += _why_incomplete(entries if page.all_paths else unmatched, page)
    response.warning = "; ".join(faults + limits)
    response.is_limited = bool(limits) and not faults
    return response


def _set_paths(step: pb.Step, paths: Sequence[bytes]) -> bool:
    """Give a step as many of these paths as fit into a page. Return whether all fit."""
    del step.changed_paths[:]
    room = _PAGE_BYTES - step.ByteSize()
    for path in paths:
        if (room := room - len(path) - _FIELD_BYTES) < 0:
            return False
        step.changed_paths.append(path.decode())
    return True


def _has_lost_steps(entries: Sequence[Entry]) -> bool:
    return bool(entries) and entries[-1].number - entries[0].number >= len(entries)


def _why_incomplete(entries: Sequence[Entry], page: pb.ListStepsRequest) -> list[str]:
    """Return what these steps lack for a search, or for a list of all paths."""
    reasons = []
    if gaps := [it for it in entries if has_unknown_changes([it])]:
        reasons.append(f"not all changed paths of {_name(gaps)} were recorded")
    if page.search and (cut := [it for it in entries if it.flags & segment.LACKS_TEXT]):
        reasons.append(f"only a part of the command or the output of {_name(cut)} was kept")
    return reasons


def _name(entries: Sequence[Entry]) -> str:
    more = f" and {len(entries) - 1} more" if len(entries) > 1 else ""
    return f"step {entries[0].number}{more}"
