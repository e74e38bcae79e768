"""Stores the exact result of a call with its step, and answers a repeated call from it."""

import contextlib
from itertools import groupby
from typing import Final

from prism.agent.v1 import calls_pb2, steps_pb2
from prism.history.v1 import history_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.data.logs.calls import parse
from prism_agent.data.logs.log import LogReader
from prism_agent.data.logs.segment import damaged
from prism_agent.data.logs.steps import parse_step, read_records
from prism_agent.data.workers.jobs import job
from prism_agent.guest.supervisor.protocol import ProtocolError, State
from prism_agent.sandboxes.execs.exec import SANDBOX_ENDED, Exec
from prism_agent.sandboxes.history import texts
from prism_contract.limits import AMOUNT_MAX
from prism_contract.repeats import add_output

#: A result keeps this many changes between standard output and standard error. Each is a response.
_PARTS_MAX: Final = 10_000


class Comparison:
    """Checks that a run of a command begins with the output that a client has from another run.

    Attributes:
        is_equal: None until enough output is known.
        after_sequence: Where the client goes on.
    """

    def __init__(self, received: pb.ReceivedOutput, run: int) -> None:
        self._received = received
        self._own = pb.ReceivedOutput()
        is_other_run = received.run not in (0, run)
        self.after_sequence = 0 if is_other_run and received.can_discard else received.sequence
        self.is_equal = None if is_other_run and self.after_sequence else True

    def add(self, output: pb.ExecOutput) -> None:
        """Compare the next part of the output, and remove from it what the client has."""
        begin = output.sequence - len(output.data)
        known_bytes = max(0, self.after_sequence - begin)
        if self.is_equal is None:
            add_output(self._own, output.stream, output.data[:known_bytes])
            if output.sequence >= self.after_sequence:
                self.is_equal = _summary(self._own) == _summary(self._received)
        output.data = output.data[known_bytes:]


def _summary(received: pb.ReceivedOutput) -> tuple[int, int, int]:
    return received.sequence, received.stdout_crc32, received.stderr_crc32


def result_of_exec(
    exec_: Exec, kept: bytes, run: int, project: str
) -> calls_pb2.StoredResult | None:
    """Describe the output that the step of an exec has kept; None if it is unknown. Blocking."""
    header = exec_.header
    if header is not None and header.state is State.DRAINED and not header.sequence:
        return calls_pb2.StoredResult(run=run, pid=exec_.pid)
    with contextlib.suppress(OSError, ProtocolError):
        parts, header = texts.read_parts(exec_, len(kept), project)
        if header is None or header.state is not State.DRAINED:
            return None
        sizes: list[int] = []
        # Go backwards, up to where the output was truncated or a secret was removed.
        for stream, group in groupby(reversed(parts), key=lambda it: it[0]):
            data = b"".join(reversed([it[1] for it in group]))[-len(kept) :]
            if not kept or not kept.endswith(data) or len(sizes) == _PARTS_MAX:
                break
            sizes.append(-len(data) if stream == pb.OUTPUT_STREAM_STDERR else len(data))
            kept = kept.removesuffix(data)
        return calls_pb2.StoredResult(
            run=run, pid=exec_.pid, sequence=header.sequence, parts=reversed(sizes)
        )
    return None


@job()
def read_result(
    log: LogReader, request: steps_pb2.ReadResultRequest
) -> steps_pb2.ReadResultResponse:
    """Return the responses to a call that is a step. Blocks, and raises like `LogReader`."""
    entries = [it for it in log.entries(request.stream) if it.number == request.step]
    if not entries:
        raise damaged("a replica lacks the step")
    (record,) = read_records(log, entries[:1])
    step = parse_step(record)
    result = parse(calls_pb2.StoredResult, record.result)
    if result.HasField("response"):
        return steps_pb2.ReadResultResponse(responses=[result.response])
    name = f"`{texts.short_command([*step.argv])}`"
    if step.kind == history_pb2.STEP_KIND_FILE_CALL and step.reason:
        subject = name if step.argv else "This call"
        loss = f"{subject} did not finish. Check the files: they may have a part of its changes"
        return steps_pb2.ReadResultResponse(loss=f"{loss} ({step.message})")
    outcome = f"{name} has run"
    if step.kind == history_pb2.STEP_KIND_COMMAND:
        if not step.HasField("exit") or step.exit.reason == SANDBOX_ENDED:
            return steps_pb2.ReadResultResponse(loss=f"A stop or a restore has interrupted {name}")
        outcome = f"{name} has ended with the exit status {step.exit.exit_code}"
        if result.run and (responses := _responses(step, result, request.received)):
            encoded = (it.SerializeToString() for it in responses)
            return steps_pb2.ReadResultResponse(responses=encoded)
    loss = f"{outcome}, and the files have its changes, but its output is lost"
    return steps_pb2.ReadResultResponse(loss=loss)


def _responses(
    step: history_pb2.Step, result: calls_pb2.StoredResult, received: pb.ReceivedOutput
) -> list[pb.ExecResponse] | None:
    comparison = Comparison(received, result.run)
    size_bytes = sum(map(abs, result.parts))
    if len(result.parts) > _PARTS_MAX or size_bytes > min(len(step.output), result.sequence):
        raise damaged("the result of a call is invalid")
    sequence = result.sequence - size_bytes
    if sequence > comparison.after_sequence:
        return None
    # The command needs no input any more.
    started = pb.ExecStarted(
        exec_id=step.exec_id, pid=result.pid, run=result.run, stdin_sequence=AMOUNT_MAX
    )
    responses = [pb.ExecResponse(started=started)]
    rest = memoryview(step.output)[len(step.output) - size_bytes :]
    for part in result.parts:
        sequence += abs(part)
        stream = pb.OUTPUT_STREAM_STDERR if part < 0 else pb.OUTPUT_STREAM_STDOUT
        output = pb.ExecOutput(sequence=sequence, stream=stream, data=bytes(rest[: abs(part)]))
        rest = rest[abs(part) :]
        comparison.add(output)
        if output.data:
            responses.append(pb.ExecResponse(output=output))
    step.exit.step = step.number
    return [*responses, pb.ExecResponse(exit=step.exit)] if comparison.is_equal else None
