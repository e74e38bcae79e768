"""Streams output to clients: the output of one exec from any position, or the logs of all execs."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import RECORD_BYTES, Output, State
from prism_agent.sandboxes.execs.exec import SANDBOX_ENDED, Exec
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_contract.errors import (
    DiskFullError,
    InvalidArgumentError,
    NotFoundError,
    SandboxGoneError,
    SandboxSavedError,
)
from prism_daemon_base import loop_turns

#: The number of bytes that are first read from the end of a ring. If they contain too few lines,
#: the next attempt reads four times as much.
_FIRST_READ_BYTES: Final = 64 * 1024
#: The most bytes of a ring that go into the first response. One read returns all their records.
_INLINE_BYTES_MAX: Final = 64 * 1024
#: The line of the logs that stands for missing output. Each reader shows standard error.
_GAP_LINE: Final = "\n[Prism: output of {} is no longer stored, and is missing here]\n"
#: That line is this much older than the output after it. A client that resumes a broken stream
#: counts the pieces that have the same time, and the line is not in each stream.
_GAP_EARLIER_S: Final = 1e-5
#: Protobuf tags of `ExecResponse.output`, and of sequence, stream and data in `ExecOutput`.
_OUTPUT: Final = b"\x12"
_SEQUENCE: Final = b"\x08"
_STREAM: Final = b"\x10"
_DATA: Final = b"\x1a"


@dataclass(slots=True)
class LogPosition:
    """A position in the output of an exec.

    Attributes:
        offset: Offset of a record in the ring.
        lines_before: The number of lines after `offset` to skip.
        is_final: The output is deleted, and the reader knows that or does not want it.
    """

    offset: int = 0
    lines_before: int = 0
    is_final: bool = False

    def skip_lines(self, outputs: Iterable[Output]) -> Iterator[Output]:
        """Skip `lines_before` lines, and yield the remaining output."""
        for output in outputs:
            if not self.lines_before:
                yield output
                continue
            data = bytes(output.data)
            lines = data.split(b"\n", self.lines_before)
            self.lines_before -= len(lines) - 1
            if not self.lines_before and lines[-1]:
                yield replace(output, data=memoryview(lines[-1]))


async def find_last_lines(ring: Ring, count: int) -> tuple[LogPosition, int]:
    """Return where the last `count` lines begin, and how many there are.

    Text after the last newline also counts as a line.
    """
    end = ring.header().head
    if not count:
        return LogPosition(end), 0
    length = _FIRST_READ_BYTES
    while True:
        begin = ring.find_record(max(end - length, 0))
        newlines = 0
        is_complete = True
        offset = begin
        # A sandbox's own kernel can move the head back. Then a read returns nothing.
        while offset < end and (read := ring.read(offset))[0]:
            outputs, offset = read
            for output in outputs:
                data = bytes(output.data)
                newlines += data.count(b"\n")
                is_complete = data.endswith(b"\n")
            # Let other tasks run: reading a ring of one-byte records takes a second.
            await asyncio.sleep(0)
        lines = newlines if is_complete else newlines + 1
        # The first line may have begun before this position, so one more is needed.
        if lines > count:
            return LogPosition(begin, lines - count), count
        if begin <= ring.header().tail:
            return LogPosition(), lines  # the reader also wants what was overwritten
        length *= 4


def add_result(exec_: Exec, started: sandbox_pb2.ExecStarted) -> bool:
    """Add the output and the exit status of a short exec. Return False if it needs `follow`."""
    header = exec_.header
    status = exec_.exit()
    if header is None or status is None or exec_.record.interrupted or not exec_.record.settled:
        return False
    if header.state is not State.DRAINED or header.drained_head > _INLINE_BYTES_MAX:
        return False
    if header.drained_head:
        if (ring := exec_.open_ring()) is None:
            return False
        with closing(ring):
            outputs, end = ring.read(0)
        if end != header.drained_head:  # background processes have written more
            return False
        for each in encode_outputs(outputs, 0):
            started.output.append(sandbox_pb2.ExecResponse.FromString(each).output)
    started.exit.CopyFrom(status)
    return True


async def follow(
    execs: ExecManager,
    exec_: Exec,
    after_sequence: int,
    check: Callable[[], None] = lambda: None,
    *,
    is_reading: Callable[[], bool | None] | None = None,
) -> AsyncIterator[sandbox_pb2.ExecResponse | bytes]:
    """Yield the output of an exec as serialized responses, then its exit status.

    Until the caller takes the next response, the exec can write only until its ring is full.

    Args:
        execs: The execs of the sandbox.
        exec_: The exec to follow.
        after_sequence: Skip output up to this sequence number.
        check: Called after each change of the exec. An exception that it raises ends the stream.
        is_reading: Returns whether the client reads. While it does not, the exec continues, and the
            client can miss output; see `ExecManager.sending`. None: the exec always waits.

    Raises:
        DiskFullError: The exec's output waits for disk space. Nothing of it is lost.
        NotFoundError: The exec has ended, and its output and exit status were deleted.
        SandboxGoneError: The sandbox ended before the output did, or its stop ended the exec.
    """
    ring = exec_.open_ring()
    token = object()
    try:
        if ring is not None:
            async for outputs in _follow_ring(execs, exec_, ring, token, check):
                has_sent = False
                with execs.sending(exec_, token, is_reading) if is_reading else nullcontext():
                    for response in encode_outputs(outputs, after_sequence):
                        has_sent = True
                        yield response
                if not has_sent:
                    # Skipped output never waits for the client. A compromised guest kernel can
                    # produce such output endlessly, which would block the event loop.
                    await asyncio.sleep(0)
        elif exec_.header is not None and exec_.header.sequence > after_sequence:
            # The output was deleted. The gap in the sequence numbers tells the client.
            yield encode_output(exec_.header.sequence, sandbox_pb2.OUTPUT_STREAM_STDOUT, ())
        status = exec_.exit()
        is_cut = execs.ended and (header := exec_.refresh()) and header.state is State.EXITED
        if execs.is_saved and (status is None or is_cut):
            raise SandboxSavedError("the command is saved with its sandbox, and resumes with it")
        if status is None and ring is None:
            raise NotFoundError(
                "the exec has ended, and its output and exit status are no longer available",
                field="exec_id",
            )
        if status is None and execs.ended_out_of_memory:
            raise SandboxGoneError(
                "the sandbox used up its memory, and ended during the command; give it more memory"
            )
        if status is None or status.reason == SANDBOX_ENDED:
            why = f": {execs.stop_reason}" if execs.stop_reason else ""
            raise SandboxGoneError(f"the sandbox ended during the command{why}")
        if is_cut:
            raise SandboxGoneError("the sandbox ended before all output of the command was read")
        yield sandbox_pb2.ExecResponse(exit=status)
    finally:
        execs.remove_reader(exec_, token)
        execs.activity.touch()
        if ring is not None:
            ring.close()


async def _follow_ring(
    execs: ExecManager, exec_: Exec, ring: Ring, token: object, check: Callable[[], None]
) -> AsyncIterator[list[Output]]:
    """Yield the records of each read, until the exec has ended and all its output was yielded."""
    offset = ring.header().tail
    execs.set_reader_offset(exec_, token, offset)
    while True:
        await loop_turns.checkpoint()
        check()
        outputs, offset = ring.read(offset)
        if outputs:
            yield outputs
            execs.set_reader_offset(exec_, token, offset)
        # Check for the end even if there was output, because a background process may write faster
        # than the client reads.
        header = ring.header()
        if header.state is State.DRAINED and offset >= header.drained_head:
            # The supervisor's UPDATE may not have arrived yet.
            exec_.refresh()
            execs.settle(exec_)
            return
        if outputs or offset < header.head:
            continue
        if exec_.lost or exec_.removed_by_supervisor:
            # The supervisor sends no more updates for this exec.
            return
        execs.request_update(exec_, offset)
        if not header.waits_for_space:
            await exec_.changed.wait()
            continue
        try:
            async with asyncio.timeout(limits.DISK_FULL_WAIT_S):
                await exec_.changed.wait()
        except TimeoutError:
            raise DiskFullError(
                "the node has no disk space left for the output of the command: the command "
                f"waits, and when there is space you can attach to {exec_.record.exec_id} again"
            ) from None


async def stream_logs(
    execs: ExecManager, request: sandbox_pb2.StreamLogsRequest, moved_s: float = 0.0
) -> AsyncIterator[sandbox_pb2.StreamLogsResponse]:
    """Yield the output of the execs that a request asks for, one exec after the other.

    Execs never wait for a reader of logs. A line on standard error stands for missing output.

    Args:
        execs: The execs of the sandbox.
        request: Which output to yield, and whether to continue until the sandbox ends.
        moved_s: When the sandbox has moved to this node, or 0. Output does not move with it.

    Raises:
        InvalidArgumentError: The number of lines is negative.
        NotFoundError: There is no exec with this id.
        SandboxGoneError: The sandbox ended; only with `follow`.
    """
    if request.tail_lines < 0:
        raise InvalidArgumentError("tail_lines: must not be negative", field="tail_lines")
    await loop_turns.checkpoint()
    since_s = request.since.ToNanoseconds() / 1e9
    positions: defaultdict[str, LogPosition] = defaultdict(LogPosition)
    wants_earlier = not request.exec_id and moved_s > since_s
    if request.HasField("tail_lines"):
        wanted = _requested_execs(execs, request)
        wants_earlier &= await _seek_to_last_lines(wanted, request.tail_lines, positions) > 0
    if moved_s and wants_earlier:
        yield _gap_response("", "commands on an earlier node", moved_s)
    while True:
        changed = execs.changed
        has_output = False
        wanted = _requested_execs(execs, request)
        # Neighbours whose output was deleted share one line, because there can be thousands.
        deleted: list[Exec] = []
        for exec_ in wanted:
            position = positions[exec_.record.exec_id]
            if (ring := exec_.open_ring()) is None:
                if _lacks_output(exec_, since_s, position):
                    deleted.append(exec_)
                position.is_final = True
                continue
            with closing(ring):
                async for response in _new_logs(exec_, ring, since_s, position):
                    has_output = True
                    if deleted:
                        yield _deleted_response(deleted)
                        deleted = []
                    yield response
        if deleted:
            has_output = True
            yield _deleted_response(deleted)
        if not request.follow:
            return
        if has_output:
            continue
        if execs.ended:
            raise SandboxGoneError("the sandbox ended")
        for exec_ in wanted:
            execs.request_update(exec_, positions[exec_.record.exec_id].offset)
        await changed.wait()


def _requested_execs(execs: ExecManager, request: sandbox_pb2.StreamLogsRequest) -> list[Exec]:
    """Return the execs whose output a request asks for."""
    if request.exec_id:
        return [execs.get(request.exec_id)]
    listed = execs.listed(with_helpers=request.with_helpers)
    return [each for each in listed if not each.record.omit_from_logs]


async def _seek_to_last_lines(
    wanted: list[Exec], count: int, positions: dict[str, LogPosition]
) -> int:
    """Set the positions so that all execs together yield `count` lines. Return how many lack."""
    for exec_ in reversed(wanted):
        ring = exec_.open_ring()
        if ring is None:
            positions[exec_.record.exec_id] = LogPosition(is_final=not count)
            continue
        try:
            positions[exec_.record.exec_id], line_count = await find_last_lines(ring, count)
            count -= line_count
        finally:
            ring.close()
    return count


async def _new_logs(
    exec_: Exec, ring: Ring, since_s: float, position: LogPosition
) -> AsyncIterator[sandbox_pb2.StreamLogsResponse]:
    exec_id = exec_.record.exec_id
    # Without this bound, an exec that writes faster than the client reads would never be done.
    end = ring.header().head
    while (wanted_offset := position.offset) < end:
        outputs, position.offset = ring.read(wanted_offset)
        if not outputs:
            return
        first = outputs[0]
        if first.offset - len(first.data) - RECORD_BYTES > wanted_offset:
            position.lines_before = 0
            if first.time_s >= since_s:
                yield _gap_response(exec_id, exec_id, max(0, first.time_s - _GAP_EARLIER_S))
        for output in position.skip_lines(outputs):
            if output.time_s >= since_s:
                yield _log_response(exec_id, output)
        await asyncio.sleep(0)


def _lacks_output(exec_: Exec, since_s: float, position: LogPosition) -> bool:
    """Return whether a reader may still want output of an exec whose ring was deleted."""
    if position.is_final or exec_.start_errno:
        return False
    # After a restart of the agent, it is not known how much the exec has written.
    is_unread = exec_.header is None or exec_.header.head > position.offset
    return is_unread and _end_s(exec_) >= since_s


def _end_s(exec_: Exec) -> float:
    """Return when an exec has ended; if that is not known, when it has started."""
    return max(exec_.record.start_time_s, exec_.header.exit_s if exec_.header else 0)


def _deleted_response(deleted: Sequence[Exec]) -> sandbox_pb2.StreamLogsResponse:
    exec_id = deleted[-1].record.exec_id
    what = exec_id if len(deleted) == 1 else f"{len(deleted)} commands"
    return _gap_response(exec_id, what, _end_s(deleted[-1]))


def _gap_response(exec_id: str, what: str, time_s: float) -> sandbox_pb2.StreamLogsResponse:
    line = memoryview(_GAP_LINE.format(what).encode())
    return _log_response(exec_id, Output(sandbox_pb2.OUTPUT_STREAM_STDERR, 0, time_s, line, 0))


def _log_response(exec_id: str, output: Output) -> sandbox_pb2.StreamLogsResponse:
    response = sandbox_pb2.StreamLogsResponse(
        exec_id=exec_id,
        stream=sandbox_pb2.OutputStream.ValueType(output.stream),
        data=bytes(output.data),
    )
    response.time.FromNanoseconds(int(output.time_s * 1e9))
    return response


def encode_outputs(outputs: Iterable[Output], after_sequence: int) -> Iterator[bytes]:
    """Yield serialized responses with the output after a sequence number.

    Consecutive records of the same stream are combined into one response, since each response has a
    high fixed cost.
    """
    for stream, group in groupby(outputs, key=lambda output: output.stream):
        parts = list(group)
        sequence = parts[-1].sequence
        data: list[bytes | memoryview] = [part.data for part in parts]
        new_bytes = sequence - after_sequence
        if new_bytes < sum(map(len, data)):
            data = [b"".join(data)[-new_bytes:]]
        if new_bytes > 0:
            yield encode_output(sequence, stream, data)


def encode_output(sequence: int, stream: int, data: Sequence[bytes | memoryview]) -> bytes:
    """Return a serialized `ExecResponse` with this output.

    This copies the data once. For 64 KiB it takes 5 µs, and the protobuf library takes 28 µs.
    """
    fields = (
        (_SEQUENCE + _varint(sequence) if sequence else b"")
        + (_STREAM + _varint(stream) if stream else b"")
        + (_DATA + _varint(sum(map(len, data))) if data else b"")
    )
    length = len(fields) + sum(map(len, data))
    return b"".join([_OUTPUT, _varint(length), fields, *data])


def _varint(number: int) -> bytes:
    """Return a non-negative number as a protobuf varint."""
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)
