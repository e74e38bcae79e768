"""A retry neither runs twice, nor misses the report of a loss (docs/adr/0251).

All cases share two faults: their node dies, and then the agent of their next node restarts.
"""

import asyncio
import tarfile
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncExec, AsyncSandbox, SandboxRestoredError
from prism_client.aio.operations import commands, files
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.recoveries import send_known_recoveries
from prism_client.aio.sandbox import reference_of
from prism_client.aio.streams.requests import RequestStream
from prism_contract.causes import ALL_RECOVERIES
from tests import needs
from tests.integration.node_loss.cases import Fault, held
from tests.rigs.node_loss import Lab, run_lab
from tests.rigs.waiting import until, until_result

pytestmark = needs.sandboxes

_SERVER = "sleep 600 >/dev/null 2>&1 &"


async def _a_read_gets_its_lost_report_again(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec(_SERVER)
    await fault()

    async def stat() -> Any:  # without a number of known recoveries
        request = pb.StatFileRequest(sandbox=sandbox.id, path="/")
        return await vars(sandbox)["_connection"].call(lambda it: it.sandboxes.StatFile, request)

    call = await held(lab, sandbox, "copied", stat())
    await fault()
    with pytest.raises(SandboxRestoredError, match="sleep 600"):
        await call


async def _a_helper_is_told_but_not_a_probe(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec(_SERVER)
    await fault()
    with send_known_recoveries(ALL_RECOVERIES):
        await commands.run(reference_of(sandbox), "true", helper=True)
    with pytest.raises(SandboxRestoredError, match="sleep 600"):
        await commands.run(reference_of(sandbox), "true", helper=True)
    await commands.run(reference_of(sandbox), "true", helper=True)
    await fault()


async def _a_cleanup_leaves_the_report(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec(_SERVER)
    process = await commands.start(reference_of(sandbox), "sleep 700", buffered=True)
    await fault()
    with pytest.raises(KeyError):
        async with process:  # its end meets the loss, but must raise the error of the block
            raise KeyError
    with pytest.raises(SandboxRestoredError, match="sleep 600"):
        await sandbox.exec("true")
    await sandbox.exec("true")
    await fault()


async def _a_command_with_input_is_told_once(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec(_SERVER)
    process = await sandbox.start_exec("cat", stdin=True)
    await fault()
    with pytest.raises(SandboxRestoredError, match="sleep 600"):
        await process.communicate("text")
    await sandbox.exec("true")
    await fault()


async def _a_cancelled_cleanup_leaves_the_report(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec(_SERVER)
    process = await sandbox.start_exec("cat", stdin=True)
    await fault()
    start = commands.start

    # The other cases run at the same time.
    async def start_or_reuse(target: SandboxRef, *arguments: Any, **options: Any) -> AsyncExec:
        return process if target.id == sandbox.id else await start(target, *arguments, **options)

    with (
        patch.object(commands, "start", start_or_reuse),
        patch.object(process, "_end_block", side_effect=asyncio.CancelledError),
        pytest.raises(asyncio.CancelledError),
    ):
        await sandbox.exec("cat", input="text")
    process.disconnect()
    with pytest.raises(SandboxRestoredError, match="sleep 600"):
        await sandbox.exec("true")
    await sandbox.exec("true")
    await fault()


async def _a_copy_is_told_once(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec(_SERVER)
    await fault()
    with pytest.raises(SandboxRestoredError, match="sleep 600"):
        await sandbox.files.upload(__file__, "/tmp/copy")
    await sandbox.exec("true")
    await fault()


async def _a_cancelled_fork_leaves_the_report(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec(_SERVER)
    await fault()
    forking = lab.begin(sandbox.fork())
    await asyncio.sleep(0)  # the call has begun, and has no answer yet
    forking.cancel()
    with pytest.raises(asyncio.CancelledError):
        await forking
    with pytest.raises(SandboxRestoredError, match="sleep 600"):
        await sandbox.fork()
    await sandbox.exec("true")
    await fault()


async def _begin_upload(sandbox: AsyncSandbox) -> RequestStream:
    entry = tarfile.TarInfo("part")
    entry.type = tarfile.DIRTYPE
    first = pb.WriteArchiveRequest(
        sandbox=sandbox.id, path=b"/tmp", request_id="one", data=entry.tobuf()
    )
    connection = vars(sandbox)["_connection"]
    return await RequestStream.open(connection, lambda it: it.sandboxes.WriteArchive, first)


async def _check_repeated_upload(sandbox: AsyncSandbox) -> None:
    with pytest.raises(SandboxRestoredError, match="may have a part of its changes"):
        await (await _begin_upload(sandbox)).finish()


async def _a_cancelled_upload_does_not_run_again(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    upload = await _begin_upload(sandbox)
    await until(lambda: sandbox.files.exists("/tmp/part"))
    upload.cancel()
    await _check_repeated_upload(sandbox)
    await fault()
    await fault()


async def _nor_does_an_upload_whose_agent_restarts(lab: Lab, fault: Fault) -> None:
    await fault()
    sandbox = await lab.create()
    upload = await _begin_upload(sandbox)
    await until(lambda: sandbox.files.exists("/tmp/part"))
    await fault()
    upload.cancel()
    await sandbox.files.stat("/")  # waits for a connection
    await _check_repeated_upload(sandbox)


async def _nor_does_a_call_whose_key_was_evicted(lab: Lab, fault: Fault) -> None:
    await fault()
    sandbox = await lab.create()
    await sandbox.exec("touch a")
    call = await held(lab, sandbox, "released", sandbox.files.move("a", "b"))
    others = [lab.begin(sandbox.files.make_directory(f"d{it}")) for it in range(3)]
    await until_result(sandbox.history, lambda steps: len(steps) >= 7)
    await fault()
    with pytest.raises(SandboxRestoredError, match="may have run"):
        await call
    await asyncio.gather(*others)


async def _a_batch_of_files_gets_its_stored_result(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    request = pb.WriteFilesRequest(path="/tmp/new", files=[pb.SmallFile(name="a", data=b"1")])
    call = await held(lab, sandbox, "released", files.write_some(reference_of(sandbox), request))
    await fault()
    assert (await call).written == 1
    assert await sandbox.files.read_bytes("/tmp/new/a") == b"1"
    assert [it.argv for it in await sandbox.history()].count(["upload", "/tmp/new"]) == 1
    await fault()


async def _a_cancelled_batch_of_files_runs_again(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    many = [pb.SmallFile(name=f"{number}/file") for number in range(1000)]
    request = pb.WriteFilesRequest(path="/tmp/new", files=many, request_id="one")
    call = lab.begin(files.write_some(reference_of(sandbox), request))
    await until(lambda: sandbox.files.exists("/tmp/new"))
    call.cancel()
    assert (await files.write_some(reference_of(sandbox), request)).written
    await fault()
    await fault()


async def test_a_retry_is_never_taken_for_a_new_call(tmp_path: Path, slack: int) -> None:
    cases = (
        _a_read_gets_its_lost_report_again,
        _a_helper_is_told_but_not_a_probe,
        _a_cleanup_leaves_the_report,
        _a_command_with_input_is_told_once,
        _a_cancelled_cleanup_leaves_the_report,
        _a_copy_is_told_once,
        _a_cancelled_fork_leaves_the_report,
        _a_cancelled_upload_does_not_run_again,
        _nor_does_an_upload_whose_agent_restarts,
        _nor_does_a_call_whose_key_was_evicted,
        _a_batch_of_files_gets_its_stored_result,
        _a_cancelled_batch_of_files_runs_again,
    )
    barrier = asyncio.Barrier(len(cases))
    faults = iter(("kill", "restart"))

    async def fault() -> None:
        if await barrier.wait() == 0:
            await lab.strike(next(faults))
        await barrier.wait()

    async with run_lab(tmp_path, slack, "keep_few_keys") as lab, asyncio.TaskGroup() as group:
        for case in cases:
            group.create_task(case(lab, fault))
