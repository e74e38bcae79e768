"""Following an exec: its responses, the end of its sandbox, and false data of a hostile kernel."""

import asyncio
import os
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import RING_HEADER_BYTES, Output, State
from prism_agent.sandboxes.execs.exec import Exec
from prism_agent.sandboxes.execs.manager import ExecManager
from prism_agent.sandboxes.execs.streams import encode_output, encode_outputs, follow, stream_logs
from prism_contract.errors import InvalidArgumentError, SandboxGoneError, SandboxSavedError
from tests.unit.agent.fakes import RECORD, Supervisor, make_exec, ring_header, set_state


async def test_endless_empty_records_do_not_block_the_event_loop(execs: ExecManager) -> None:
    execs.directory.mkdir()
    each = make_exec(execs.directory)
    capacity = 1000 * RECORD.size
    ring = Ring.create(each.ring_path, capacity)
    os.pwrite(ring.fileno(), ring_header(capacity=capacity, head=1 << 62), 0)
    os.pwrite(ring.fileno(), RECORD.pack(0, 1, 0, 0) * 1000, RING_HEADER_BYTES)
    ring.close()

    async def read_all() -> list[sandbox_pb2.ExecResponse | bytes]:
        return [response async for response in follow(execs, each, 0, lambda: None)]

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(read_all(), 0.2)


async def test_output_that_the_end_of_its_sandbox_has_cut_is_no_result(execs: ExecManager) -> None:
    execs.directory.mkdir()
    each = make_exec(execs.directory)
    ring = Ring.create(each.ring_path, 4096)
    os.pwrite(ring.fileno(), ring_header(capacity=4096, state=State.EXITED), 0)
    ring.close()
    each.refresh()
    each.removed_by_supervisor = True
    execs.mark_ended()
    with pytest.raises(SandboxGoneError, match="before all output"):
        await anext(follow(execs, each, 0))


OUT = sandbox_pb2.OUTPUT_STREAM_STDOUT
ERR = sandbox_pb2.OUTPUT_STREAM_STDERR


@pytest.mark.parametrize("size", [1, 100, 127, 128, 16_384, 300_000])
@pytest.mark.parametrize("sequence", [1, 127, 128, 2**40, 2**63 - 1])
def test_encoding_equals_the_protobuf_serialization(size: int, sequence: int) -> None:
    data = bytes(index % 251 for index in range(size))
    output = sandbox_pb2.ExecOutput(sequence=sequence, stream=ERR, data=data)
    message = sandbox_pb2.ExecResponse(output=output)
    assert encode_output(sequence, ERR, [data[:7], data[7:]]) == message.SerializeToString()


def decoded(outputs: list[Output], after: int) -> list[tuple[int, int, bytes]]:
    responses = map(sandbox_pb2.ExecResponse.FromString, encode_outputs(outputs, after))
    return [(each.output.sequence, each.output.stream, each.output.data) for each in responses]


def test_consecutive_records_share_a_response_and_known_output_is_skipped() -> None:
    outputs = [
        Output(OUT, 3, 1.0, memoryview(b"abc"), 30),
        Output(OUT, 5, 2.0, memoryview(b"de"), 60),
        Output(ERR, 6, 3.0, memoryview(b"!"), 90),
        Output(OUT, 8, 4.0, memoryview(b"fg"), 120),
    ]
    assert decoded(outputs, 0) == [(5, OUT, b"abcde"), (6, ERR, b"!"), (8, OUT, b"fg")]
    assert decoded(outputs, 2) == [(5, OUT, b"cde"), (6, ERR, b"!"), (8, OUT, b"fg")]
    assert decoded(outputs, 3) == [(5, OUT, b"de"), (6, ERR, b"!"), (8, OUT, b"fg")]
    assert decoded(outputs, 5) == [(6, ERR, b"!"), (8, OUT, b"fg")]
    assert decoded(outputs, 7) == [(8, OUT, b"g")]
    assert decoded(outputs, 8) == []
    assert decoded([], 0) == []


async def test_logs_end_although_an_exec_writes_faster_than_the_client_reads(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    await execs.connect(supervisor.running, None)
    exec_ = await execs.start(sandbox_pb2.ExecStart(argv=["yes"], detach=True))

    def write(count: int) -> None:
        records = b"".join(RECORD.pack(1, OUT, 1 + each, 0) + b"y" for each in range(count))
        with open(exec_.ring_path, "r+b") as ring:
            os.pwrite(ring.fileno(), records, RING_HEADER_BYTES)
            os.pwrite(ring.fileno(), ring_header(head=len(records)), 0)

    write(1)
    logs = stream_logs(execs, sandbox_pb2.StreamLogsRequest())
    assert (await anext(logs)).data == b"y"
    write(2)
    assert await anext(logs, None) is None


async def _logs(execs: ExecManager, **fields: Any) -> str:
    pieces = stream_logs(execs, sandbox_pb2.StreamLogsRequest(**fields))
    return b"".join([each.data async for each in pieces]).decode()


async def _exec_with_a_line(execs: ExecManager, tail: int = 0) -> Exec:
    """Return an ended exec whose ring has one line at the offset `tail`, from second 5."""
    exec_ = await execs.start(sandbox_pb2.ExecStart(argv=["echo"], detach=True))
    record = RECORD.pack(2, OUT, tail + 2, 5 * 10**9) + b"y\n"
    ring = os.open(exec_.ring_path, os.O_RDWR)
    os.pwrite(ring, record, RING_HEADER_BYTES + tail)
    os.pwrite(ring, ring_header(State.DRAINED, head=tail + len(record), tail=tail), 0)
    os.close(ring)
    exec_.refresh()
    return exec_


async def test_logs_say_where_wanted_output_was_overwritten(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    await execs.connect(supervisor.running, None)
    exec_id = (await _exec_with_a_line(execs, tail=100)).record.exec_id
    told = f"\n[Prism: output of {exec_id} is no longer stored, and is missing here]\ny\n"
    assert await _logs(execs) == told
    assert await _logs(execs, tail_lines=2) == told
    assert await _logs(execs, tail_lines=0) == ""
    assert await _logs(execs, since={"seconds": 6}) == ""


async def test_logs_say_once_where_the_output_of_execs_was_deleted(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    await execs.connect(supervisor.running, None)
    first, second, _ = [await _exec_with_a_line(execs) for _ in range(3)]
    assert await _logs(execs) == "y\n" * 3
    first.remove()
    second.remove()
    told = "\n[Prism: output of 2 commands is no longer stored, and is missing here]\ny\n"
    assert await _logs(execs) == told
    assert await _logs(execs, tail_lines=2) == told
    assert await _logs(execs, tail_lines=1) == "y\n"
    assert "no longer stored" in await _logs(execs, exec_id=first.record.exec_id)


async def test_exec_whose_end_only_a_list_has_seen_is_settled_when_its_sandbox_ends(
    supervisor: Supervisor, execs: ExecManager
) -> None:
    await execs.connect(supervisor.running, None)
    exec_ = await execs.start(sandbox_pb2.ExecStart(argv=["true"]))
    set_state(exec_, State.DRAINED)
    assert not exec_.info().running
    execs.mark_ended()
    assert exec_.record.settled


@pytest.mark.parametrize("has_seen_exit", [False, True])
async def test_client_attaches_again_for_output_that_is_saved_with_its_sandbox(
    supervisor: Supervisor, execs: ExecManager, has_seen_exit: bool
) -> None:
    await execs.connect(supervisor.running, None)
    exec_ = await execs.start(sandbox_pb2.ExecStart(argv=["true"]))
    set_state(exec_, State.EXITED)
    if has_seen_exit:
        exec_.refresh()
    execs.mark_saved()
    with pytest.raises(SandboxSavedError):
        await asyncio.wait_for(anext(follow(execs, exec_, 0)), 5)


async def test_invalid_input_after_a_restart_does_not_block_later_input(execs: ExecManager) -> None:
    each = make_exec(execs.directory)
    each.input.sequence = None
    each.lost = True
    with pytest.raises(InvalidArgumentError):
        await execs.write_stdin(each, b"abc", 1)
    await execs.write_stdin(each, b"abc", 3)
