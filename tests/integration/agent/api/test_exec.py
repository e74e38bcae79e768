"""Execs in a sandbox, through the agent's API.

What holds for every runtime is tested in `test_every_runtime.py`.
"""

import asyncio
from typing import Any

import grpc
import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_common.rpc.status import from_rpc_error
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.shared_fixtures import SHARED_LOOP

pytestmark = SHARED_LOOP


async def test_argv_is_not_interpreted_by_a_shell(agent: AgentProcess, sandbox: str) -> None:
    result = await agent.run(sandbox, ["echo", "$HOME", "a b", "*", ";", "ünï"])
    assert result.stdout == "$HOME a b * ; ünï\n".encode()


async def test_exec_has_its_env_cwd_and_hostname(agent: AgentProcess, sandbox: str) -> None:
    result = await agent.run(
        sandbox, ["sh", "-c", "echo $A-$B; pwd; hostname"], env={"A": "1", "B": "x y"}, cwd="/tmp"
    )
    assert result.stdout == f"1-x y\n/tmp\n{sandbox}\n".encode()


async def test_default_directory_is_the_writable_workspace(
    agent: AgentProcess, sandbox: str
) -> None:
    result = await agent.run(sandbox, ["sh", "-c", "pwd; echo x > f; cat f; id -u"])
    assert result.stdout == b"/workspace\nx\n0\n"


async def test_command_can_be_as_long_as_linux_allows(agent: AgentProcess, sandbox: str) -> None:
    count = "import sys; print(len(sys.argv), sum(map(len, sys.argv)))"
    many = await agent.run(sandbox, ["python3", "-c", count, *["x"] * 150_000])
    assert many.stdout == b"150001 150002\n"
    large = await agent.run(sandbox, ["python3", "-c", count, *["x" * 131_071] * 15])
    assert large.stdout == b"16 1966067\n"


async def test_stdin_arrives_complete(agent: AgentProcess, sandbox: str) -> None:
    data = bytes(range(256)) * 1000
    result = await agent.run(sandbox, ["cat"], stdin=data)
    assert (result.stdout, result.code) == (data, 0)


async def test_stdin_is_empty_by_default(agent: AgentProcess, sandbox: str) -> None:
    assert (await agent.run(sandbox, ["cat"])).stdout == b""


async def test_file_that_is_not_executable_exits_with_126(
    agent: AgentProcess, sandbox: str
) -> None:
    for path in ("/etc/passwd", "/workspace"):
        result = await agent.run(sandbox, [path])
        assert result.exit == sandbox_pb2.ExecExit(exit_code=126, reason="NOT_EXECUTABLE")


async def test_signal_exec_reaches_the_programs_signal_handler(
    agent: AgentProcess, sandbox: str
) -> None:
    program = (
        "import os,signal,time\n"
        # os.write, since the signal may interrupt the print of "up", and print is not reentrant.
        "def h(*a): os.write(1, b'got\\n'); os._exit(5)\n"
        "signal.signal(signal.SIGUSR1, h); print('up', flush=True); time.sleep(1000)"
    )
    call = agent.start_exec(sandbox, ["python3", "-c", program])
    so_far = await call.read_until(b"up\n")
    await agent.stub.SignalExec(
        sandbox_pb2.SignalExecRequest(sandbox=sandbox, exec_id=so_far.exec_id, signal=10)
    )
    result = await call.result()
    assert (result.stdout, result.code) == (b"up\ngot\n", 5)


async def test_exit_is_reported_while_a_background_child_holds_stdout(
    agent: AgentProcess, sandbox: str
) -> None:
    async with asyncio.timeout(30):
        result = await agent.run(sandbox, ["sh", "-c", "sleep 1000 & echo done; exit 3"])
    assert (result.stdout, result.code) == (b"done\n", 3)


async def test_large_output_is_complete_and_numbered(agent: AgentProcess, sandbox: str) -> None:
    size = 40_000_000
    result = await agent.run(sandbox, ["sh", "-c", f"head -c {size} /dev/zero; echo e >&2"])
    assert (len(result.stdout), result.stderr, result.code) == (size, b"e\n", 0)
    assert result.sequences == sorted(result.sequences)
    assert result.sequences[-1] == size + 2


async def test_slow_client_slows_the_process(agent: AgentProcess, sandbox: str) -> None:
    program = (
        "import sys\n"
        "n = 0\n"
        "while n < 100 << 20:\n"
        "  sys.stdout.buffer.write(b'x' * 65536); n += 65536\n"
        "  open('/workspace/n', 'w').write(str(n))\n"
    )
    call = agent.start_exec(sandbox, ["python3", "-c", program])
    so_far = await call.read_until(b"x")
    previous = -1
    async with asyncio.timeout(20):
        while True:
            written = int((await agent.run(sandbox, ["cat", "/workspace/n"])).stdout or b"0")
            if written == previous and written > 1 << 20:
                break
            previous = written
            await agent.run(sandbox, ["sleep", "0.3"])
    assert written < 60 << 20
    assert so_far.exit is None
    result = await call.result()
    assert (len(result.stdout), result.code) == (100 << 20, 0)


async def test_same_request_id_runs_once_and_attaches(agent: AgentProcess, sandbox: str) -> None:
    argv = ["sh", "-c", "echo x >> /workspace/runs; echo hello"]
    first = await agent.run(sandbox, argv, request_id="r1")
    second = await agent.run(sandbox, argv, request_id="r1")
    assert first.exec_id == second.exec_id
    assert second.stdout == b"hello\n"
    assert (await agent.run(sandbox, ["cat", "/workspace/runs"])).stdout == b"x\n"
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await agent.run(sandbox, ["true"], request_id="r1")
    assert from_rpc_error(failure.value).reason == "REQUEST_ID_REUSED"


async def test_detached_exec_continues_and_is_listed(agent: AgentProcess, sandbox: str) -> None:
    started = await agent.run(
        sandbox,
        ["sh", "-c", "echo first; read x < /workspace/f; exit 4"],
        detach=True,
        cwd="/workspace",
    )
    assert started.exit is None
    attached = agent.attach(sandbox, started.exec_id)
    info = await agent.stub.GetExec(
        sandbox_pb2.GetExecRequest(sandbox=sandbox, exec_id=started.exec_id)
    )
    assert info.argv[0] == "sh"
    result = await attached.result()
    assert result.stdout == b"first\n"
    listed = await agent.stub.ListExecs(sandbox_pb2.ListExecsRequest(sandbox=sandbox))
    assert [each.exec_id for each in listed.execs] == [started.exec_id]
    assert not listed.execs[0].running
    assert listed.execs[0].exit.exit_code == result.code
    assert listed.execs[0].sequence > 0


async def test_attach_replays_after_a_sequence_number(agent: AgentProcess, sandbox: str) -> None:
    call = agent.start_exec(sandbox, ["sh", "-c", "echo 12345; cat"], stdin=True)
    so_far = await call.read_until(b"12345\n")
    call.cancel()
    attached = agent.attach(sandbox, so_far.exec_id, after_sequence=3)
    await attached.read_until(b"45\n")
    await attached.send_attach(stdin=b"more")
    await attached.send_attach(stdin_eof=True)
    result = await attached.result()
    assert (result.stdout, result.code) == (b"45\nmore", 0)


async def test_numbered_input_is_passed_on_once(agent: AgentProcess, sandbox: str) -> None:
    call = agent.start_exec(sandbox, ["cat"], stdin=True)
    await call.send(stdin=b"one ", stdin_sequence=4)
    so_far = await call.read_until(b"one ")
    call.cancel()
    attached = agent.attach(sandbox, so_far.exec_id)
    started = await anext(aiter(attached))
    assert started.started.stdin_sequence == 4
    await attached.send_attach(stdin=b"one two ", stdin_sequence=8)
    await attached.send_attach(stdin=b"two ", stdin_sequence=8)
    await attached.send_attach(stdin=b"not numbered ")
    await attached.send_attach(stdin=b"three", stdin_sequence=13)
    await attached.send_attach(stdin_eof=True)
    assert (await attached.result()).stdout == b"one two not numbered three"

    gap = agent.start_exec(sandbox, ["cat"], stdin=True)
    await gap.send(stdin=b"late", stdin_sequence=100)
    with pytest.raises(grpc.RpcError) as caught:
        await gap.result()
    assert from_rpc_error(caught.value).field == "stdin_sequence"


async def test_two_clients_receive_the_same_output(agent: AgentProcess, sandbox: str) -> None:
    call = agent.start_exec(sandbox, ["sh", "-c", "echo up; read x; seq 1 20000"], stdin=True)
    so_far = await call.read_until(b"up\n")
    other = agent.attach(sandbox, so_far.exec_id)
    await other.read_until(b"up\n")
    await call.send(stdin=b"go\n")
    first, second = await asyncio.gather(call.result(), other.result())
    assert first.stdout == second.stdout
    assert first.code == second.code == 0


async def test_logs_contain_the_output_of_execs(agent: AgentProcess, sandbox: str) -> None:
    first = await agent.run(sandbox, ["echo", "one"])
    await agent.run(sandbox, ["sh", "-c", "echo two >&2"])
    request = sandbox_pb2.StreamLogsRequest(sandbox=sandbox)
    pieces = [piece async for piece in agent.stub.StreamLogs(request)]
    assert [(piece.stream, piece.data) for piece in pieces] == [(1, b"one\n"), (2, b"two\n")]
    follow = agent.stub.StreamLogs(sandbox_pb2.StreamLogsRequest(sandbox=sandbox, follow=True))
    seen = [(await follow.read()).data, (await follow.read()).data]
    await agent.run(sandbox, ["echo", "three"])
    seen.append((await follow.read()).data)
    assert seen == [b"one\n", b"two\n", b"three\n"]
    follow.cancel()
    request.exec_id = first.exec_id
    assert [piece.data async for piece in agent.stub.StreamLogs(request)] == [b"one\n"]
    request.exec_id = "main"
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await agent.stub.StreamLogs(request).read()
    assert failure.value.code() is grpc.StatusCode.NOT_FOUND


async def test_commands_of_tools_are_hidden_unless_they_are_asked_for(
    agent: AgentProcess, sandbox: str
) -> None:
    await agent.run(sandbox, ["echo", "own"])
    await agent.run(sandbox, ["echo", "tool"], helper=True)
    for with_helpers, expected in ((False, ["own"]), (True, ["own", "tool"])):
        listing = sandbox_pb2.ListExecsRequest(sandbox=sandbox, with_helpers=with_helpers)
        infos = (await agent.stub.ListExecs(listing)).execs
        assert [info.argv[1] for info in infos] == expected
        log = sandbox_pb2.StreamLogsRequest(sandbox=sandbox, with_helpers=with_helpers)
        pieces = [piece.data async for piece in agent.stub.StreamLogs(log)]
        assert b"".join(pieces).decode().split() == expected


async def test_watch_reports_commands_that_start_and_end(agent: AgentProcess, sandbox: str) -> None:
    await agent.run(sandbox, ["true"])
    watch: Any = agent.stub.WatchExecs(sandbox_pb2.WatchExecsRequest(sandbox=sandbox), timeout=60)
    (first,) = (await watch.read()).execs
    assert (first.argv, first.running) == (["true"], False)
    await agent.run(sandbox, ["sh", "-c", "exit 3"])
    seen: list[sandbox_pb2.ExecInfo] = []
    while not seen or seen[-1].running:
        seen += (await watch.read()).execs
    assert {each.exec_id for each in seen} == {seen[-1].exec_id}
    assert seen[-1].exit.exit_code == 3
    watch.cancel()


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"argv": []}, grpc.StatusCode.INVALID_ARGUMENT),
        ({"argv": ["a\0b"]}, grpc.StatusCode.INVALID_ARGUMENT),
        ({"argv": ["true"], "cwd": "a\0b"}, grpc.StatusCode.INVALID_ARGUMENT),
        ({"argv": ["true"], "env": {"A=B": "x"}}, grpc.StatusCode.INVALID_ARGUMENT),
        ({"argv": ["x" * 131_072]}, grpc.StatusCode.INVALID_ARGUMENT),
        ({"argv": ["x" * 131_000] * 17}, grpc.StatusCode.INVALID_ARGUMENT),
        ({"argv": ["true"], "user": "nobody-here"}, grpc.StatusCode.INVALID_ARGUMENT),
        ({"argv": ["true"], "on_disconnect": 99}, grpc.StatusCode.INVALID_ARGUMENT),
        (
            {"argv": ["true"], "detach": True, "on_disconnect": sandbox_pb2.ON_DISCONNECT_KILL},
            grpc.StatusCode.INVALID_ARGUMENT,
        ),
        (
            {"argv": ["true"], "terminal": sandbox_pb2.WindowSize(rows=0, columns=80)},
            grpc.StatusCode.INVALID_ARGUMENT,
        ),
    ],
)
async def test_invalid_exec_is_refused(
    agent: AgentProcess, sandbox: str, fields: dict[str, object], code: grpc.StatusCode
) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await agent.run(sandbox, **fields)  # type: ignore[arg-type]
    assert failure.value.code() == code


async def test_unknown_sandbox_is_not_found(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as failure:
        await agent.run("sb-none", ["true"])
    assert failure.value.code() == grpc.StatusCode.NOT_FOUND


async def test_exec_with_wait_ready_waits_for_its_sandbox(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.wait_for_registrations(1)
    early = agent.start_exec("sb-early", ["echo", "here"], stdin=True, wait_ready=True)
    await early.send(stdin_eof={})
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await agent.run("sb-early", ["true"])  # the same connection, so this request arrives second
    assert refused.value.code() == grpc.StatusCode.NOT_FOUND
    control_plane.assign("sb-early")
    assert (await early.result()).stdout == b"here\n"


async def test_exec_with_wait_ready_waits_for_the_next_generation(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await control_plane.halt(sandbox)
    early = agent.start_exec(sandbox, ["echo", "here"], stdin=True, wait_ready=True)
    await early.send(stdin_eof={})
    with pytest.raises(grpc.aio.AioRpcError) as refused:
        await agent.run(sandbox, ["true"])
    assert refused.value.code() == grpc.StatusCode.FAILED_PRECONDITION
    control_plane.assign(sandbox, generation=2)
    assert (await early.result()).stdout == b"here\n"
