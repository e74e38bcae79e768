"""The agent checks each message of a worker, and serves only what its job was granted."""

import dataclasses
import errno
import os
import pickle
import threading
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from prism.history.v1 import history_pb2

import prism_agent.node.parts  # noqa: F401 - declares all jobs
from prism_agent.data.chunks.grants import NewBlob
from prism_agent.data.chunks.store import ChunkStore
from prism_agent.data.disks.snapshot_disk import FilesExceedDiskError, SlowCopyError
from prism_agent.data.images.grants import LayerAccess
from prism_agent.data.snapshots.filling import NewDisk
from prism_agent.data.snapshots.snapshot import SnapshotQuotaError, SourceDisk, SourceDiskForm
from prism_agent.data.workers import channel, jobs, monitor
from prism_agent.data.workers.allowance import check_allowance
from prism_agent.data.workers.channel import MESSAGE_BYTES_MAX, EndBlock, Part, Request, Result
from prism_agent.data.workers.failures import Failure, UnexpectedError
from prism_agent.data.workers.grants import OpenFile, Progress
from prism_agent.data.workers.jobs import encode, job
from prism_agent.data.workers.runner import JobRunner, WorkerLostError
from prism_contract.limits import GIB

pytestmark = pytest.mark.usefixtures("no_workers")


def framed(message: object) -> bytes:
    data = message if isinstance(message, bytes) else msgspec.msgpack.encode(message)
    return len(data).to_bytes(4) + data


def asking(name: str, *arguments: object, subject: str = "") -> bytes:
    return framed(Request(name, subject, encode(arguments)))


DRAFT = asking("NewBlob.drafting")
LIES = {
    "empty": framed(b""),
    "pickle": framed(pickle.dumps(os.getpid)),
    "too large": (MESSAGE_BYTES_MAX + 1).to_bytes(4),
    "too deep": framed(Result(msgspec.Raw(b"\x91" * 100_000 + b"\xc0"))),
    "another result": framed(Result(encode(7))),
    "invalid protobuf": framed(Result(encode(b"\xff"))),
    "a part of no stream": framed(Part(encode(b""))),
    "a huge error": framed(Failure(["OSError"], "a" * 100_000)),
    "not granted": asking("DiskAccess.open"),
    "no request": asking("NewBlob.__init__", None, None),
    "another layer": asking("LayerAccess.mount", subject="other"),
    "another argument": asking("NewBlob.count", "7"),
    "more arguments": asking("NewBlob.count", 7, 7),
    "a path for an id": DRAFT + asking("NewBlob.keep", "../" + "a" * 64),
    "no draft": asking("NewBlob.keep", "a" * 64),
    "a block twice": DRAFT + DRAFT,
    "no block": framed(EndBlock("NewBlob.drafting", "")),
}


@job()
def send(data: bytes, _blob: NewBlob, _layer: LayerAccess) -> history_pb2.Step:
    """Send some bytes, and then a valid result."""
    check_allowance(GIB)
    connection = jobs.current_agent.get().link.socket
    connection.sendall(data + framed(Result(encode(history_pb2.Step(number=7)))))
    while connection.recv(4096):
        pass
    return history_pb2.Step()


@pytest.mark.parametrize("lie", LIES)
def test_a_worker_that_sends_an_invalid_message_is_killed(tmp_path: Path, lie: str) -> None:
    outside = Mock(blob="own")
    grants = NewBlob(ChunkStore(tmp_path), outside.hold), LayerAccess(outside)
    runner = JobRunner("red")
    assert runner.call(send, DRAFT, *grants).number == 7
    with pytest.raises(WorkerLostError, match="sent an invalid message"):
        runner.call(send, LIES[lie], *grants)
    assert runner.worker is not None
    assert not runner.worker.charge.memory_bytes()
    assert not outside.mock_calls
    assert not [*tmp_path.glob("*/*")]


@job()
def trickle(first: bytes, repeated: bytes) -> Iterator[bytes]:
    check_allowance(GIB)
    yield b""
    connection = jobs.current_agent.get().link.socket
    connection.sendall(first)
    while not threading.Event().wait(0.01):
        connection.sendall(repeated)


def test_a_worker_that_trickles_a_large_message_takes_no_memory_and_is_killed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    next(stream := JobRunner("red").stream(trickle, MESSAGE_BYTES_MAX.to_bytes(4), b"a"))
    monkeypatch.setattr(channel, "MESSAGE_TIMEOUT_S", 0.1)
    tracemalloc.start()
    try:
        with pytest.raises(WorkerLostError, match="sent an invalid message"):
            next(stream)
        assert tracemalloc.get_traced_memory()[1] < MESSAGE_BYTES_MAX // 2
    finally:
        tracemalloc.stop()


def test_a_worker_cannot_keep_a_job_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    part = framed(Part(encode(b"")))
    monkeypatch.setattr(monitor, "CANCEL_TIMEOUT_S", 0.1)
    next(stream := JobRunner("red").stream(trickle, b"", part))
    with pytest.raises(WorkerLostError):
        stream.close()
    monkeypatch.setattr(channel, "JOB_TIMEOUT_S", 0.1)
    with pytest.raises(WorkerLostError):
        list(JobRunner("red").stream(trickle, b"", part))


@job()
def link(disk: NewDisk, path: bytes, name: bytes) -> None:
    check_allowance(GIB)
    disk.add_symlink(path, name, b"..")


def test_the_agent_makes_links_only_on_the_granted_disk(tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    disk = NewDisk(top := os.open(tmp_path / "disk", os.O_RDONLY))
    JobRunner("red").call(link, disk, b".", b"up")
    for path, name in ((b"..", b"a"), (b"up", b"a"), (b".", b"../a")):
        with pytest.raises((OSError, WorkerLostError)):
            JobRunner("red").call(link, disk, path, name)
    os.close(top)
    assert os.listdir(tmp_path) == ["disk"]


@job()
def report(progress: Progress | None) -> None:
    check_allowance(GIB)
    (progress or Progress.stub()).report(7)


def test_a_grant_ends_with_its_job() -> None:
    runner = JobRunner("red")
    reported = list[int]()
    runner.call(report, Progress(reported.append))
    with pytest.raises(WorkerLostError, match="sent an invalid message"):
        runner.call(report, None)
    assert reported == [7]


@job()
def send_back(file: OpenFile) -> None:
    check_allowance(GIB)
    os.write(descriptor := file.duplicate(), b"hello")
    link = jobs.current_agent.get().link
    link.send(Request("OpenFile.duplicate", "", encode(())), [descriptor])
    os.close(link.receive()[1][0])


def test_descriptors_go_only_from_the_agent_to_a_worker() -> None:
    reading, writing = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    JobRunner("red").call(send_back, OpenFile(writing))
    os.close(writing)
    with open(reading, "rb", buffering=0) as pipe:
        assert [pipe.read(9), pipe.read(9)] == [b"hello", b""]


ERRORS = (
    OSError(errno.ENOENT, "it is gone", b"a/\xff"),
    SnapshotQuotaError("full", field="name", retry_after_s=2, metadata={"origin": "sandbox"}),
    FilesExceedDiskError("too many"),
)


@job()
def fail(number: int) -> None:
    check_allowance(GIB)
    raise ERRORS[number]


def test_errors_keep_their_classes_and_their_data() -> None:
    for number, expected in enumerate(ERRORS):
        with pytest.raises(type(expected)) as raised:
            JobRunner("red").call(fail, number)
        assert str(raised.value) == str(expected)
        assert vars(raised.value).items() >= vars(expected).items()
    with pytest.raises(SlowCopyError):
        JobRunner("red").call(report, Progress(Mock(side_effect=SlowCopyError)))
    with pytest.raises(UnexpectedError, match="IndexError"):
        JobRunner("red").call(fail, len(ERRORS))
    assert type(Failure(["SystemExit"], "").to_error()) is UnexpectedError


@job()
def wait_for_stop(stop: threading.Event, progress: Progress) -> None:
    report(progress)
    while not stop.is_set():
        stop.wait(0.01)


def test_a_job_learns_that_it_was_cancelled() -> None:
    stop = threading.Event()
    JobRunner("red").call(wait_for_stop, stop, Progress(lambda _: stop.set()))


def untyped_parts(value: object) -> Iterator[object]:
    """Yield the parts of a result of `msgspec.inspect` that are not data of a known type."""
    if isinstance(value, msgspec.inspect.CustomType):
        if not hasattr(value.cls, "FromString"):
            yield value.cls
    elif isinstance(value, msgspec.inspect.AnyType):
        yield value
    elif isinstance(value, msgspec.Struct | tuple):
        for each in value if isinstance(value, tuple) else msgspec.structs.astuple(value):
            yield from untyped_parts(each)


def test_all_jobs_and_requests_have_types_that_can_be_sent() -> None:
    """Small calls encode nothing, so most other tests would not notice a wrong annotation."""
    kinds = [it.result_type for it in jobs.JOBS.values()]
    for each in jobs.REQUESTS.values():
        kinds.append(each.arguments_type)
        if each.result_type is not jobs.Descriptor:
            kinds.append(each.result_type)
    assert not [*untyped_parts(msgspec.inspect.multi_type_info(kinds))]
    kinds = [*jobs.FORMS.values(), *(it.arguments_type for it in jobs.JOBS.values())]
    for kind in {*untyped_parts(msgspec.inspect.multi_type_info(kinds))} - {Path, *jobs.FORMS}:
        assert kind in jobs.Grant.__subclasses__()
    assert len(SourceDiskForm.__struct_fields__) == len(dataclasses.fields(SourceDisk))
