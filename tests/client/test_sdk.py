"""The SDK against a fake control plane: commands, results, errors and cleanup."""

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest
from prism.history.v1 import history_pb2
from prism.image.v1 import image_pb2
from prism.node.v1 import node_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import (
    AsyncPrism,
    AsyncSandbox,
    ClientError,
    ExecError,
    FileEvent,
    InvalidArgumentError,
    NotFoundError,
    OutputTooLargeError,
    PermissionDeniedError,
    Prism,
    QuotaExceededError,
    Sandbox,
    SandboxGoneError,
    SandboxInfo,
    UnauthenticatedError,
    UnreachableError,
)
from prism_client.aio.connection import Connection
from prism_client.aio.operations.batches import split_into_chunks
from prism_client.aio.operations.waking import ensure_running
from prism_client.aio.results import ExecTimeoutError, Result, check_cluster_faults
from prism_client.aio.volumes import AsyncVolumes
from prism_client.aio.watching import READY, wait_until
from prism_client.config import ClientConfig
from prism_client.ports import WAKE
from prism_contract import errors
from tests.rigs.fakes.execs import PROGRAMS
from tests.rigs.fakes.prism import FakePrism
from tests.rigs.programs import run_program
from tests.rigs.waiting import wait_for

ROOT = Path(__file__).parents[2]


@pytest.fixture(autouse=True)
def _use_fake(fake: FakePrism, monkeypatch: pytest.MonkeyPatch) -> None:
    fake.put("web")
    monkeypatch.setenv("PRISM_API", fake.address)
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}{os.pathsep}{ROOT / 'proto'}")


@pytest.fixture
def prism(fake: FakePrism) -> Iterator[Prism]:
    with Prism(fake.address, request_timeout=30) as prism:
        yield prism


async def test_create_waits_for_a_node_that_joins_only_if_asked(fake: FakePrism) -> None:
    fake.at_create.update(reason="NO_SUITABLE_NODE", message="no node can run it")
    with pytest.raises(ClientError, match="sandbox mine: no node can run it") as error:
        await AsyncSandbox.create(name="mine")
    assert error.value.reason == "NO_SUITABLE_NODE"
    async with AsyncSandbox.create(name="mine", wait_for_node=True) as sandbox:
        copies = await sandbox.fork(name="copy", wait_for_node=True)
    assert len(copies) == 1


async def test_sandbox_is_deleted_at_the_end_of_the_block(fake: FakePrism) -> None:
    async with AsyncSandbox.create(name="mine", ttl="1h30m") as sandbox:
        await sandbox.update(reserved_cpu=0.5)
    assert fake.requests("CreateSandbox")[0].spec.ttl.seconds == 5400
    assert fake.requests("UpdateSandbox")[0].limits == pb.Limits(reserved_cpu_millicores=500)
    assert [each.sandbox for each in fake.requests("DeleteSandbox")] == [sandbox.id]


async def test_an_update_checks_its_options_as_a_create_does(fake: FakePrism) -> None:
    async with AsyncSandbox.create() as sandbox:
        for wrong in ({"processes": 1}, {"processes": 2**31}, {"memory": 2**64}):
            with pytest.raises(InvalidArgumentError) as error:
                await sandbox.update(**cast("Any", wrong))
            assert error.value.field in wrong
        await sandbox.update(allow=[], labels={"team": ""})
    (request,) = fake.requests("UpdateSandbox")
    assert request.network == pb.Network(mode=pb.NETWORK_MODE_EGRESS)
    assert request.labels == {"team": ""}
    assert not request.HasField("limits")


async def test_a_session_of_none_is_no_session(fake: FakePrism) -> None:
    async with AsyncSandbox.create() as sandbox:
        await sandbox.exec(["true"], session=cast("Any", None))
    assert fake.requests("Exec")[0].argv == ["true"]


@pytest.mark.parametrize("exit_code", [0, 137])
def test_a_command_that_has_succeeded_is_not_said_to_have_timed_out(exit_code: int) -> None:
    with pytest.raises(ExecTimeoutError, match="could not measure") as error:
        check_cluster_faults(Result(exit_code, reason="NODE_OVERLOADED"), 5)
    assert ("longer than 5 s" in error.value.message) == bool(exit_code)


async def test_result_has_the_output_and_the_exit_status() -> None:
    sandbox = await AsyncSandbox.connect("web")
    result = await sandbox.exec(["both"])
    assert result.exit_code == 0
    assert result.stdout == "out \ufffd\0\n"
    assert result.stderr == "err\n"
    with pytest.raises(ExecError, match="status 7: 5") as caught:
        await sandbox.exec(["count"], check=True)
    assert caught.value.result.stdout == "1\n2\n3\n4\n5\n"
    with pytest.raises(ExecError, match=r"^the command ended with status 3$"):
        await sandbox.exec(["exit", "3"], check=True)
    assert not result.is_truncated
    # A limit keeps the end of each stream.
    assert (await sandbox.exec(["count"], output_limit=4)).stdout == "4\n5\n"
    result = await sandbox.exec(["both"], output_limit=4)
    assert result.stdout_bytes == b" \xff\0\n"
    assert result.stderr_bytes == b"err\n"
    assert result.is_truncated


async def test_output_is_cut_only_if_the_caller_has_set_a_limit(
    fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_client.aio.exec.OUTPUT_LIMIT_BYTES", 4)
    async with AsyncPrism(fake.address) as prism:
        sandbox = await prism.create()
        assert (await sandbox.exec(["echo", "abc"])).stdout == "abc\n"
        with pytest.raises(OutputTooLargeError) as caught:
            await sandbox.exec(["echo", "abcd"], check=True)
        assert caught.value.result.stdout == "bcd\n"
        assert caught.value.result.is_truncated
        with pytest.raises(OutputTooLargeError):
            await (await sandbox.start_exec(["echo", "abcd"])).wait()
        with pytest.raises(OutputTooLargeError):
            await sandbox.exec(["cat"], input="abcde")
        with pytest.raises(ExecError, match="status 7"):
            await sandbox.exec(["count"], check=True)
        assert (await sandbox.exec(["echo", "abcd"], output_limit=4)).is_truncated
        monkeypatch.setitem(PROGRAMS, "codex", PROGRAMS["echo"])
        with pytest.raises(OutputTooLargeError):
            await sandbox.run_agent(["codex", "exec"], "abcd")
        assert (await sandbox.run_agent(["codex", "exec"], "abcd", output_limit=3)).stdout == "cd\n"


async def test_several_tasks_can_wait_for_a_command(fake: FakePrism) -> None:
    process = await (await AsyncSandbox.connect("web")).start_exec(["wait"])
    *results, _ = await asyncio.gather(process.wait(), process.wait(), process.kill())
    assert [each.signal for each in results] == [signal.SIGKILL, signal.SIGKILL]


async def test_cancelled_run_kills_its_command(fake: FakePrism) -> None:
    sandbox = await AsyncSandbox.connect("web")
    running = asyncio.gather(sandbox.exec(["wait"], input="x"))
    await asyncio.to_thread(wait_for, "the command", lambda: fake.execs.get("ex-1"))
    await asyncio.to_thread(fake.execs["ex-1"].read)  # now the client knows its id
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert fake.requests("KillExec")[0].signal == signal.SIGKILL


@pytest.mark.parametrize(
    ("state", "kind"),
    [
        (pb.SANDBOX_STATE_FAILED, errors.PrismError),
        (pb.SANDBOX_STATE_DELETING, SandboxGoneError),
        (pb.SANDBOX_STATE_LOST, SandboxGoneError),
    ],
)
async def test_creation_waits_for_the_image_and_leaves_no_sandbox_if_it_fails(
    fake: FakePrism, state: pb.SandboxState, kind: type[Exception]
) -> None:
    fake.at_create = {"state": pb.SANDBOX_STATE_SCHEDULED, "reason": "PULLING_IMAGE"}
    fake.states_after_create = [state]
    with pytest.raises(kind):
        await AsyncSandbox.create("no/such:image")
    assert set(fake.sandboxes) == {"sb-web"}


async def test_creation_that_is_cancelled_again_and_again_leaves_no_sandbox(
    fake: FakePrism,
) -> None:
    fake.states_after_create = []
    creation = asyncio.gather(AsyncSandbox.create())
    fake.fail("DeleteSandbox", errors.NoLeaderError("wait", retry_after_s=0.05))
    await asyncio.to_thread(fake.wait_for_call, "WatchSandboxes")
    while not creation.done():  # as the scopes of anyio do
        creation.cancel()
        await asyncio.sleep(0)
    assert set(fake.sandboxes) == {"sb-web"}


async def test_lost_answer_to_a_create_makes_no_second_sandbox(fake: FakePrism) -> None:
    fake.lost_answers.append(errors.OutcomeUnknownError("lost", retry_after_s=0.01))
    async with AsyncSandbox.create():
        assert len(fake.sandboxes) == 2
    assert len({each.request_id for each in fake.requests("CreateSandbox")}) == 1


async def test_many_sandboxes_are_created_with_few_calls(fake: FakePrism) -> None:
    async with AsyncPrism(fake.address) as prism:
        created = await prism.create_many(600, name="worker")
        assert created[599].name == "worker-600"
        await prism.delete_many(created)
        assert [each.name for each in await prism.sandboxes()] == ["web"]
    assert len(fake.requests("BatchCreateSandboxes")) == 2


async def test_delete_many_names_the_region_because_an_old_id_does_not(fake: FakePrism) -> None:
    remote = SandboxInfo.from_proto(pb.Sandbox(id="sb-old", region="west"))
    async with AsyncPrism(fake.address) as prism:
        await prism.delete_many([remote, *await prism.sandboxes()])
    assert [each.sandbox for each in fake.requests("DeleteSandbox")] == ["west/sb-old", "sb-web"]


async def test_errors_of_many_sandboxes_name_the_option(
    fake: FakePrism, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusal = InvalidArgumentError("spec.limits.memory_bytes: too small")
    monkeypatch.setattr(fake, "CreateSandbox", Mock(side_effect=refusal))
    async with AsyncPrism(fake.address) as prism:
        with pytest.raises(InvalidArgumentError, match=r"^memory: too small"):
            await prism.create_many(2, memory=1)


async def test_create_many_lists_only_the_newest_if_its_watch_is_too_late(fake: FakePrism) -> None:
    for number in range(20):
        fake.put(f"old-{number}")
    fake.compacted = 1000
    async with AsyncPrism(fake.address) as prism:
        assert len(await prism.create_many(3, name="new")) == 3
    assert len(fake.requests("ListSandboxes")) == 2  # pages of two


async def test_a_create_is_repeated_while_the_cluster_is_overloaded(fake: FakePrism) -> None:
    fake.fail("CreateSandbox", errors.OverloadedError("busy", retry_after_s=0.01))
    async with AsyncSandbox.create():
        first, second = fake.requests("CreateSandbox")
        assert first.request_id == second.request_id


def test_errors_have_classes_and_reasons(fake: FakePrism, prism: Prism) -> None:
    for kind in (QuotaExceededError, PermissionDeniedError, UnauthenticatedError):
        fake.fail("CreateSandbox", kind("no"))
        with pytest.raises(kind):
            prism.create()
    for reason in ("SANDBOX_GONE", "SANDBOX_LOST", "NODE_LOST"):
        fake.breaks.append((1, errors.SandboxGoneError("it ended", reason=reason)))
        with pytest.raises(SandboxGoneError) as gone:
            prism.connect("web").exec(["count"])
        assert gone.value.reason == reason
    with pytest.raises(NotFoundError):
        prism.connect("nothing")
    with pytest.raises(UnreachableError, match="no answer from"):
        Prism("127.0.0.1:1", request_timeout=0.05).sandboxes()
    kept = image_pb2.NodeFailure(code=7, reason="IMAGE_SHARED", message="it is shared")
    fake.answers["DeleteImage"] = image_pb2.DeleteImageResponse(failures=[kept])
    with pytest.raises(PermissionDeniedError, match="it is shared"):
        prism.images.delete("127.0.0.1:9/app:1")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"color": "red"}, "no option color"),
        ({"ttl": 0}, "ttl must be above 0"),
        ({"ttl": float("inf")}, "ttl: inf is out of range"),
        ({"idle_timeout": [1]}, 'idle_timeout: [1] must be seconds, or text such as "10m"'),
        ({"memory": 1.5}, 'memory: 1.5 must be a number of bytes, or text such as "512Mi"'),
        ({"env": {"PORT": 80}}, "env: 'PORT' and 80 must both be text"),
        ({"allow": "10.0.0.1"}, "allow: '10.0.0.1' must be in a list: ['10.0.0.1']"),
    ],
)
def test_wrong_options_are_named(prism: Prism, options: dict[str, Any], message: str) -> None:
    with pytest.raises((TypeError, InvalidArgumentError), match=re.escape(message)):
        prism.create(**options)


def test_wrong_arguments_are_named(prism: Prism) -> None:
    web: Any = prism.connect("web")
    calls: list[tuple[Callable[[], object], type[Exception], str]] = [
        (lambda: web.exec(["ls", Path("/srv")]), TypeError, "command: .*Path.* must be text"),
        (lambda: web.exec(["ls"], cwd=Path("/srv")), TypeError, "cwd: PosixPath"),
        (lambda: web.files.read(Path("/srv")), TypeError, "path: PosixPath"),
        (lambda: web.files.upload("/none", "/srv"), NotFoundError, "/none: No such file"),
        (lambda: web.forward(80000).__enter__(), InvalidArgumentError, "from 1 to 65535"),
        (
            lambda: web.start_exec("ls", on_disconnect="stop"),
            InvalidArgumentError,
            '"keep" or "kill"',
        ),
        (lambda: web.start_exec(["cat"]).write("lost"), ClientError, "stdin=True"),
    ]
    for call, kind, message in calls:
        with pytest.raises(kind, match=message):
            call()


def test_text_that_is_not_unicode_is_an_error_of_prism(prism: Prism) -> None:
    sandbox = prism.connect("web")
    half = "a\ud83d"
    calls: list[tuple[str, Callable[[], object]]] = [
        ("command", lambda: sandbox.exec(f"echo {half}")),
        ("input", lambda: sandbox.exec(["echo"], input=half)),
        ("env", lambda: sandbox.exec(["env"], env={"A": half})),
        ("data", lambda: sandbox.files.write("/a", half)),
        ("path", lambda: sandbox.files.read(half)),
    ]
    for name, call in calls:
        with pytest.raises(InvalidArgumentError, match=rf"{name}: '\\ud83d' at position"):
            call()


def test_sync_iteration_can_be_left_and_continued(prism: Prism) -> None:
    with prism.connect("web").start_exec(["count"]) as process:
        first = next(iter(process.lines()))
        rest = list(process.lines())
        assert first
        assert first not in rest
        assert process.exit_code == 7


@pytest.mark.parametrize(
    "statement", ["sandbox.exec(['wait'])", "list(sandbox.start_exec(['wait']))"]
)
def test_interrupt_ends_a_call(fake: FakePrism, statement: str) -> None:
    code = f"from prism_client import Sandbox\nsandbox = Sandbox.connect('web')\n{statement}"
    process = subprocess.Popen([sys.executable, "-c", code], stderr=subprocess.PIPE, cwd=ROOT)
    fake.wait_for_call("Exec")
    process.send_signal(signal.SIGINT)
    _, error = process.communicate(timeout=20)
    assert b"KeyboardInterrupt" in error


async def test_changes_of_files_are_reported_after_a_broken_connection(fake: FakePrism) -> None:
    created = pb.FileEvent(type=pb.FILE_EVENT_TYPE_CREATED, path="/w/a", is_directory=True)
    moved = pb.FileEvent(type=pb.FILE_EVENT_TYPE_MOVED, path="/w/b", old_path="/w/a")
    fake.inside("w").mkdir()
    fake.watches.append(([created, moved], errors.StoppingError("the server stops")))
    fake.watches.append(([], errors.SandboxGoneError("the sandbox ended")))
    sandbox = await AsyncSandbox.connect("web")
    async with sandbox.files.watch("w", recursive=True) as watch:
        changes = [await anext(aiter(watch)) for _ in range(3)]
        with pytest.raises(SandboxGoneError):
            await anext(aiter(watch))
    assert changes == [
        FileEvent("created", "/w/a", is_directory=True),
        FileEvent("moved", "/w/b", "/w/a"),
        FileEvent("overflow", "/workspace/w", is_directory=True),
    ]


async def test_wait_for_a_change_can_time_out_and_be_repeated(fake: FakePrism) -> None:
    created = pb.FileEvent(type=pb.FILE_EVENT_TYPE_CREATED, path="/w/a")
    fake.file_gate.clear()
    fake.watches.append(([created], None))
    sandbox = await AsyncSandbox.connect("web")
    async with sandbox.files.watch("/w") as watch:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(aiter(watch)), 0.05)
        fake.file_gate.set()
        assert [change async for change in watch] == [FileEvent("created", "/w/a")]


def run_python(code: str) -> tuple[str, str]:
    """Return the output and the errors of a program."""
    ended = run_program(sys.executable, "-W", "always", "-c", code, timeout_s=60)
    return ended.stdout, ended.stderr


def test_forked_process_gets_an_explanation() -> None:
    code = """
import os
from prism_client import ClientError, Sandbox
web = Sandbox.connect("web")
if os.fork() == 0:
    works = (lambda: Sandbox.connect("web"), lambda: web.exec("x"), lambda: web.start_exec("x"))
    for work in works:
        try:
            work()
        except ClientError as error:
            print(error.reason, flush=True)
    os._exit(0)
os.wait()
"""
    assert run_python(code)[0] == "FORKED\n" * 3


def test_program_can_use_several_event_loops_and_end_with_open_objects() -> None:
    code = """
import asyncio
from prism_client import AsyncSandbox, Sandbox
async def first():
    box = await AsyncSandbox.create()
    await asyncio.gather(*(box.exec(["both"]) for _ in range(5)))
    return box
async def next(box):
    print((await box.exec(["both"])).exit_code)
    await box.delete()
for _ in range(3):
    kept = asyncio.run(first())
    asyncio.run(next(kept))
process = Sandbox.connect("web").start_exec(["wait"])
lines = process.lines()
"""
    assert run_python(code) == ("0\n" * 3, "")


async def test_object_of_another_running_event_loop_is_refused() -> None:
    box = await AsyncSandbox.create()

    async def use() -> None:
        await box.exec(["both"])

    with pytest.raises(ClientError, match="another event loop"):
        await asyncio.to_thread(asyncio.run, use())


def test_generated_classes_are_up_to_date() -> None:
    run_program(sys.executable, "deploy/generate_sync_client.py", "--check", cwd=ROOT)


async def test_two_event_loops_in_one_process_log_no_errors(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with AsyncSandbox.create() as first:
        second = await asyncio.to_thread(Sandbox.connect, "web")
        for _ in range(20):
            await asyncio.gather(first.exec(["both"]), asyncio.to_thread(second.exec, ["both"]))
    # Garbage of earlier tests may log something else.
    assert "PollerCompletionQueue" not in caplog.text


def test_finalizers_can_delete_sandboxes_when_the_program_ends(fake: FakePrism) -> None:
    program = """
import weakref
from prism_client import Sandbox
class Late:
    def __del__(self): sandbox.delete()
weakref.finalize(Late, int)  # one that is older than the SDK's own
sandbox = Sandbox.connect("web")
weakref.finalize(Late, sandbox.delete)
late = Late()
"""
    _, text = run_python(program)
    assert len(fake.requests("DeleteSandbox")) == 1
    assert "the program is ending" in text  # from `__del__`, which comes too late


@pytest.mark.parametrize("is_fork", [False, True])
async def test_commands_do_not_wait_for_the_start_of_their_sandbox_but_other_calls_do(
    fake: FakePrism, is_fork: bool
) -> None:
    fake.at_create = {"state": pb.SANDBOX_STATE_SCHEDULED, "node_id": "nd-1"}
    fake.states_after_create = []
    if is_fork:
        (new,) = await (await AsyncSandbox.connect("web")).fork(name="try-1")
    else:
        new = await AsyncSandbox.create(name="try-1")
    assert (await new.exec(["echo", "a"])).stdout == "a\n"
    assert fake.requests("Exec")[-1].wait_ready
    assert not fake.requests("WatchSandboxes")

    async def fail() -> None:
        await asyncio.to_thread(fake.wait_for_call, "WatchSandboxes")
        assert not [each for each in fake.requests("GetSandbox") if each.sandbox == new.id]
        fake.put("try-1", pb.SANDBOX_STATE_FAILED)

    info, _ = await asyncio.gather(new.info(), fail())
    assert info.state == "FAILED"
    await new.delete()


async def test_wait_continues_after_the_changes_that_the_server_has_forgotten(
    fake: FakePrism,
) -> None:
    sandbox = fake.put("old", pb.SANDBOX_STATE_PENDING)
    fake.compacted = fake.put("other").revision

    async def start() -> None:
        await asyncio.to_thread(fake.wait_for_call, "WatchSandboxes", 2)
        assert fake.requests("WatchSandboxes")[1].revision == fake.compacted
        fake.put("old")

    found, _ = await asyncio.gather(wait_until(Connection.shared(), sandbox, READY), start())
    assert found.state == READY


async def test_a_cancelled_create_many_leaves_no_sandbox(fake: FakePrism) -> None:
    fake.answer_gate.clear()
    async with AsyncPrism(fake.address) as prism, asyncio.TaskGroup() as group:
        creating = group.create_task(prism.create_many(2, name="worker"))
        await asyncio.to_thread(fake.wait_for_call, "BatchCreateSandboxes")
        creating.cancel()
        fake.answer_gate.set()
    assert len(fake.requests("BatchDeleteSandboxes")[0].requests) == 2


def test_chunks_have_a_limited_number_of_items_and_bytes() -> None:
    assert list(split_into_chunks([1, 1, 1], 2)) == [[0, 1], [2]]
    assert list(split_into_chunks([2**20, 2**20, 1], 500)) == [[0, 1], [2]]


def test_values_of_a_newer_cluster_are_no_error(fake: FakePrism, prism: Prism) -> None:
    unknown: Any = 99
    fake.put("web", spec=pb.SandboxSpec(on_node_loss=unknown))
    fake.steps = [history_pb2.Step(kind=unknown)]
    assert prism.sandboxes()[0].on_node_loss == "99"
    assert prism.history("web")[0].kind == "99"


def test_warm_raises_the_error_of_its_callback(fake: FakePrism, prism: Prism) -> None:
    node = node_pb2.Node(name="one", state=node_pb2.NODE_STATE_READY, pulls_images=True)
    fake.answers["ListNodes"] = node_pb2.ListNodesResponse(nodes=[node])
    with pytest.raises(BrokenPipeError):
        prism.images.warm(["app"], on_result=Mock(side_effect=BrokenPipeError))


@pytest.mark.parametrize(
    ("state", "reason", "next_state"),
    [
        (pb.SANDBOX_STATE_PAUSED, "RESUME_FAILED", pb.SANDBOX_STATE_PAUSED),
        (pb.SANDBOX_STATE_STOPPING, "", pb.SANDBOX_STATE_STOPPED),
    ],
)
async def test_a_request_wakes_a_sandbox_that_is_stopping_or_has_failed_to_resume(
    fake: FakePrism, config: ClientConfig, state: int, reason: str, next_state: int
) -> None:
    record = fake.put("web", state, reason=reason, spec=pb.SandboxSpec(labels=WAKE))
    fake.put("web", next_state)
    connection = Connection(config)
    await ensure_running(connection, record)
    await connection.close()
    assert fake.sandboxes["sb-web"].state == READY


def test_a_name_that_only_begins_several_other_names_is_not_found(fake: FakePrism) -> None:
    fake.fail("GetSandbox", errors.AmbiguousError("'web' is the prefix of more than one sandbox"))
    with Prism(fake.address) as prism, pytest.raises(NotFoundError, match="no sandbox 'web'"):
        prism.connect("web")


@pytest.mark.parametrize("size", [2**63, -(2**64)])
async def test_a_huge_size_of_a_volume_is_an_invalid_argument(size: int) -> None:
    with pytest.raises(InvalidArgumentError, match="size: out of range"):
        await AsyncVolumes(Mock()).create("data", size=size)
