"""Whoever has seen a running command is never contradicted (docs/adr/0251).

As in `test_losses`, the cases of a test share one fault.
"""

import asyncio
import contextlib
import hashlib
import os
import random
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncSandbox, PrismError, SandboxRestoredError
from prism_client.aio.operations import commands
from prism_client.aio.sandbox import reference_of
from prism_client.aio.streams.downloads import download
from prism_client.aio.streams.execs import ExecStream
from tests import needs
from tests.integration.node_loss.cases import (
    Fault,
    fails,
    files_in_memory_are_named,
    find_process,
    held,
)
from tests.rigs.node_loss import Lab, run_lab
from tests.rigs.waiting import until

pytestmark = needs.sandboxes


async def _until_running(sandbox: AsyncSandbox) -> None:
    async def runs() -> bool:
        with contextlib.suppress(SandboxRestoredError):
            return any(it.is_running for it in await sandbox.execs())
        return False

    await until(runs)


async def _begin_unseen(lab: Lab, sandbox: AsyncSandbox, command: str = "sleep 600") -> Any:
    call = lab.begin(sandbox.exec(command))
    await _until_running(sandbox)
    return call


def _stream(sandbox: AsyncSandbox, method: str, request: Any) -> Any:
    return vars(sandbox)["_connection"].stream(lambda it: getattr(it.sandboxes, method), request)


async def _detach(sandbox: AsyncSandbox, command: str, **fields: Any) -> str:
    argv = ["sh", "-c", command]
    start = pb.ExecStart(sandbox=sandbox.id, request_id="one", argv=argv, detach=True, **fields)
    stream = ExecStream(vars(sandbox)["_connection"], sandbox.id, start)
    await stream.open()
    stream.close()
    return stream.exec_id


async def _a_repeat_that_is_behind_blocks_nothing(
    lab: Lab, fault: Fault, *, disconnects: bool = False
) -> None:
    sandbox = await lab.create()
    pause = f"600.{random.getrandbits(64)}"
    process = await sandbox.start_exec(f"exec 2>/dev/null; sleep {pause}; echo ready; sleep 600")
    # Only the first run gets the signal, and prints.
    await until(lambda: asyncio.to_thread(find_process, "sleep", pause))
    os.kill(find_process("sleep", pause), signal.SIGTERM)
    lines = process.lines()
    assert await anext(lines) == "ready"
    await fault()
    reading = lab.begin(anext(lines))
    await _until_running(sandbox)
    if disconnects:
        reading.cancel()
        process.disconnect()
    await fails(sandbox, sandbox.exec("true"), "has started again: do not rely")
    reading.cancel()


async def _it_stays_behind_without_its_client(lab: Lab, fault: Fault) -> None:
    await _a_repeat_that_is_behind_blocks_nothing(lab, fault, disconnects=True)


async def _a_repeat_does_not_overtake_another(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    (await sandbox.start_exec("sleep 600")).disconnect()
    second = await sandbox.start_exec("sleep 601")
    await fault()
    await fails(sandbox, second.wait(), "`sleep 600` was interrupted")


async def _another_command_has_seen_it(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    call = await _begin_unseen(lab, sandbox)
    await sandbox.exec("pgrep sleep")
    await fault()
    await fails(sandbox, call, "`sleep 600` was interrupted")


async def _a_reverse_forward_was_open_meanwhile(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    call = await _begin_unseen(lab, sandbox)
    async with sandbox.reverse_forward(8000, to="127.0.0.1:9"):
        pass
    await fault()
    await fails(sandbox, call, "over the network")


async def _the_logs_have_shown_it(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    call = await _begin_unseen(lab, sandbox, "date +%N; sleep 600")
    request = pb.StreamLogsRequest(sandbox=sandbox.id, follow=True)
    async with contextlib.aclosing(_stream(sandbox, "StreamLogs", request)) as logs:
        await anext(logs)
    await fault()
    await fails(sandbox, call, "sleep 600` was interrupted")
    later = _stream(sandbox, "StreamLogs", pb.StreamLogsRequest(sandbox=sandbox.id))
    assert "output of commands on an earlier node" in str([it async for it in later])


async def _a_port_has_served(lab: Lab, fault: Fault) -> None:
    server = ["python3", "-m", "http.server", "--bind=127.0.0.1"]
    sandbox = await lab.create(start_command=server, ready_check=8000, stateless=True)
    async with sandbox.forward(8000):  # it connects, to see whether the server listens
        pass
    await fault()
    await fails(sandbox, sandbox.exec("true"), "through its ports")


async def _a_watch_has_shown_a_file(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    async with await sandbox.files.watch(".") as watch:
        call = lab.begin(sandbox.exec("touch a; sleep 600"))
        await anext(aiter(watch))
    await fault()
    await fails(sandbox, call, "may have a part")
    assert await sandbox.files.exists("a")


async def _write_unsaved(sandbox: AsyncSandbox, command: str) -> None:
    process = await sandbox.start_exec(f"{command}; echo; sleep 600")
    await anext(process.lines())
    process.disconnect()


async def _a_download_has_ended_early(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await _write_unsaved(sandbox, "truncate -s 256M a")
    request = pb.ReadFileRequest(sandbox=sandbox.id, path="a")
    async with contextlib.aclosing(_stream(sandbox, "ReadFile", request)) as parts:
        await anext(parts)
    await fault()
    await fails(sandbox, sandbox.exec("true"), "sleep 600")
    assert await sandbox.files.exists("a")


async def _download_through(fault: Fault, lab: Lab, sandbox: AsyncSandbox) -> None:
    made = await sandbox.exec("head -c 5000000 /dev/urandom | tee a | sha256sum")
    lab.hold(sandbox.id, "running")
    request = pb.ReadFileRequest(sandbox=sandbox.id, path="a")
    parts = download(vars(sandbox)["_connection"], lambda it: it.sandboxes.ReadFile, request)
    digest = hashlib.sha256((await anext(parts)).data)
    await fault()
    async for part in parts:
        digest.update(part.data)
    assert digest.hexdigest() == made.stdout.split()[0]


async def _a_download_goes_on(lab: Lab, fault: Fault) -> None:
    await _download_through(fault, lab, await lab.create())


async def _a_download_leaves_the_report_to_the_next_call(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec("sleep 600 >/dev/null 2>&1 &")
    with pytest.raises(SandboxRestoredError, match="Repeat this download"):
        await _download_through(fault, lab, sandbox)
    request = pb.ReadFileRequest(sandbox=sandbox.id, path="a")
    await fails(sandbox, anext(_stream(sandbox, "ReadFile", request)), "sleep 600")


async def _a_start_error_has_shown_the_files(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await _write_unsaved(sandbox, "touch a")
    with pytest.raises(PrismError, match="passwd"):
        await sandbox.exec("true", user="unknown")
    await fault()
    await fails(sandbox, sandbox.exec("true"), "sleep 600")
    assert await sandbox.files.exists("a")


async def _a_lost_command_is_not_just_absent(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    names = {"sandbox": sandbox.id, "exec_id": await _detach(sandbox, "sleep 600", buffered=True)}
    await fault()
    connection = vars(sandbox)["_connection"]
    for call in (
        sandbox.execs,
        lambda: anext(_stream(sandbox, "WatchExecs", pb.WatchExecsRequest(sandbox=sandbox.id))),
        lambda: connection.call(lambda it: it.sandboxes.GetExec, pb.GetExecRequest(**names)),
        lambda: connection.call(
            lambda it: it.sandboxes.KillExec, pb.KillExecRequest(**names, signal=9)
        ),
    ):
        with pytest.raises(SandboxRestoredError, match="`sleep 600` no longer runs"):
            await call()
    await fails(sandbox, sandbox.exec("true"), "`sleep 600` no longer runs")
    await sandbox.execs()


async def _a_killed_command_does_not_run_again(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    # As when `exec` is cancelled. The next node need not know such a command.
    process = await commands.start(reference_of(sandbox), "sleep 600", buffered=True)
    await fault()
    with contextlib.suppress(SandboxRestoredError):  # if the old node has listed the command
        await process.kill()
    with pytest.raises(SandboxRestoredError):
        await asyncio.wait_for(process.wait(), 60)


async def _share_a_fault(lab: Lab, *cases: Callable[[Lab, Fault], Awaitable[None]]) -> None:
    barrier = asyncio.Barrier(len(cases))

    async def fault() -> None:
        if await barrier.wait() == 0:
            await lab.strike("kill")
        await barrier.wait()

    async with asyncio.TaskGroup() as group:
        for case in cases:
            group.create_task(case(lab, fault))


async def test_what_anybody_has_seen_of_a_command_stays_or_is_reported(
    tmp_path: Path, slack: int
) -> None:
    async def an_adopted_command_is_listed(lab: Lab, fault: Fault) -> None:
        await starting
        await fault()
        await fails(adopted, adopted.exec("true"), "no longer runs")

    async with run_lab(tmp_path, slack) as lab:
        adopted = await lab.create()
        starting = await held(lab, adopted, "launched", _detach(adopted, "sleep 600"))
        await lab.strike("restart")
        await _share_a_fault(
            lab,
            an_adopted_command_is_listed,
            _a_repeat_that_is_behind_blocks_nothing,
            _it_stays_behind_without_its_client,
            _a_repeat_does_not_overtake_another,
            _another_command_has_seen_it,
            _a_reverse_forward_was_open_meanwhile,
            _the_logs_have_shown_it,
            _a_port_has_served,
            _a_watch_has_shown_a_file,
            _a_download_has_ended_early,
            _a_download_goes_on,
            _a_download_leaves_the_report_to_the_next_call,
            _a_start_error_has_shown_the_files,
            _a_lost_command_is_not_just_absent,
            _a_killed_command_does_not_run_again,
        )


@needs.gvisor
async def test_files_in_memory_are_named_under_gvisor(tmp_path: Path, slack: int) -> None:
    async def nothing_is_lost(lab: Lab, fault: Fault) -> None:
        sandbox = await lab.create()
        await fault()
        await sandbox.exec("true")

    async def the_list_comes_late(lab: Lab, fault: Fault) -> None:
        # The command uses up the burst of this limit, so the lister exits before its output ends.
        sandbox = await lab.create(output_rate=4096)
        files = f"for n in $(seq 30); do : > /dev/shm/{'x' * 200}$n; done"
        await sandbox.exec(f"{files}; head -c 65536 /dev/zero")
        await fault()
        await fails(sandbox, sandbox.exec("true"), "are gone: `/dev/shm/xxx")

    async with run_lab(tmp_path, slack, flags=["--runtime=gvisor"]) as lab:
        await _share_a_fault(lab, files_in_memory_are_named, nothing_is_lost, the_list_comes_late)
