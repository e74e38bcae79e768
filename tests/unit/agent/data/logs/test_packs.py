"""Large steps go into packs, for which no other step waits."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from blake3 import blake3

from prism_agent.data.chunks.blob import CHUNK_BYTES
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.new_chunks import ChunkSink, NewChunks
from prism_agent.data.logs.packs import NEVER
from prism_agent.data.logs.segment import FIRST_PACK, check_segment
from tests.unit.agent.data.logs.builders import append, reader, records, writer


def random_chunks(count: int) -> dict[bytes, bytes]:
    return {blake3(it).digest(): it for it in map(os.urandom, [CHUNK_BYTES] * count)}


@contextlib.contextmanager
def reading(log: LogWriter, stream: str, data: dict[bytes, bytes]) -> Iterator[NewChunks]:
    sink = ChunkSink(log, stream)
    with contextlib.closing(NewChunks(sink, {}, lambda _: None)) as chunks:
        for each in data.items():
            chunks.add(*each)
        yield chunks
    sink.remove_drafts()


@pytest.mark.parametrize("restart", ["never", "before the commit", "after the commit"])
def test_a_step_counts_on_a_replica_only_with_all_its_packs(tmp_path: Path, restart: str) -> None:
    log = writer(tmp_path)
    data = random_chunks(3)
    for stream in ("large", "same"):
        with reading(log, stream, data) as chunks:
            chunks.store(data)
        append(log, b"first", stream)
        append(log, b"later", stream)
    if restart == "before the commit":
        log = writer(tmp_path)
    append(log, b"line", "small")
    log.commit()
    if restart == "after the commit":
        log = writer(tmp_path)
    streams = ("large", "same", "small")
    assert [len(records(log, it)) for it in streams] == [2, 2, 1]
    assert [len(records(reader(log.replica), it)) for it in streams] == [0, 0, 1]
    assert [log.segments_for(it, 1) for it in streams] == [NEVER, NEVER, 1]

    log.packs.arrived = frozenset([FIRST_PACK])
    log.commit()
    assert [len(records(reader(log.replica), it)) for it in streams] == [2, 2, 1]
    assert log.segments_for("same", 1) == writer(tmp_path).segments_for("same", 1) == 2
    assert log.size_bytes == reader(log.replica).size_bytes == writer(tmp_path).size_bytes
    (tmp_path / str(FIRST_PACK)).unlink()
    with pytest.raises(OSError, match="has lost pack"):
        reader(log.replica)


def test_steps_that_are_read_at_the_same_time_store_each_chunk_once(tmp_path: Path) -> None:
    log = writer(tmp_path)
    data = random_chunks(60)
    half = dict([*data.items()][::2])
    with reading(log, "a", half) as first, reading(log, "b", random_chunks(2) | data) as second:
        first.store(half)
        places = second.store(data)
    assert [*log.chunks([*places.items()])] == [*data.values()]
    assert sum(it.stat().st_size for it in tmp_path.iterdir()) < 61 * CHUNK_BYTES
    for number in log.pack_sizes():
        check_segment(log.replica.read_file(number), log.id, number, log.key)


def test_a_step_that_fails_leaves_nothing_in_the_log(tmp_path: Path) -> None:
    with reading(log := writer(tmp_path), "s", random_chunks(60)):
        pass
    assert log.size_bytes == 0
    assert [*tmp_path.iterdir()] == []
