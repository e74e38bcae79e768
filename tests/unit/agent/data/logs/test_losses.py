"""Data that a log has given up costs no other data."""

import asyncio
import errno
import os
import shutil
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from blake3 import blake3
from prism.agent.v1 import steps_pb2

from prism_agent.data.logs import drafts, freeing, steps
from prism_agent.data.logs.log import LogReader, LogWriter
from prism_agent.data.logs.repair import Repairer
from prism_agent.data.logs.replica import DRAFT, LocalReplica
from prism_agent.data.logs.segment import CHECKPOINT, HAS_FILES, Entry, Place, compress
from prism_agent.data.logs.sending import Sender, Traffic
from prism_agent.data.logs.summaries import summarize
from prism_daemon_base.notifier import Notifier
from tests.unit.agent.data.logs.builders import reader, writer

STREAM = "log.0"


def add_step(log: LogWriter, flags: int = 0, record: bytes = b"step") -> None:
    log.append_step(STREAM, Entry(len(log.entries(STREAM)), HAS_FILES | flags, 0, 0, 0), record)
    log.commit()


def add_pack(log: LogWriter, chunk: bytes) -> Place:
    data = compress(chunk)
    number, footer = log.sign_pack(blake3(data).digest())
    (log.replica.directory / f"{number}{DRAFT}").write_bytes(data + footer)
    place = Place(number, 0, len(data))
    log.add_packs(STREAM, {number: {blake3(chunk).digest(): place}})
    return place


def corrupt(path: Path) -> None:
    path.write_bytes(bytes(path.stat().st_size))


def lose(log: LogWriter, number: int) -> None:
    corrupt(log.replica.directory / str(number))
    log.give_up(number)


def send_segments(log: LogWriter) -> None:
    own = Repairer(log, log.replica, [])
    sender = Sender(own, mock.AsyncMock(), steps_pb2.LogOrder(), Notifier(), Traffic(), mock.Mock())
    asyncio.run(sender._send(len(log.sizes) - 1))  # noqa: SLF001


def files_step(log: LogReader) -> int | None:
    request = steps_pb2.SummarizeLogRequest(streams=[steps_pb2.StreamRange(id=STREAM)])
    (summary,) = summarize(log, request).streams
    return summary.files_step if summary.HasField("files_step") else None


def test_a_recovery_skips_a_step_whose_pack_was_lost_before_it_was_sent(tmp_path: Path) -> None:
    add_step(log := writer(tmp_path), CHECKPOINT)
    for flags in (0, CHECKPOINT):
        pack = add_pack(log, b"data").segment
        add_step(log, flags)
        send_segments(log)
        lose(log, pack)
        log.packs.arrived = frozenset([pack])
        add_step(log)
        for each in (log, writer(tmp_path), reader(log.replica)):
            assert files_step(each) == 0
            assert each.may_lack_data(STREAM, 1)
    add_step(log, CHECKPOINT)
    assert files_step(found := reader(log.replica)) == 5
    assert not found.may_lack_data(STREAM, 5)


@pytest.mark.parametrize("lost", [1, 2])
def test_each_replica_with_a_lost_segment_knows_of_the_loss(tmp_path: Path, lost: int) -> None:
    add_step(log := writer(tmp_path / "own"), CHECKPOINT)
    for number in range(1, 10):
        if number == lost:
            send_segments(log)
        add_step(log)
    lose(log, lost)
    holder = LocalReplica(tmp_path / "holder")
    for number in range(len(log.sizes)):
        holder.write(number, log.replica.read_file(number))
        assert files_step(found := reader(holder)) == min(number, lost - 1)
        assert found.may_lack_data(STREAM, number) == (number >= lost)
    assert reader(holder).size_bytes == log.size_bytes


@pytest.mark.parametrize("restarts", [False, True])
def test_a_recovery_never_skips_a_step_that_may_be_synced(tmp_path: Path, restarts: bool) -> None:
    add_step(log := writer(tmp_path), CHECKPOINT)
    add_step(log)
    send_segments(log)
    lose(writer(tmp_path) if restarts else log, 1)
    assert files_step(reader(log.replica)) == 1


def test_giving_up_can_be_repeated_while_the_disk_is_full(tmp_path: Path) -> None:
    add_step(log := writer(tmp_path), CHECKPOINT)
    full = mock.patch.object(log.replica, "write", side_effect=OSError(errno.ENOSPC, "full"))
    with full, pytest.raises(OSError, match="full"):
        lose(log, 0)
    add_step(log, CHECKPOINT)
    log.give_up(0)
    assert len(log.sizes) == 3
    assert not log.may_lack_data(STREAM, 1)


def add_file(log: LogWriter, data: bytes) -> list[int]:
    """Add a step, and return the files with its chunk, its delta and its record."""
    chunk = add_pack(log, data)
    places = steps.encode_places([(blake3(data).digest(), chunk)])
    delta = msgspec.msgpack.encode(steps.Delta(b"", places, b""))
    place = add_pack(log, delta)
    record = steps.StepRecord(delta_chunks=steps.encode_places([(blake3(delta).digest(), place)]))
    add_step(log, CHECKPOINT, msgspec.msgpack.encode(record))
    return [chunk.segment, place.segment, len(log.sizes) - 1]


def read_file(log: LogReader, step: int) -> bytes:
    (record,) = steps.read_records(log, [log.entries(STREAM)[step]])
    return b"".join(log.chunks(steps.decode_places(steps.read_delta(log, record).chunks)))


@pytest.mark.parametrize("part", range(3))
def test_a_compacted_copy_lacks_only_what_was_given_up(tmp_path: Path, part: int) -> None:
    log = writer(tmp_path / "log")
    lose(log, add_file(log, b"data")[part])
    files = add_file(log, b"data")
    copy: LogReader = log
    for name in ("first", "second"):
        drafts.compact(copy, target := writer(tmp_path / name), b"", "owner")
        target.commit()
        copy = reader(target.replica)
        assert read_file(copy, 1) == b"data"
        assert copy.may_lack_data(STREAM, 0)
        with pytest.raises(OSError, match="damaged"):
            read_file(copy, 0)
    corrupt(log.replica.directory / str(files[part]))  # another replica may have this file
    with pytest.raises(OSError, match="damaged"):
        drafts.compact(log, writer(tmp_path / "third"), b"", "owner")


@pytest.mark.parametrize("damage", ["stored pack", "index"])
def test_a_file_is_freed_exactly_if_the_store_has_a_good_copy(tmp_path: Path, damage: str) -> None:
    logs = {it: writer(tmp_path / it) for it in ("log-a", "log-b")}
    for name, log in logs.items():
        pack = add_pack(log, os.urandom(20_000)).segment
        add_step(log)
        shutil.copytree(tmp_path / name, tmp_path / "store" / name)
    corrupt(tmp_path / ("log-a/0" if damage == "index" else f"store/log-a/{pack}"))
    stored = {it: LocalReplica(tmp_path / "store" / it) for it in logs}
    with mock.patch.object(freeing, "StoredReplica", lambda _, name: stored[name]):
        freeing.free_files(tmp_path, mock.Mock(), logs, frees_all=True)
    assert logs["log-a"].replica.is_freed(pack) == (damage == "index")
    assert logs["log-b"].replica.is_freed(pack)
