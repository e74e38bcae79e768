"""Which output and records of ended execs are kept."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.guest.supervisor.output_store import RingStore
from prism_agent.guest.supervisor.protocol import Reason, RingHeader, State
from prism_agent.sandboxes.execs.exec import Exec, request_digest
from prism_agent.sandboxes.execs.streams import follow
from prism_agent.sandboxes.execs.table import ExecTable
from tests.unit.agent.fakes import make_exec

START = sandbox_pb2.ExecStart(argv=["true"])


def header(state: State) -> RingHeader:
    return RingHeader(
        state=state,
        capacity=4096,
        head=0,
        tail=0,
        sequence=0,
        drained_head=0,
        start_s=1.0,
        exit_s=2.0,
        exit_code=0,
        signal=0,
        reason=Reason.NONE,
        error=0,
        killed=False,
    )


def start(table: ExecTable, directory: Path, output_bytes: int = 1) -> Exec:
    """Add an exec that runs and has written some output."""
    each = make_exec(directory, table.next_number, request_digest(START))
    table.add(each)
    each.save()
    Path(each.ring_path).write_bytes(b"x" * output_bytes)
    each.header = header(State.RUNNING)
    return each


def prune(table: ExecTable) -> None:
    """Prune, and wait until the old rings are deleted."""
    table.prune()
    table.removals.flush()


def end(each: Exec, removed_by_supervisor: bool = True) -> Exec:
    each.header = header(State.DRAINED)
    each.removed_by_supervisor = removed_by_supervisor
    return each


def request(number: int) -> sandbox_pb2.ExecStart:
    return sandbox_pb2.ExecStart(argv=["true"], request_id=f"rq-{number}")


def test_oldest_execs_lose_their_output_and_later_their_requests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "EXECS_KEPT_MAX", 2)
    monkeypatch.setattr(limits, "REQUESTS_KEPT_MAX", 3)
    table = ExecTable(RingStore(tmp_path))
    execs = [end(start(table, tmp_path)) for _ in range(5)]
    execs[0].readers[object()] = 0  # a client follows it
    running = start(table, tmp_path)
    prune(table)
    names = sorted(path.name for path in tmp_path.iterdir())
    assert names == ["0.records", "1.ring", "5.ring", "6.ring"]
    assert [table.find_request(request(number)) for number in (3, 4)] == [None, execs[3]]
    assert table.running() == [running]
    assert ExecTable(RingStore(tmp_path)).next_number == 7


def test_records_of_old_execs_and_of_those_that_never_ran_leave_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "EXECS_KEPT_MAX", 2)
    monkeypatch.setattr(limits, "REQUESTS_KEPT_MAX", 20)
    table = ExecTable(RingStore(tmp_path))
    for _ in range(100):
        end(start(table, tmp_path))
        prune(table)
    assert len(list(tmp_path.glob("*.records"))) <= 3
    table.drop(start(table, tmp_path))
    numbers = [each.record.number for each in ExecTable(RingStore(tmp_path)).all()]
    assert numbers == list(range(81, 101))


def test_no_output_is_deleted_while_a_changed_record_is_unwritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: Exec) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(limits, "EXECS_KEPT_MAX", 1)
    table = ExecTable(RingStore(tmp_path))
    execs = [end(start(table, tmp_path)) for _ in range(3)]
    execs[0].record.settled = True
    with monkeypatch.context() as full:
        full.setattr(Exec, "save", refuse)
        table.save(execs[0])
        prune(table)
        assert all(Path(each.ring_path).exists() for each in execs)
    prune(table)
    assert [Path(each.ring_path).exists() for each in execs] == [False, False, True]
    # A restarted agent knows that the exec ran.
    assert ExecTable(RingStore(tmp_path)).get("ex-1").record.settled


def test_long_command_is_truncated_when_its_output_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "EXECS_KEPT_MAX", 1)
    table = ExecTable(RingStore(tmp_path))
    execs = [start(table, tmp_path) for _ in range(3)]
    for each, argv in zip(execs, (["sh", "-c", "x" * 100_000], [""] * 1000, ["y"]), strict=True):
        each.record.argv = argv
        each.save()
        end(each)
    table.next_number = 16  # files are rewritten when a new one begins
    prune(table)
    for known in (table, ExecTable(RingStore(tmp_path))):
        long, many, last = (each.record.argv for each in known.all())
        assert long[:2] == ["sh", "-c"]
        assert long[2].startswith("xxx")
        assert long[2].endswith("x…")
        assert max(len("".join(long)), len(many)) < 300
        assert last == ["y"]
        found = known.find_request(request(1))
        assert found is not None
        assert found.record.exec_id == "ex-1"
    assert max(path.stat().st_size for path in tmp_path.glob("*.records")) < 3000


def test_output_is_deleted_when_all_of_it_exceeds_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "EXECS_BYTES_MAX", 300_000)
    table = ExecTable(RingStore(tmp_path))
    execs = [end(start(table, tmp_path, 128 * 1024)) for _ in range(3)]
    prune(table)
    assert [Path(each.ring_path).exists() for each in execs] == [False, True, True]
    table.drop(execs[1])
    execs.append(end(start(table, tmp_path, 128 * 1024)))
    prune(table)
    assert [Path(each.ring_path).exists() for each in execs] == [False, False, True, True]


def test_half_written_record_leaves_the_previous_one_valid(tmp_path: Path) -> None:
    table = ExecTable(RingStore(tmp_path))
    each = end(start(table, tmp_path))
    with (tmp_path / "0.records").open("ab") as file:
        file.write(b'\n1 {"version":1,"exec_id":"ex-')
    assert ExecTable(RingStore(tmp_path)).get("ex-1").record == each.record
    each.record.settled = True
    each.save()
    assert ExecTable(RingStore(tmp_path)).get("ex-1").record.settled

    # The exec of an unreadable record may run, so its number is not used again.
    (tmp_path / "0.records").write_bytes(b'\n1 {"version":1')
    again = ExecTable(RingStore(tmp_path))
    assert again.all() == []
    assert again.next_number == 2


@pytest.mark.parametrize(("after_sequence", "sequences"), [(0, [7]), (7, [])])
async def test_a_client_learns_that_output_which_it_lacks_was_deleted(
    tmp_path: Path, after_sequence: int, sequences: list[int]
) -> None:
    exec_ = end(start(ExecTable(RingStore(tmp_path)), tmp_path))
    exec_.header = replace(header(State.DRAINED), sequence=7)
    os.unlink(exec_.ring_path)
    *outputs, last = [it async for it in follow(Mock(ended=False), exec_, after_sequence)]
    assert [sandbox_pb2.ExecResponse.FromString(it).output.sequence for it in outputs] == sequences
    assert last.HasField("exit")
