"""Reads from a log what a recovery must know about the calls of a sandbox (docs/adr/0251).

Beside its steps, a restorable sandbox has a second stream. Each of its records is a whole `Calls`
message, so only the last one is read. Functions block, and raise like `LogReader`.
"""

import shlex
from collections.abc import Container, Sequence
from typing import Final, TypeVar

from google.protobuf.message import DecodeError, Message
from prism.agent.v1 import calls_pb2 as pb

from prism_agent.data.logs import segment
from prism_agent.data.logs.log import LogReader
from prism_agent.data.logs.segment import Entry, damaged
from prism_agent.data.logs.steps import parse_step, read_records
from prism_contract.limits import AMOUNT_MAX
from prism_daemon_base.programs import limit_programs

#: How many finished calls, and how many failed ones, a sandbox recognizes when they are repeated.
#: Their keys are in the replicated state after a recovery.
CALLS_KEPT_MAX: Final = 256
#: How many calls an error names. The others lose their text.
CALLS_NAMED_MAX: Final = 4
_Message = TypeVar("_Message", bound=Message)


def stream_of_calls(stream: str) -> str:
    """Return the id of the second stream. It has the same position, so both are removed at once."""
    return f"calls-{stream}"


def parse(kind: type[_Message], data: bytes) -> _Message:
    """Decode a message from a record."""
    try:
        return kind.FromString(data)
    except DecodeError:
        raise damaged("the record of a call is invalid") from None


def finished_call(entry: Entry) -> pb.FinishedCall:
    """Return the call that has ended with a step."""
    return pb.FinishedCall(key=entry.call, step=entry.number, time_ms=entry.time_ms)


def latest_calls(log: LogReader, stream: str, wanted: Container[int]) -> list[pb.FinishedCall]:
    """Return the finished calls with wanted keys, and the latest ones. Does not block.

    They are in order. There is one more than a sandbox keeps, so it learns what it has forgotten.
    """
    keys = log.column(stream, segment.ENTRY_CALL)
    found: dict[int, int] = {}
    for position, key in zip(reversed(range(len(keys))), reversed(keys), strict=True):
        if key and (len(found) <= CALLS_KEPT_MAX or key in wanted):
            found.setdefault(key, position)
    return [finished_call(log.entry_at(stream, it)) for it in reversed(found.values())]


def find_calls(
    log: LogReader, stream: str, entries: Sequence[Entry], files_step: int, earlier: pb.Calls
) -> pb.Calls | None:
    """Return the calls for the next node of a sandbox; None if the log knows nothing of a stream.

    Args:
        log: A replica with all answered steps.
        stream: The id of the stream.
        entries: Its steps.
        files_step: The step from which the sandbox goes on, or -1.
        earlier: The calls with which the stream has begun.
    """
    records = [*read_records(log, log.entries(stream_of_calls(stream))[-1:])]
    if not (records or entries):
        return None
    calls = parse(pb.Calls, records[0].message if records else earlier.SerializeToString())
    kept = [it for it in entries if it.number <= files_step]
    ended = [*earlier.finished, *(finished_call(it) for it in kept if it.call)]
    finished = {it.key for it in ended}
    calls.ClearField("finished")
    calls.finished.extend(ended[-CALLS_KEPT_MAX:])
    calls.evicted_ms = max([calls.evicted_ms, *(it.time_ms for it in ended[:-CALLS_KEPT_MAX])])
    last_change = max((it.number for it in kept if it.flags & segment.HAS_CHANGES), default=-1)
    interrupted = {it.key: it for it in calls.open if it.key not in finished}
    for call in interrupted.values():
        if call.HasField("first_step") and call.first_step <= last_change:
            call.obstacle = call.obstacle or pb.OBSTACLE_OVERLAP
        call.ClearField("first_step")
    # The first step has the files with which the stream has begun, and no call has seen an end.
    lost = [it for it in entries[1:] if it.number > files_step and not it.flags & segment.END]
    interrupted.update((it.key, it) for it in _calls_of_gaps(log, lost))
    calls.ClearField("open")
    calls.open.extend(sorted(interrupted.values(), key=lambda it: not (it.obstacle or it.is_seen)))
    for call in calls.open[CALLS_NAMED_MAX:]:
        call.text = ""
    epochs = (it.restored_epoch for it in read_records(log, kept[-1:]))
    calls.restored_epoch = min(max((earlier.restored_epoch, *epochs)), AMOUNT_MAX)
    losses = calls.unreported
    losses.has_gap |= bool(lost)
    has_final_files = bool(kept and kept[-1].flags & segment.END)
    if calls.has_connections and not has_final_files:
        losses.has_connections = True
    calls.has_connections = False
    for record in read_records(log, entries[-1:]):
        losses.MergeFrom(parse(pb.Losses, record.losses))
    losses.programs[:] = limit_programs(dict.fromkeys(losses.programs))
    losses.memory_files[:] = limit_programs(dict.fromkeys(losses.memory_files))
    return calls


def _calls_of_gaps(log: LogReader, lost: Sequence[Entry]) -> list[pb.OpenCall]:
    entries = [it for it in lost if it.call][-CALLS_KEPT_MAX:]
    calls = [pb.OpenCall(key=it.call, obstacle=pb.OBSTACLE_GAP) for it in entries]
    for call, record in zip(calls, read_records(log, entries[:CALLS_NAMED_MAX]), strict=False):
        argv = parse_step(record).argv
        (call.text,) = limit_programs([argv[-1] if argv[1:-1] == ["-c"] else shlex.join(argv)])
    return calls
