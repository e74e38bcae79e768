"""A log keeps what was appended, through crashes, and no replica can change it."""

import errno
import os
import random
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from unittest import mock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from prism_agent.data.logs.replica import LocalReplica
from prism_agent.data.logs.segment import Place, check_segment
from tests.rigs.seeds import seeds
from tests.unit.agent.data.logs.builders import KEY, append, reader, records, writer


def write_half(file: int, data: bytes) -> None:
    os.write(file, data[: len(data) // 2])
    raise OSError(errno.ENOSPC, "full")


@pytest.mark.parametrize("seed", seeds(range(8)))
def test_a_log_is_like_a_list_through_restarts_full_disks_and_torn_writes(
    tmp_path: Path, seed: int
) -> None:
    choice = random.Random(seed)
    log = writer(tmp_path)
    model = list[bytes]()
    committed = 0
    for _ in range(80):
        match choice.choice(["append"] * 6 + ["commit", "restart", "full", "crash"]):
            case "append":
                model.append(choice.randbytes(choice.choice((10, 900_000))))
                append(log, model[-1])
            case "commit":
                log.commit()
                committed = len(model)
            case "restart":
                log = writer(tmp_path)
            case "full":
                full = mock.patch("prism_agent.data.logs.log.write_all", write_half)
                with full, pytest.raises(OSError, match="full"):
                    append(log, b"never")
            case "crash":
                for path in sorted(tmp_path.glob("*.open")):
                    os.truncate(path, choice.randint(0, path.stat().st_size))
                log = writer(tmp_path)
                del model[max(committed, len(log.entries("s"))) :]
        assert len(log.entries("s")) == len(model)
    log.commit()
    assert records(log) == records(reader(log.replica)) == model
    for number in range(len(log.sizes)):
        check_segment((tmp_path / str(number)).read_bytes(), "log", number, log.key)


def test_the_index_of_many_segments_takes_few_reads(tmp_path: Path) -> None:
    class Counting(LocalReplica):
        def read(self, places: Sequence[Place]) -> Iterator[bytes]:
            reads.extend(places)
            return super().read(places)

    log = writer(tmp_path)
    reads = list[Place]()
    for number in range(255):
        append(log, b"%d" % number, f"s{number % 5}")
        log.commit()
    found = reader(Counting(tmp_path))
    assert len(reads) == 8
    assert records(found, "s3") == [b"%d" % it for it in range(3, 255, 5)]


def test_no_changed_byte_of_a_segment_gives_other_data(tmp_path: Path) -> None:
    append(log := writer(tmp_path), b"the record")
    log.commit()
    good = (tmp_path / "0").read_bytes()
    for at in range(len(good)):
        (tmp_path / "0").write_bytes(bad := good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :])
        with pytest.raises(OSError, match="damaged"):
            check_segment(bad, "log", 0, log.key)
        try:
            found = records(reader(log.replica))
        except OSError:
            continue
        assert found == [b"the record"]


@pytest.mark.parametrize("forgery", ["other key", "other log", "other number", "missing"])
def test_a_replica_cannot_replace_or_skip_a_segment(tmp_path: Path, forgery: str) -> None:
    key = Ed25519PrivateKey.generate() if forgery == "other key" else KEY
    log = writer(tmp_path, "other" if forgery == "other log" else "log", key)
    for _ in range(6):
        append(log, b"step")
        log.commit()
    if forgery == "other number":
        shutil.copy(tmp_path / "4", tmp_path / "5")
    if forgery == "missing":
        (tmp_path / "4").unlink()
    with pytest.raises(OSError, match="damaged"):
        reader(log.replica)


def test_a_writer_that_has_lost_its_last_segment_does_not_sign_another_one(tmp_path: Path) -> None:
    append(log := writer(tmp_path), b"step")
    log.commit()
    (tmp_path / "0").unlink()
    with pytest.raises(OSError, match="has lost segment 0"):
        writer(tmp_path)


@pytest.mark.parametrize("number", range(4))
def test_a_segment_that_was_given_up_costs_only_its_own_records(
    tmp_path: Path, number: int
) -> None:
    log = writer(tmp_path)
    for stream in "0123":
        append(log, b"step", stream)
        log.commit()
    (tmp_path / str(number)).unlink()
    log.begin_step("0")
    check_segment(log.give_up(number), "log", number, log.key)
    with pytest.raises(OSError, match="while the step was read"):
        append(log, b"it may need the lost data", "0")
    found = reader(log.replica)
    assert all(records(found, it) == [b"step"] for it in "0123" if it != str(number))
    with pytest.raises(OSError, match="damaged"):
        records(found, str(number))
