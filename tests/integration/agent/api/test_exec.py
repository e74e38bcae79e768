"""Execs in a sandbox, through the agent's API.

What holds for every runtime is tested in `tests/integration/agent/suite`.
"""

import asyncio
import time
from typing import Any

import grpc
import grpc.aio
from prism.sandbox.v1 import sandbox_pb2

from tests.rigs.agent.process import AgentProcess
from tests.rigs.agent.shared_fixtures import SHARED_LOOP
from tests.rigs.agent.steps import failure, limited
from tests.rigs.fakes.control_plane import FakeControlPlane

pytestmark = SHARED_LOOP


async def test_exec_has_its_arguments_environment_directory_and_input(
    agent: AgentProcess, sandbox: str
) -> None:
    result = await agent.run(sandbox, ["echo", "$HOME", "a b", "*", ";", "ünï"])
    assert result.stdout == "$HOME a b * ; ünï\n".encode()
    shown = await agent.sh(sandbox, "echo $A-$B; pwd", env={"A": "1", "B": "x y"}, cwd="/tmp")
    assert shown == "1-x y\n/tmp"
    # By default, the input is empty.
    assert await agent.sh(sandbox, "cat; pwd; id -u; hostname") == f"/workspace\n0\n{sandbox}"
    data = bytes(range(256)) * 1000
    assert (await agent.run(sandbox, ["cat"], stdin=data)).stdout == data


async def test_short_result_comes_in_the_first_response(agent: AgentProcess, sandbox: str) -> None:
    async def responses(script: str, key: str) -> list[sandbox_pb2.ExecResponse]:
        fields = {"inline_result": True, "request_id": key}
        # The repetition finds that the command has ended, however busy the machine is.
        await agent.sh(sandbox, script, **fields)
        return [each async for each in agent.start_exec(sandbox, ["sh", "-c", script], **fields)]

    (only,) = await responses("echo out; echo error >&2; exit 3", "short")
    assert {it.stream: it.data for it in only.started.output} == {1: b"out\n", 2: b"error\n"}
    assert only.started.exit.exit_code == 3
    first, *outputs, last = await responses("head -c 100000 /dev/zero", "long")
    assert not first.started.HasField("exit")
    assert b"".join(each.output.data for each in outputs) == bytes(100_000)
    assert last.HasField("exit")


async def test_a_tilde_is_the_home_directory_of_the_user(agent: AgentProcess, sandbox: str) -> None:
    await agent.sh(sandbox, "mkdir /root/a '~a'")
    for cwd, directory in (("~", "/root"), ("~/a", "/root/a"), ("~a", "/workspace/~a")):
        assert await agent.sh(sandbox, "pwd", cwd=cwd) == directory
    assert b"working directory /nope: No" in (await agent.run(sandbox, ["pwd"], cwd="/nope")).stderr


async def test_command_can_be_as_long_as_linux_allows(agent: AgentProcess, sandbox: str) -> None:
    count = "import sys; print(len(sys.argv), sum(map(len, sys.argv)))"
    many = await agent.run(sandbox, ["python3", "-c", count, *["x"] * 150_000])
    assert many.stdout == b"150001 150002\n"
    large = await agent.run(sandbox, ["python3", "-c", count, *["x" * 131_071] * 15])
    assert large.stdout == b"16 1966067\n"


async def test_signal_exec_reaches_the_programs_signal_handler(
    agent: AgentProcess, sandbox: str
) -> None:
    program = (
        "import os,signal,time\n"
        # os.write, since the signal may interrupt the print of "up", and print is not reentrant.
        "def h(*a): os.write(1, b'got\\n'); os._exit(5)\n"
        "signal.signal(signal.SIGUSR1, h); print('up', flush=True)\n"
        # If the signal arrives just before a sleep begins, Python calls the handler only after it.
        "while True: time.sleep(0.05)"
    )
    call = agent.start_exec(sandbox, ["python3", "-c", program])
    so_far = await call.read_until(b"up\n")
    await agent.stub.KillExec(
        sandbox_pb2.KillExecRequest(sandbox=sandbox, exec_id=so_far.exec_id, signal=10)
    )
    result = await call.result()
    assert result.stdout == b"up\ngot\n"
    assert result.code == 5


async def test_exit_is_reported_while_a_background_child_holds_stdout(
    agent: AgentProcess, sandbox: str
) -> None:
    result = await agent.run(sandbox, ["sh", "-c", "sleep 1000 & echo done; exit 3"])
    assert result.stdout == b"done\n"
    assert result.code == 3


async def test_exit_is_reported_while_a_background_child_writes_faster_than_the_client_reads(
    agent: AgentProcess, sandbox: str
) -> None:
    call = agent.start_exec(sandbox, ["sh", "-c", "yes & sleep 0.1; exit 3"])
    async with asyncio.timeout(60):
        async for _ in call:
            assert len(call.so_far.stdout) < 100 << 20
    assert call.so_far.code == 3


async def test_slow_client_slows_the_process_and_gets_all_output(
    agent: AgentProcess, sandbox: str
) -> None:
    size = 80 << 20
    call = agent.start_exec(sandbox, ["sh", "-c", f"echo up; head -c {size} /dev/zero"])
    so_far = await call.read_until(b"up\n")
    request = sandbox_pb2.GetExecRequest(sandbox=sandbox, exec_id=so_far.exec_id)
    previous = 0
    while (written := (await agent.stub.GetExec(request)).sequence) != previous:
        previous = written
        await asyncio.sleep(0.3)  # a slow client: it reads nothing until the process waits
    assert written < 60 << 20
    result = await call.result()
    assert len(result.stdout) == size + 3
    assert result.sequences[-1] == size + 3
    assert result.code == 0


async def test_limit_of_the_output_rate_slows_the_process(
    agent: AgentProcess, control_plane: FakeControlPlane
) -> None:
    await control_plane.create("sb-rate", spec=limited(output_bytes_per_second=500_000))
    began_s = time.monotonic()
    result = await agent.run("sb-rate", ["head", "-c", "300000", "/dev/zero"])
    assert len(result.stdout) == 300_000
    assert time.monotonic() - began_s > 0.4  # the first 64 KiB pass at once


async def test_same_request_id_runs_once_and_attaches(agent: AgentProcess, sandbox: str) -> None:
    argv = ["sh", "-c", "echo x >> /workspace/runs; echo hello"]
    first = await agent.run(sandbox, argv, request_id="r1")
    second = await agent.run(sandbox, argv, request_id="r1")
    assert first.exec_id == second.exec_id
    assert second.stdout == b"hello\n"
    assert (await agent.run(sandbox, ["cat", "/workspace/runs"])).stdout == b"x\n"
    assert (
        await failure(agent.run(sandbox, ["true"], request_id="r1"))
    ).reason == "REQUEST_ID_REUSED"


async def test_numbered_input_is_passed_on_once(agent: AgentProcess, sandbox: str) -> None:
    call = agent.start_exec(sandbox, ["cat"], stdin=True)
    await call.send(stdin=b"one ", stdin_sequence=4)
    so_far = await call.read_until(b"one ")
    call.cancel()
    attached = agent.attach(sandbox, so_far.exec_id)
    started = await anext(aiter(attached))
    assert started.started.stdin_sequence == 4
    await attached.send(stdin=b"one two ", stdin_sequence=8)
    await attached.send(stdin=b"two ", stdin_sequence=8)
    await attached.send(stdin=b"not numbered ")
    await attached.send(stdin=b"three", stdin_sequence=13)
    await attached.send(stdin_eof={})
    assert (await attached.result()).stdout == b"one two not numbered three"

    gap = agent.start_exec(sandbox, ["cat"], stdin=True)
    await gap.send(stdin=b"late", stdin_sequence=100)
    assert (await failure(gap.result())).field == "stdin_sequence"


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
    tail = agent.stub.StreamLogs(sandbox_pb2.StreamLogsRequest(sandbox=sandbox, tail_lines=2))
    assert [piece.data async for piece in tail] == [b"two\n", b"three\n"]
    request.exec_id = first.exec_id
    assert [piece.data async for piece in agent.stub.StreamLogs(request)] == [b"one\n"]
    request.exec_id = "main"
    assert (
        await failure(agent.stub.StreamLogs(request).read())
    ).status_code is grpc.StatusCode.NOT_FOUND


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
    assert first.argv == ["true"]
    assert not first.running
    await agent.run(sandbox, ["sh", "-c", "exit 3"])
    seen: list[sandbox_pb2.ExecInfo] = []
    while not seen or seen[-1].running:
        seen += (await watch.read()).execs
    assert {each.exec_id for each in seen} == {seen[-1].exec_id}
    assert seen[-1].exit.exit_code == 3
    watch.cancel()


async def test_invalid_requests_are_refused(agent: AgentProcess, sandbox: str) -> None:
    invalid: list[dict[str, Any]] = [
        {"argv": []},
        {"argv": ["a\0b"]},
        {"argv": ["x" * 131_072]},
        {"argv": ["x" * 131_000] * 17},
        {"cwd": "a\0b"},
        {"env": {"A=B": "x"}},
        {"user": "nobody-here"},
        {"on_disconnect": 99},
        {"detach": True, "on_disconnect": sandbox_pb2.ON_DISCONNECT_KILL},
        {"terminal": sandbox_pb2.WindowSize(rows=0, columns=80)},
    ]
    for fields in invalid:
        error = await failure(agent.run(sandbox, **{"argv": ["true"], **fields}))
        assert error.status_code is grpc.StatusCode.INVALID_ARGUMENT, fields

    for count in (0, 101):
        ids = [f"sb-{number}" for number in range(count)]
        request = sandbox_pb2.MeasureSandboxesRequest(sandbox_ids=ids, with_history=True)
        assert (await failure(agent.stub.MeasureSandboxes(request))).field == "with_history"


async def test_exec_with_wait_ready_waits_for_the_next_placement(
    agent: AgentProcess, control_plane: FakeControlPlane, sandbox: str
) -> None:
    await control_plane.halt(sandbox)
    early = agent.start_exec(sandbox, ["echo", "here"], stdin=True, wait_ready=True)
    await early.send(stdin_eof={})
    assert (
        await failure(agent.run(sandbox, ["true"]))
    ).status_code is grpc.StatusCode.FAILED_PRECONDITION
    control_plane.assign(sandbox, placed_epoch=2, epoch=2)
    assert (await early.result()).stdout == b"here\n"
