"""What a recovery hides, and what it reports (docs/histories.md#outlive-a-node).

Each case is a coroutine that prepares a sandbox, awaits the fault, and checks the outcome. They all
share one fault.
"""

import asyncio
import random
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncPrism, AsyncSandbox, NotFoundError, SandboxRestoredError
from prism_client.aio.operations import commands
from prism_client.aio.sandbox import reference_of
from prism_client.aio.streams.execs import ExecStream
from prism_contract.image_names import step_name
from tests import needs
from tests.integration.node_loss.cases import (
    Fault,
    fails,
    files_in_memory_are_named,
    find_process,
    held,
)
from tests.rigs import faults
from tests.rigs.node_loss import Lab, run_lab
from tests.rigs.waiting import until, until_result

pytestmark = needs.sandboxes


async def _the_patch_has_each_edit_once(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec("mkdir /repo; cd /repo; echo 1 > a", session="main")
    call = await held(lab, sandbox, "ran", sandbox.exec("cat >> a", session="main", input="2\n"))
    await fault()
    assert (await call).exit_code == 0
    assert (await (await sandbox.diff()).patch("/repo")).endswith("@@\n+1\n+2\n")
    assert "notice" not in [it.kind for it in await sandbox.history()]
    assert (await sandbox.info()).image == "host"  # harnesses look up its settings by this name


async def _a_restore_takes_effect_once(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    step = (await sandbox.exec("echo 1 > a")).step
    request = {
        "sandbox": sandbox.id,
        "snapshot": step_name(sandbox.id, step),
        "request_id": "restore",
    }
    await lab.call("RestoreSandbox", **request)
    await sandbox.exec("echo 2 >> a")
    await fault()
    await lab.call("RestoreSandbox", **request)  # as if the first answer were lost
    assert await sandbox.files.read("a") == "1\n2\n"
    assert (await sandbox.info()).image.endswith(step_name(sandbox.id, step))


async def _a_restore_without_a_copy_happens_again(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    step = (await sandbox.exec("echo 1 > a")).step
    await sandbox.exec("echo 2 >> a")
    call = await held(lab, sandbox, "ran", sandbox.restore(step))
    await fault()
    await call
    assert await sandbox.files.read("a") == "1\n"


async def _each_program_learns_of_a_lost_server(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec("echo 1 > a; sleep 600 >/dev/null 2>&1 &")
    async with AsyncPrism(lab.control.api) as prism:
        shared = await prism.connect(sandbox.id)
        await shared.exec("true")
        await fault()
        error = await fails(sandbox, sandbox.exec("echo 2 >> a"), "again .*`sleep 600`.*repeat it")
        assert error.lost_programs == ["sleep 600"]
        await fails(shared, shared.files.read("a"), "sleep 600")
    assert await sandbox.files.read("a") == "1\n"


async def _a_program_without_a_step_is_named(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    (await sandbox.start_exec("sleep 601")).disconnect()
    await fault()
    await fails(sandbox, sandbox.diff(), "`sleep 601` was interrupted")


async def _a_terminal_is_not_repeated(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    process = await sandbox.start_exec(["sh"], terminal=(24, 80))
    await fault()
    await fails(sandbox, process.wait(), "`sh` has lost its terminal")


async def _what_a_read_has_shown_stays(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    call = lab.begin(sandbox.exec("date +%N >> a; touch b; sleep 600"))
    await until(lambda: sandbox.files.exists("b"))
    seen = await sandbox.files.read("a")
    await fault()
    await fails(sandbox, call, "sleep 600` was interrupted, and the files may have a part")
    assert await sandbox.files.read("a") == seen


async def _what_a_helper_has_written_stays(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await commands.run(reference_of(sandbox), "echo 1 > a", helper=True)
    await fault()
    assert await sandbox.files.read("a") == "1\n"


async def _a_stateless_start_command_starts_again(lab: Lab, fault: Fault) -> None:
    command = ["sh", "-c", "echo started >> a; sleep 600"]
    sandbox = await lab.create(start_command=command, ready_check="pgrep -x sleep", stateless=True)
    await fault()
    assert (await sandbox.exec("cat a")).stdout == "started\nstarted\n"


async def _so_does_one_that_only_waits(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create(start_command=["sleep", "infinity"])
    await fault()
    await sandbox.exec("true")


async def _another_start_command_is_a_loss(lab: Lab, fault: Fault) -> None:
    command = ["sh", "-c", "echo task > a; sleep 600"]
    sandbox = await lab.create(start_command=command, ready_check="pgrep -x sleep")
    await sandbox.exec("echo done >> a")
    await fault()
    await fails(sandbox, sandbox.files.read("a"), "start command has run again")


async def _each_call_from_before_a_loss_fails(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec("sleep 600 >/dev/null 2>&1 &")
    slow = lab.begin(sandbox.exec("sleep 601; pgrep -f 'sleep 60[0]'"))
    await until_result(sandbox.execs, lambda found: any(it.is_running for it in found))
    repeat = lab.hold(sandbox.id, "requested", node=1)
    await fault()
    with pytest.raises(SandboxRestoredError, match="sleep 600"):
        await sandbox.files.exists("a")
    repeat.unlink()
    await fails(sandbox, slow, "sleep 600")


async def _a_failed_file_call_has_shown_the_files(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    await sandbox.exec("touch x")
    pause = f"602.{random.getrandbits(64)}"
    call = lab.begin(sandbox.exec(f"rm x; sleep {pause}"))
    await until(lambda: asyncio.to_thread(find_process, "sleep", pause))
    with pytest.raises(NotFoundError):
        await sandbox.files.move("x", "y")
    await fault()
    await fails(sandbox, call, f"{pause}` was interrupted")
    assert not await sandbox.files.exists("x")


async def _a_way_out_forbids_a_repeat(lab: Lab, fault: Fault, *, allows: bool = False) -> None:
    sandbox = await lab.create(repeat_with_network=allows)
    async with sandbox.reverse_forward(8000, to="127.0.0.1:9"):
        call = await held(lab, sandbox, "ran", sandbox.exec("echo sent"))
        await fault()
        if allows:
            assert (await call).stdout == "sent\n"
        else:
            await fails(sandbox, call, "`echo sent` .* over the network")


async def _the_owner_can_allow_that_repeat(lab: Lab, fault: Fault) -> None:
    await _a_way_out_forbids_a_repeat(lab, fault, allows=True)


async def _run_for_a_repeat(sandbox: AsyncSandbox, command: str) -> ExecStream:
    """Run a command, and return the stream of a client that has got none of its responses."""
    start = pb.ExecStart(sandbox=sandbox.id, request_id="one", argv=["sh", "-c", command])
    connection = vars(sandbox)["_connection"]
    stream = ExecStream(connection, sandbox.id, start)
    await stream.open()
    while not isinstance(await stream.receive(), pb.ExecExit):
        pass
    return ExecStream(connection, sandbox.id, start)


async def _a_truncated_result_is_never_an_answer(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create(history_output=4)
    repeat = await _run_for_a_repeat(sandbox, "seq 9 | tee -a a")
    await fault()
    await fails(sandbox, repeat.open(), "exit status 0.* its output is lost")
    assert len((await sandbox.files.read("a")).split()) == 9


async def _no_stored_result_and_no_error_has_a_secret(lab: Lab, fault: Fault) -> None:
    await lab.prism.secrets.create("KEY", "the-value-of-the-key")
    sandbox = await lab.create(secrets=["KEY"])
    repeat = await _run_for_a_repeat(sandbox, "echo the-value-of-the-key | tee a")
    await fault()
    await fails(sandbox, repeat.open(), r"`echo \*\*\* . tee a` has ended .* its output is lost")


async def _a_stream_is_not_contradicted(lab: Lab, fault: Fault) -> None:
    sandbox = await lab.create()
    lines = (await sandbox.start_exec("date +%N; sleep 600")).lines()
    await anext(lines)
    await fault()
    await fails(sandbox, anext(lines), "its second run had other output")
    assert not any(it.is_running for it in await sandbox.execs())


async def test_a_loss_is_an_error_in_plain_words_and_all_else_is_hidden(
    tmp_path: Path, slack: int
) -> None:
    cases = (
        _the_patch_has_each_edit_once,
        _a_restore_takes_effect_once,
        _a_restore_without_a_copy_happens_again,
        _each_program_learns_of_a_lost_server,
        _a_program_without_a_step_is_named,
        _a_terminal_is_not_repeated,
        files_in_memory_are_named,
        _what_a_read_has_shown_stays,
        _what_a_helper_has_written_stays,
        _a_stateless_start_command_starts_again,
        _so_does_one_that_only_waits,
        _another_start_command_is_a_loss,
        _each_call_from_before_a_loss_fails,
        _a_failed_file_call_has_shown_the_files,
        _a_way_out_forbids_a_repeat,
        _the_owner_can_allow_that_repeat,
        _a_truncated_result_is_never_an_answer,
        _no_stored_result_and_no_error_has_a_secret,
        _a_stream_is_not_contradicted,
    )
    barrier = asyncio.Barrier(len(cases))

    async def fault() -> None:
        if await barrier.wait() == 0:
            await lab.strike("kill")
        await barrier.wait()

    async with run_lab(tmp_path, slack) as lab, asyncio.TaskGroup() as group:
        for case in cases:
            group.create_task(case(lab, fault))


async def test_a_command_runs_three_times_at_most_and_no_recovery_forgets_a_loss(
    tmp_path: Path, slack: int
) -> None:
    async with run_lab(tmp_path, slack) as lab:
        sandbox = await lab.create()
        idle = await lab.create()
        await idle.exec("sleep 600 >/dev/null 2>&1 &")
        call = lab.begin(sandbox.exec("sleep 601"))

        async def runs() -> bool:
            return call.done() or any(it.is_running for it in await sandbox.execs())

        for _ in range(3):
            await until(runs)
            assert not call.done()
            await lab.strike("kill")
        await fails(sandbox, call, "`sleep 601` was interrupted each time")
        await fails(idle, idle.exec("true"), "sleep 600")
        await lab.strike("drain")
        await idle.exec("true")


async def test_a_drain_waits_for_a_result_that_no_step_keeps(tmp_path: Path, slack: int) -> None:
    async with run_lab(tmp_path, slack) as lab:
        sandbox = await lab.create(history_output=0)
        idle = await lab.create()
        call = await held(lab, sandbox, "copied", sandbox.exec("echo 1 | tee a"))
        await lab.call("UncordonNode", node="two")
        await lab.call("DrainNode", node="one", deadline={"seconds": 600})
        await until_result(idle.info, lambda it: it.node == "two")
        lab.hold(sandbox.id, "copied").unlink()
        assert (await call).stdout == "1\n"


async def test_a_drain_after_a_restart_of_the_agent_reports_only_real_losses(
    tmp_path: Path, slack: int
) -> None:
    async with run_lab(tmp_path, slack) as lab:
        plain = await lab.create()
        waiting = await lab.create(start_command=["sleep", "infinity"])
        with_server = await lab.create()
        with_cache = await lab.create()
        await with_server.exec("sleep 600 >/dev/null 2>&1 &")
        await with_cache.exec("touch /dev/shm/cache")
        await lab.strike("restart")
        await lab.strike("drain")
        await plain.exec("true")
        await waiting.exec("true")
        await fails(with_server, with_server.exec("true"), "`sleep 600`")
        await fails(with_cache, with_cache.exec("true"), "are gone: `/dev/shm/cache`")


async def test_a_write_whose_second_copy_is_lost_too_is_reported(
    tmp_path: Path, slack: int
) -> None:
    async with run_lab(tmp_path, slack) as lab:
        sandboxes = [await lab.create() for _ in range(3)]
        for each in sandboxes:
            await each.exec("echo 1 > a")
        replicas = [lab.cluster.agents[it].data_dir for it in ("two", "logs")]

        def segments() -> set[Path]:
            return {file for it in replicas for file in it.glob("steps/log-*/*")}

        before = segments()
        await sandboxes[0].exec("echo 2 > a")
        await sandboxes[1].files.write("a", "2")
        await sandboxes[2].files.remove("a")
        await lab.agents["one"].kill()
        for path in segments() - before:
            path.unlink()
        await lab.strike("kill")
        for each in sandboxes:
            await fails(each, each.files.read("a"), "latest changes to its files are lost")
            assert await each.files.read("a") == "1\n"


async def test_a_read_that_fails_without_a_lease_is_no_gap(tmp_path: Path, slack: int) -> None:
    async with run_lab(tmp_path, slack, plant="fail_a_read_without_lease") as lab:
        sandbox = await lab.create()
        call = await held(lab, sandbox, "ran", sandbox.exec("echo 1 >> a"))
        failure = lab.agents["one"].data_dir / "fail-read"
        failure.touch()
        faults.pause(lab.control)
        try:
            lab.hold(sandbox.id, "ran").unlink()
            await until(lambda: not failure.exists())
        finally:
            faults.revive(lab.control)
        step = (await call).step
        assert [it.gap for it in await sandbox.history() if it.gap] == []
        await sandbox.restore(step)
        assert await sandbox.files.read("a") == "1\n"
