"""Reading rings with invalid data, as a kernel that was taken over may write."""

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import (
    RECORDS_MAX,
    ProtocolError,
    RingHeader,
    State,
    decode_records,
)
from prism_agent.sandboxes.execs.streams import find_last_lines
from tests.unit.agent.fakes import RECORD, ring_header


@pytest.mark.parametrize(
    ("capacity", "head"), [(0, 100), (2**64 - 1, 2**63), (2**33, 100), (4096, 2**63 + 4096)]
)
def test_ring_of_impossible_size_is_refused(tmp_path: Path, capacity: int, head: int) -> None:
    ring = Ring.create(tmp_path / "ring", 4096)
    os.pwrite(ring.fileno(), ring_header(capacity=capacity, head=head, tail=head - 1), 0)
    with pytest.raises(ProtocolError):
        ring.read(0)
    ring.close()


class _OverwrittenRing(Ring):
    """A ring whose tail is always ahead of its reader."""

    reads = 0

    def header(self) -> RingHeader:
        self.reads += 1
        end = self.reads * 1000
        return RingHeader(
            state=State.RUNNING,
            capacity=4096,
            head=end + 500,
            tail=end,
            sequence=0,
            drained_head=0,
            start_s=0,
            exit_s=0,
            exit_code=0,
            signal=0,
            reason=super().header().reason,
            error=0,
            killed=False,
        )


def test_read_gives_up_on_a_ring_that_is_always_overwritten(tmp_path: Path) -> None:
    Ring.create(tmp_path / "ring", 4096).close()
    ring = _OverwrittenRing.open(tmp_path / "ring")
    with pytest.raises(ProtocolError, match="faster"):
        ring.read(0)
    ring.close()


def test_single_byte_records_are_decoded_in_limited_batches() -> None:
    count = RECORDS_MAX + 100
    content = b"".join(RECORD.pack(1, 1, number + 1, 0) + b"x" for number in range(count))
    first = decode_records(content, 0)
    assert len(first) == RECORDS_MAX
    end = first[-1].offset
    rest = decode_records(content[end:], end)
    assert [each.sequence for each in first + rest] == list(range(1, count + 1))
    assert rest[-1].offset == len(content)


def test_record_of_an_unknown_stream_is_refused() -> None:
    """No message for clients can have such a number."""
    with pytest.raises(ProtocolError, match="stream 4294967295"):
        decode_records(RECORD.pack(1, 2**32 - 1, 1, 0) + b"x", 0)


async def test_search_for_lines_ends_if_the_head_moves_back(tmp_path: Path) -> None:
    records = b"".join(RECORD.pack(1, 1, number + 1, 0) + b"a" for number in range(RECORDS_MAX + 1))
    with contextlib.closing(Ring.create(tmp_path / "ring")) as ring:
        os.pwrite(ring.fileno(), records, 4096)
        os.pwrite(ring.fileno(), ring_header(capacity=1 << 20, head=len(records)), 0)
        moved_back = ring_header(capacity=1 << 20, head=0)
        asyncio.get_running_loop().call_soon(os.pwrite, ring.fileno(), moved_back, 0)
        async with asyncio.timeout(10):
            await find_last_lines(ring, 5)
        assert ring.find_record(500) == 0
