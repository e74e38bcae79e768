"""Each call outlasts each sequence of temporary faults (docs/adr/0285).

The model: a call ends with the first answer that is not a temporary fault, or at its timeout.
"""

import random
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from google.rpc import code_pb2, status_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_client import AsyncFiles, AsyncPrism, AsyncSandbox, Submission
from prism_client.aio.connection import Connection
from prism_client.aio.operations import files
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.sandbox import reference_of
from prism_client.config import ClientConfig
from prism_contract import errors, limits
from prism_contract.causes import KNOWN_RECOVERIES, Condition
from prism_contract.errors import SandboxRestoredError
from prism_contract.rpc.channels import extra_metadata
from prism_contract.rpc.status import RemoteError
from tests.rigs.fakes.prism import BROKEN, WAIT_S, FakePrism
from tests.rigs.seeds import more

_LONG_RECOVERY = Condition("a", "SCHEDULED", "NODE_LOST").explain(errors.DeadlineError("late"))
_LONG_RECOVERY.retry_after_s = 0
TEMPORARY = (
    BROKEN,
    _LONG_RECOVERY,
    RemoteError(status_pb2.Status(code=code_pb2.CANCELLED, message="the server stops")),
    errors.NoLeaderError("there is an election", retry_after_s=0),
    errors.OutcomeUnknownError("the control node stops"),
    errors.NodeUnreachableError("the node was removed"),
    errors.SandboxSavedError("the sandbox moves to another node"),
    errors.TooManyCallsError("too many calls wait for lost nodes", retry_after_s=0),
    errors.NotFoundError("its replicas are away", reason="HISTORY_UNREACHABLE", retry_after_s=0),
    errors.WrongStateError("the store is away", reason="OBJECT_STORE_FAILED", retry_after_s=0),
)
FINAL = (
    errors.WrongStateError("access is denied", reason="OBJECT_STORE_FAILED"),
    SandboxRestoredError("sandbox a was restarted"),
    errors.SandboxGoneError("lost", reason="SANDBOX_LOST"),
    errors.DiskFullError("the disk of the sandbox is full"),
)
CALLS: dict[str, Callable[[AsyncSandbox, Path], Awaitable[Any]]] = {
    "Exec": lambda it, _: it.exec(["true"]),
    "ReadFile": lambda it, _: it.files.read("a"),
    "WriteFile": lambda it, _: it.files.write("a", "text"),
    "StatFile": lambda it, _: it.files.stat("/workspace"),
    "ReadArchive": lambda it, path: it.files.download("/workspace", path),
    "WriteArchive": lambda it, path: it.files.upload(path, "/workspace"),
    "ListChanges": lambda it, _: it.diff(),
}
METHODS = [it if it in ("Exec", "ReadFile", "WriteArchive") else more(it) for it in CALLS]


@pytest.fixture
async def sandbox(
    fake: FakePrism, config: ClientConfig, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[AsyncSandbox]:
    monkeypatch.setattr(limits, "RECONNECT_MIN_S", 0.001)
    monkeypatch.setattr(limits, "RECONNECT_MAX_S", 0.001)
    monkeypatch.setattr("prism_client.aio.streams.execs._SAVED_PAUSE_S", 0)
    connection = Connection(replace(config, timeout_s=100, connect_timeout_s=100))
    yield AsyncSandbox(connection, fake.put("a"))
    await connection.close()


@pytest.mark.parametrize("method", METHODS)
async def test_a_call_ends_with_the_first_answer_that_is_no_temporary_fault(
    fake: FakePrism, sandbox: AsyncSandbox, method: str, tmp_path: Path
) -> None:
    for seed, last in enumerate((None, *FINAL)):
        fake.fail(method, *random.Random(seed).sample(TEMPORARY, len(TEMPORARY)))
        fake.fail(method, *filter(None, [last]))
        with pytest.raises(errors.PrismError) if last else nullcontext() as caught:
            await CALLS[method](sandbox, tmp_path)
        assert (caught and caught.value.reason) == (last and last.reason)
        assert not fake.failures[method]


@pytest.mark.parametrize("method", CALLS)
async def test_a_fault_that_stays_ends_a_call_at_its_timeout(
    fake: FakePrism, sandbox: AsyncSandbox, method: str, tmp_path: Path
) -> None:
    connection = sandbox._connection  # noqa: SLF001
    connection.timeout_s = 0.2
    connection.config = replace(connection.config, sandbox_wait_s=0.0)
    fake.fail(method, *[errors.NodeUnreachableError("silent")] * 1000)
    with pytest.raises(errors.PrismError) as caught:
        await CALLS[method](sandbox, tmp_path)
    assert caught.value.retry == "repeat"


@pytest.mark.parametrize("error", TEMPORARY, ids=lambda it: it.reason)
def test_other_clients_are_told_to_repeat_the_call(error: errors.PrismError) -> None:
    assert error.retry == "repeat"


async def test_the_time_to_connect_begins_when_the_connection_is_lost(
    fake: FakePrism, sandbox: AsyncSandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call has waited long for a recovery, and then its control node dies."""
    clock = type("Clock", (), {"monotonic": lambda: 200 if fake.requests("GetSandbox") else 0})
    monkeypatch.setattr("prism_client.failures.time", clock)
    refused = status_pb2.Status(code=code_pb2.UNAVAILABLE, message="failed to connect")
    fake.fail("GetSandbox", BROKEN, RemoteError(refused))
    request = sandbox_pb2.GetSandboxRequest(sandbox=sandbox.id)
    await vars(sandbox)["_connection"].call(lambda it: it.sandboxes.GetSandbox, request, 600)


async def test_a_lost_response_to_a_removal_is_not_blamed_on_a_submission(fake: FakePrism) -> None:
    fake.fail("RemoveFile", BROKEN, errors.NotFoundError("it is gone", reason="FILE_NOT_FOUND"))
    submission = Submission(
        "ready", "", files={}, directories=[], removed=["/workspace/a"], ignored=[]
    )
    async with AsyncPrism(fake.address) as prism, prism.create_grader(submission):
        assert not fake.failures["RemoveFile"]


@pytest.mark.parametrize("path", ["/a/tests", "//a/tests"])
async def test_a_grader_keeps_the_directories_above_its_mounts(
    fake: FakePrism, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    """A node refuses to remove them."""
    monkeypatch.setattr(AsyncFiles, "remove", remove := AsyncMock())
    removed = ["/a", "/a/b", "/a/b/c", "/a/tests", "/a/tests/t"]
    submission = Submission("ready", "", files={}, directories=[], removed=removed, ignored=[])
    volumes = {"answers": path}
    async with AsyncPrism(fake.address) as prism, prism.create_grader(submission, volumes=volumes):
        remove.assert_called_once_with("/a/b", recursive=True)
    remove.reset_mock()
    mounts = ["snapshot://task:/a/tests"]
    async with AsyncPrism(fake.address) as prism, prism.create_grader(submission, mounts=mounts):
        remove.assert_called_once_with("/a/b", recursive=True)


async def test_a_submission_refuses_to_exclude_the_root(sandbox: AsyncSandbox) -> None:
    with pytest.raises(errors.InvalidArgumentError, match="exclude"):
        await sandbox.submission("ready", ["/workspace"], exclude=["/"])


async def test_a_grader_leaves_out_the_changes_below_an_inherited_mount(
    fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(AsyncFiles, "remove", remove := AsyncMock())
    spec = sandbox_pb2.SandboxSpec(mounts=[sandbox_pb2.Mount(image="tests", path="/a/tests")])
    submission = Submission(
        "ready",
        "",
        files={},
        directories=[],
        removed=["/a/b", "/a/tests/t"],
        ignored=[],
        settings=spec.SerializeToString(),
    )
    async with AsyncPrism(fake.address) as prism, prism.create_grader(submission):
        remove.assert_called_once_with("/a/b", recursive=True)


@pytest.mark.parametrize("method", ["StatFile", "ReadFile", "WriteFile"])
async def test_a_call_that_a_full_server_has_refused_is_repeated(
    fake: FakePrism,
    sandbox: AsyncSandbox,
    method: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("prism_contract.rpc.status._SERVER_FULL_RETRY_S", 0)
    monkeypatch.setattr("tests.rigs.fakes.prism.DETAILS_KEY", "unknown-bin")  # it has no details
    text = "too many calls are in progress: retry later"
    fake.fail(
        method, RemoteError(status_pb2.Status(code=code_pb2.RESOURCE_EXHAUSTED, message=text))
    )
    await CALLS[method](sandbox, tmp_path)
    assert len(fake.requests(method)) == 2


async def _chunks() -> AsyncIterator[bytes]:
    yield b"text"


@pytest.mark.parametrize("is_stream", [False, True])
async def test_a_write_that_gets_no_answer_ends_at_its_timeout(
    fake: FakePrism, sandbox: AsyncSandbox, is_stream: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_over = threading.Event()
    monkeypatch.setattr(fake, "WriteFile", lambda *_: is_over.wait(WAIT_S), raising=False)
    reference = reference_of(sandbox)
    reference.connection.timeout_s = 0.3
    write: Awaitable[object]
    if is_stream:
        write = files.write_stream(reference, sandbox_pb2.WriteFileRequest(path="a"), _chunks())
    else:
        write = files.write(reference, "a", b"text")
    with pytest.raises(errors.PrismError) as caught:
        await write
    is_over.set()
    assert caught.value.reason == "STALLED"


@pytest.mark.parametrize("method", ["ReadFile", "ReadArchive"])
async def test_a_streamed_read_sends_the_known_recoveries_and_leaks_none(
    fake: FakePrism, sandbox: AsyncSandbox, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent = []

    async def stream(*_: object, **__: object) -> AsyncIterator[Any]:
        sent.append(dict(extra_metadata.get()).get(KNOWN_RECOVERIES))
        yield sandbox_pb2.ReadFileResponse(data=b"text")

    reference = SandboxRef(reference_of(sandbox).connection, fake.put("b", recoveries=2))
    monkeypatch.setattr(reference.connection, "stream", stream)
    is_file = method == "ReadFile"
    parts = files.read_stream(reference, "a") if is_file else files.read_archive(reference, "a", "")
    async for _ in parts:
        assert not extra_metadata.get()
    assert sent == ["2"]
