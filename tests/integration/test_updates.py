"""An update changes the start command and the idle timeout (docs/sandboxes/workspaces.md)."""

import asyncio
from contextlib import aclosing
from pathlib import Path
from typing import Any

import pytest

from prism_client import AsyncPrism, AsyncSandbox, InvalidArgumentError, SandboxRestoredError
from tests import needs
from tests.integration.recoveries import has_recovered
from tests.integration.servers import LEAVE, fails_once
from tests.rigs.cluster import Cluster
from tests.rigs.faults import restart_agent
from tests.rigs.preludes import short_lease
from tests.rigs.shared import Project
from tests.rigs.waiting import until_result

pytestmark = needs.sandboxes


def server(word: str, before: str = "") -> str:
    """Return a slow command whose child process answers each connection with a word."""
    code = (
        f"import signal, socket, time; {before}time.sleep(0.3)\n"
        'server = socket.create_server(("127.0.0.1", 5173))\n'
        f'while True: server.accept()[0].send(b"{word}")'
    )
    return f"echo {word} >> starts; python3 -c '{code}' & wait"


async def answer(sandbox: AsyncSandbox) -> str:
    return (await sandbox.exec("cat < /dev/tcp/127.0.0.1/5173", bash=True)).stdout


async def falls_asleep(prism: AsyncPrism, sandbox: AsyncSandbox) -> None:
    events: Any = prism.watch(sandbox=sandbox.id)
    async with aclosing(events):
        async for event in events:
            assert not event.sandbox.state.startswith("DELET")
            if event.sandbox.state in ("STOPPED", "PAUSED"):
                return


@pytest.mark.parametrize("on_idle", ["stop", "pause"])
async def test_a_workspace_wakes_with_its_server(prism: AsyncPrism, on_idle: str) -> None:
    box = await prism.create(name="ada", on_node_loss="restore", idle_timeout="10m", on_idle="stop")
    await box.update(start_command=server("one"), ready_check=5173, stateless=True)
    assert await answer(box) == "one"
    await box.update(idle_timeout=0.5, on_idle=on_idle)
    await falls_asleep(prism, box)
    await box.update(idle_timeout="10m")
    assert await answer(await prism.connect("ada")) == "one"


async def test_a_later_start_command_runs_now_and_at_each_start(prism: AsyncPrism) -> None:
    await prism.create(name="ada", history="1h")
    box = await prism.connect("ada")
    before = (await box.exec("true")).step
    await box.update(start_command=server("one"), ready_check=5173)
    assert [it.id for it in await box.execs() if it.is_running] == ["main"]
    assert await answer(box) == "one"
    await box.update(start_command=server("one"), ready_check=5173)
    await box.update(start_command=server("two"), ready_check=5173)
    assert await answer(box) == "two"
    assert await box.files.read("starts") == "one\ntwo\n"
    await box.restart()
    assert await answer(box) == "two"
    step = (await box.exec("true")).step
    (fork,) = await box.fork()
    assert await answer(fork) == "two"
    assert await answer(await prism.create(snapshot=(await box.history())[step].snapshot)) == "two"
    assert await box.restore(before) == []
    assert await answer(box) == "two"
    await box.update(start_command=False)
    assert await answer(box) == ""
    await box.restart()
    assert not [it for it in await box.execs() if it.is_running]


async def test_a_paused_or_stopped_sandbox_gets_the_command_when_it_runs(prism: AsyncPrism) -> None:
    box = await prism.create(start_command=server("one"), ready_check=5173)
    assert await answer(box) == "one"
    await box.pause()
    await box.update(start_command=server("two"), ready_check=5173)
    await box.resume()
    # A repeated update waits for the new command, which no exec has asked for.
    await box.update(start_command=server("two"), ready_check=5173)
    assert await answer(box) == "two"
    await box.stop()
    await box.update(start_command=server("three"), ready_check=5173)
    assert await answer(await prism.create(snapshot=await box.snapshot())) == "three"
    await box.start()
    assert await answer(box) == "three"


async def test_a_server_that_ignores_the_signal_is_killed(prism: AsyncPrism) -> None:
    deaf = server("deaf", "signal.signal(signal.SIGTERM, signal.SIG_IGN); ")
    box = await prism.create(start_command=deaf, ready_check=5173, stop_grace_period=0.5)
    assert await answer(box) == "deaf"
    await box.update(start_command=f"trap '' TERM; {server('shell')}", ready_check=5173)
    assert await answer(box) == "shell"
    await box.update(start_command=server("new"), ready_check=5173)
    assert await answer(box) == "new"


async def test_a_server_ends_although_its_command_has_returned(prism: AsyncPrism) -> None:
    box = await prism.create(start_command=server("one").removesuffix(" wait"), ready_check=5173)
    assert await answer(box) == "one"
    await box.update(start_command=server("two"), ready_check=5173)
    assert await answer(box) == "two"


async def test_a_restarted_agent_finishes_the_replacement(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        # It ends only when the test allows it.
        old = "trap 'touch asked' TERM; touch up; until [ -e go ]; do sleep 0.05; done"
        box = await cluster.prism.create(
            start_command=old, ready_check="ls up", stop_grace_period="5m"
        )
        await box.exec("true", check=True)
        async with asyncio.TaskGroup() as group:
            update = group.create_task(box.update(start_command=server("new"), ready_check=5173))
            await until_result(lambda: box.files.exists("asked"), bool)
            update.cancel()
        await restart_agent(cluster.agents["one"])
        await box.files.write("go", "")
        await until_result(lambda: box.files.exists("starts"), bool)
        assert await answer(box) == "new"


async def test_a_start_command_is_replaced_in_gvisor(tmp_path: Path) -> None:
    flags = [f"--runtime={needs.runtime('gvisor')}"]
    async with Cluster(tmp_path, agents=["one"], agent_flags=flags) as cluster:
        box = await cluster.prism.create(runtime="gvisor", stop_grace_period=0.5)
        deaf = server("deaf", "signal.signal(signal.SIGTERM, signal.SIG_IGN); ")
        await box.update(start_command=deaf, ready_check=5173)
        assert await answer(box) == "deaf"
        await box.update(start_command=server("new"), ready_check=5173)
        assert await answer(box) == "new"


async def test_a_broken_command_fails_one_call_and_no_start(prism: AsyncPrism) -> None:
    box = await prism.create()
    await box.update(start_command=["./missing"])
    await fails_once(box, "cannot run")
    await box.update(start_command="exit 3", ready_check=1)
    await fails_once(box, "status 3")
    await box.restart()
    await box.update(start_command=False)
    await box.exec("true", check=True)


async def test_a_recovery_runs_a_later_start_command_and_reports_the_loss(
    tmp_path: Path, slack: int
) -> None:
    async with Cluster(tmp_path, prelude=short_lease(4 * slack), agents=["one", "two"]) as cluster:
        box = await cluster.prism.create(on_node_loss="restore")
        await box.update(start_command=server("one"), ready_check=5173)
        assert await answer(box) == "one"
        await cluster.agents[(await box.info()).node].kill()
        await has_recovered(cluster, box, 1)
        with pytest.raises(SandboxRestoredError, match="start command"):
            await answer(box)
        assert await answer(box) == "one"


async def test_earlier_programs_do_not_count_as_part_of_the_command(prism: AsyncPrism) -> None:
    box = await prism.create(history="1h")
    await box.exec(LEAVE)
    await box.update(start_command=server("one"), ready_check=5173)
    assert await box.restore((await box.exec("true")).step) == ["sleep 600"]


async def test_an_idle_timeout_can_be_set_and_removed(prism: AsyncPrism) -> None:
    box = await prism.create(ttl="1h")
    with pytest.raises(InvalidArgumentError, match="on_idle: give an idle timeout"):
        await box.update(on_idle="stop")
    await box.update(idle_timeout="1h", on_idle="stop", ttl="never")
    await box.update(idle_timeout="never")
    assert (await box.info()).expire_time is None
    await box.fork()
    await box.update(idle_timeout=0.5)
    await falls_asleep(prism, box)
    await box.update(idle_timeout="never")
    await box.start()
    # The same timeout passes twice in another sandbox.
    await falls_asleep(prism, await prism.create(idle_timeout=1, on_idle="stop"))
    assert (await box.info()).state == "READY"


async def test_a_new_idle_timeout_counts_from_the_update(prism: AsyncPrism, slack: int) -> None:
    box = await prism.create()
    await box.exec("true")
    await asyncio.sleep(4 * slack)  # the sandbox must have been idle for longer than the timeout
    await box.update(idle_timeout=4 * slack)
    await box.exec("true", check=True)


async def test_prismctl_sets_and_removes_the_command(prism: AsyncPrism, project: Project) -> None:
    box = await prism.create(name="web")
    project.run("sandbox update web --start-command 'sleep 0.3; touch up' --ready-check 'ls up'")
    await box.exec("ls up", check=True)
    assert "touch up" in project.run("sandbox info web")
    project.run("sandbox update web --no-start-command --idle-timeout never")
    assert "Start command" not in project.run("sandbox info web")
