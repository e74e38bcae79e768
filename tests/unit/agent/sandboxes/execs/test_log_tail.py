"""The last lines of a log are found from its end."""

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import RING_HEADER_BYTES
from prism_agent.sandboxes.execs.streams import find_last_lines
from tests.unit.agent.fakes import RECORD, ring_header

_CAPACITY = 1024 * 1024


class WrittenRing(Ring):
    """A ring with given output, as the supervisor writes it."""

    def write(self, pieces: list[bytes]) -> bytes:
        """Write the pieces as records, and return what the ring still has of them."""
        records = []
        sequence = 0
        for number, data in enumerate(pieces):
            sequence += len(data)
            records.append(RECORD.pack(len(data), 1 + number % 2, sequence, number) + data)
        head = sum(map(len, records))
        kept = len(records)
        size = 0
        while kept and size + len(records[kept - 1]) <= _CAPACITY:
            kept -= 1
            size += len(records[kept])
        content = b"".join(records[kept:])
        position = (head - size) % _CAPACITY
        first = content[: _CAPACITY - position]
        os.pwrite(self.fileno(), first, RING_HEADER_BYTES + position)
        os.pwrite(self.fileno(), content[len(first) :], RING_HEADER_BYTES)
        os.pwrite(self.fileno(), ring_header(capacity=_CAPACITY, head=head, tail=head - size), 0)
        return b"".join(pieces[kept:])


@pytest.fixture
def ring(tmp_path: Path) -> Iterator[WrittenRing]:
    Ring.create(tmp_path / "ring", _CAPACITY).close()
    created = WrittenRing(os.open(tmp_path / "ring", os.O_RDWR))
    yield created
    created.close()


async def last_lines(ring: Ring, count: int) -> bytes:
    position, found = await find_last_lines(ring, count)
    text = b""
    while True:
        outputs, position.offset = ring.read(position.offset)
        if not outputs:
            break
        text += b"".join(each.data for each in position.skip_lines(outputs))
    assert found == len(text.splitlines())
    return text


@pytest.mark.parametrize("seed", range(2))
async def test_the_last_lines_are_those_of_the_whole_text(ring: WrittenRing, seed: int) -> None:
    chance = random.Random(seed)
    text = b"\n".join(b"%d" % number * chance.randrange(9) for number in range(70_000))
    pieces = []
    while text:
        size = chance.choice((1, 10, 5000, 65536))
        pieces.append(text[:size])
        text = text[size:]
    kept = ring.write(pieces)
    lines = kept.splitlines(keepends=True)
    for count in (0, 1, 2, 100, 5000, len(lines) - 1, len(lines), len(lines) + 1):
        assert await last_lines(ring, count) == b"".join(
            lines[len(lines) - count :] if count <= len(lines) else lines
        )


async def test_output_that_looks_like_a_record_is_not_one(ring: WrittenRing) -> None:
    false = RECORD.pack(5, 1, 5, 0) + b"\n\n\n\n\n"
    kept = ring.write([false * 1000 for _ in range(30)])
    lines = kept.splitlines(keepends=True)
    assert await last_lines(ring, 10) == b"".join(lines[-10:])
