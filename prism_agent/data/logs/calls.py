"""The checkpoints of the gate in a log, and what a recovery reads from it (docs/adr/0251).

Beside its steps, a restorable sandbox has a second stream. Each of its records is a whole
`Checkpoint`, so only the last one is read. Functions block, and raise like `LogReader`.
"""

import shlex
from collections.abc import Container, Sequence
from typing import Final, TypeVar

import msgspec
from google.protobuf.message import DecodeError, Message
from prism.agent.v1 import calls_pb2 as pb

from prism_agent.data.logs import segment
from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.segment import Entry, damaged
from prism_agent.data.logs.steps import StepRecord, parse_step, read_records
from prism_agent.gate.ledger import recover
from prism_agent.gate.model import (
    CALLS_KEPT_MAX,
    CALLS_NAMED_MAX,
    Call,
    Checkpoint,
    Exposure,
    Finished,
    Loss,
)
from prism_contract.limits import AMOUNT_MAX, UNCOPIED_STEPS_MAX
from prism_daemon_base.programs import limit_programs

_Message = TypeVar("_Message", bound=Message)
_Struct = TypeVar("_Struct", Checkpoint, Loss)

#: How many of the last steps a recovery reads to find a turn. With more, nothing is resumed.
_TURN_STEPS_MAX: Final = 8


def stream_of_calls(stream: str) -> str:
    """Return the id of the second stream. It has the same position, so both are removed at once."""
    return f"calls-{stream}"


def append_checkpoint(log: LogWriter, stream: str, data: bytes, now_ms: int) -> int:
    """Append an encoded checkpoint for a stream of steps. Return the number of its entry."""
    last = log.last_entry(own := stream_of_calls(stream))
    entry = Entry(last.number + 1 if last else 0, 0, 0, now_ms, 0)
    log.append_step(own, entry, msgspec.msgpack.encode(StepRecord(data)))
    return entry.number


def parse(kind: type[_Message], data: bytes) -> _Message:
    """Decode a message from a record."""
    try:
        return kind.FromString(data)
    except DecodeError:
        raise damaged("the record of a call is invalid") from None


def _decode(kind: type[_Struct], data: bytes, invalid: _Struct) -> _Struct:
    try:
        return msgspec.msgpack.decode(data, type=kind) if data else kind()
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return invalid


def _decode_checkpoint(data: bytes) -> Checkpoint:
    """A checkpoint that cannot be read proves nothing, so it counts as a loss."""
    return _decode(Checkpoint, data, Checkpoint(unreported=Loss(has_gap=True)))


def parse_checkpoint(calls: bytes) -> Checkpoint:
    """Return the checkpoint in an encoded `Calls` message."""
    return _decode_checkpoint(parse(pb.Calls, calls).checkpoint)


def _finished(entry: Entry) -> Finished:
    return Finished(entry.call, entry.number, entry.time_ms)


def latest_calls(log: LogReader, stream: str, wanted: Container[int]) -> list[Finished]:
    """Return the finished calls with wanted keys, and the latest ones. Does not block.

    They are in order. There is one more than a sandbox keeps, so it learns what it has forgotten.
    """
    keys = log.column(stream, segment.ENTRY_CALL)
    found: dict[int, int] = {}
    for position, key in zip(reversed(range(len(keys))), reversed(keys), strict=True):
        if key and (len(found) <= CALLS_KEPT_MAX or key in wanted):
            found.setdefault(key, position)
    return [_finished(log.entry_at(stream, it)) for it in reversed(found.values())]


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
    first = _decode_checkpoint(earlier.checkpoint)
    last = _decode_checkpoint(records[0].message) if records else first
    kept = [it for it in entries if it.number <= files_step]
    # The first step has the files with which the stream has begun, and no call has seen an end.
    lost = [it for it in entries[1:] if it.number > files_step and not it.flags & segment.END]
    has_final_files = bool(kept and kept[-1].flags & segment.END)
    loss = Loss(
        calls=_calls_of_gaps(log, lost),
        has_gap=bool(lost),
        has_connections=last.has_connections and not has_final_files,
    )
    ended = {it.call for it in kept[-_TURN_STEPS_MAX:]}  # the checkpoint can still list them
    first_turn = max((it.first_turn for it in last.running if it.key not in ended), default=0)
    turn = _last_turn([it for it in kept[-_TURN_STEPS_MAX:] if 0 < first_turn <= it.number])
    for record in read_records(log, [*turn, *entries[-1:]]):
        loss |= _decode(Loss, record.losses, Loss(has_gap=True))
    skipped = None
    if entries and not entries[-1].flags & segment.END:
        skipped = entries[-1].number + 1, entries[-1].number + 1 + UNCOPIED_STEPS_MAX
    finished = [*first.finished, *(_finished(it) for it in kept if it.call)]
    epochs = (it.restored_epoch for it in read_records(log, kept[-1:]))
    checkpoint = recover(last, finished, loss, skipped, turn[0].number if turn else 0)
    return pb.Calls(
        checkpoint=msgspec.msgpack.encode(checkpoint),
        restored_epoch=min(max((earlier.restored_epoch, *epochs)), AMOUNT_MAX),
    )


def _last_turn(entries: Sequence[Entry]) -> list[Entry]:
    """Return the last turn among some steps, unless a later one has other files."""
    for entry in reversed(entries):
        if not entry.flags & segment.HAS_FILES or entry.flags & segment.IS_CUT:
            break
        if entry.flags & segment.TURN:
            return [entry]
        if entry.flags & segment.HAS_CHANGES:
            break
    return []


def _calls_of_gaps(log: LogReader, lost: Sequence[Entry]) -> tuple[Call, ...]:
    entries = [it for it in lost if it.call][-CALLS_KEPT_MAX:]
    texts = {}
    for entry, record in zip(entries, read_records(log, entries[:CALLS_NAMED_MAX]), strict=False):
        argv = parse_step(record).argv
        (texts[entry.call],) = limit_programs(
            [argv[-1] if argv[1:-1] == ["-c"] else shlex.join(argv)]
        )
    return tuple(Call(it.call, texts.get(it.call, ""), Exposure.GAP) for it in entries)
