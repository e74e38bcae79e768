"""What only gVisor needs for saved memory: its refusals, and the stages of its saves."""

import asyncio
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from prism_client import AsyncSandbox
from prism_contract.errors import PrismError
from tests import needs
from tests.integration.saved_machines import IMAGE, WAIT_S, counting, run_machines, wait_for_state
from tests.rigs.cluster import Cluster
from tests.rigs.gateway import run_gateway
from tests.rigs.waiting import until, until_result

pytestmark = needs.gvisor

#: Lets an agent die after a function of a save has returned.
DIES = """
import os, signal
from prism_agent.data.disks import saved_machine
from prism_agent.data.snapshots import machines
from prism_agent.runtime.gvisor import commands, hold, saving
def dies(*arguments, real={function}, **options):
    result = real(*arguments, **options)
    if {condition}:
        os.kill(os.getpid(), signal.SIGKILL)
    return result
{function} = dies
"""
STAGES = [
    ("hold.Hold.request", "True"),
    ("hold.Hold.wait", "True"),
    ("commands.subprocess.Popen", "'pause' in arguments[0]"),
    ("commands.RunscCommands.pause", "True"),
    ("commands.subprocess.Popen", "'checkpoint' in arguments[0]"),
    ("commands.RunscCommands.checkpoint", "True"),
    ("saving._sync_files", "True"),
    ("saving.sync_directory", "True"),
    ("saving.sync_directory", "(arguments[0] / 'disk.machine').exists()"),
]
#: Listens on the Unix socket to which /dev/log leads.
SYSLOG = "echo $$ >/pid; exec busybox syslogd -n -O /log"
#: The stages that only a snapshot has.
SNAPSHOT_STAGES = [
    ("hold.Hold.end", "True"),
    ("commands.RunscCommands.resume", "True"),
    ("machines.Draft.put", "True"),
]


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with run_machines(tmp_path, "one", slots=3, runtime="gvisor") as made:
        yield made


def processes_in(directory: Path) -> list[str]:
    found = psutil.process_iter(["cwd", "name"])
    return [it.info["name"] for it in found if (it.info["cwd"] or "").startswith(str(directory))]


async def start(sandbox: AsyncSandbox, script: str, condition: str) -> None:
    (await sandbox.start_exec(script)).disconnect()
    await sandbox.exec(f"until {condition}; do sleep 0.1; done", check=True)


@pytest.mark.timeout(600)
async def test_a_kill_of_the_agent_at_each_stage_loses_nothing_and_leaves_no_process(
    cluster: Cluster,
) -> None:
    agent = cluster.agents["one"]
    program = agent.program
    sandbox = await cluster.prism.create(IMAGE, memory="256Mi")
    directory = agent.data_dir / "sandboxes" / sandbox.id

    async def restart() -> None:
        assert await agent.wait() == -signal.SIGKILL
        agent.program = program
        await agent.start()

    async with counting(sandbox) as counts_on:
        for number, (function, condition) in enumerate((*STAGES, *SNAPSHOT_STAGES)):
            await agent.kill()
            agent.program = DIES.format(function=function, condition=condition) + program
            await agent.start()
            await counts_on("one")
            await sandbox.exec(f"echo {number} >>/stages", check=True)
            is_pause = number < len(STAGES)
            saving = sandbox.pause(to_disk=True) if is_pause else sandbox.snapshot()
            async with asyncio.timeout(WAIT_S):
                results = await asyncio.gather(restart(), saving, return_exceptions=True)
            assert results[0] is None
            assert results[1] is None or not is_pause
            if is_pause:
                await wait_for_state(sandbox, "SAVED", "one")
                assert not agent.supervised(sandbox.id)
                await sandbox.resume()
            await counts_on("one")
            assert (await sandbox.files.read("/stages")).split() == [*map(str, range(number + 1))]
            assert processes_in(directory) == []
            assert not [*directory.glob("checkpoint*"), *directory.glob("disk.*")]


async def test_a_sandbox_that_cannot_be_saved_goes_on_and_the_error_names_the_program(
    cluster: Cluster,
) -> None:
    sandbox = await cluster.prism.create(IMAGE, memory="256Mi")
    async with counting(sandbox) as counts_on:
        await start(sandbox, SYSLOG, "[ -S /dev/log ]")
        await sandbox.snapshot()  # a socket in memory
        await sandbox.exec("kill -9 $(cat /pid); rm /dev/log; ln -s /log.sock /dev/log", check=True)
        await start(sandbox, SYSLOG, "[ -S /log.sock ]")
        for save in (sandbox.snapshot, sandbox.fork, lambda: sandbox.pause(to_disk=True)):
            with pytest.raises(PrismError, match=r"Unix socket .* 'busybox' \('/log.sock'\)"):
                await save()
            await counts_on("one")
        (fork,) = await sandbox.fork(with_memory=False)
        await fork.delete()
        await sandbox.exec("kill -9 $(cat /pid); rm /log.sock", check=True)

        # The resume would fail, or the program would get another file.
        await start(sandbox, "exec sleep 1d 3>/open", "pidof sleep && [ -e /open ]")
        await sandbox.files.remove("/open")
        with pytest.raises(PrismError, match=r"'/open' was removed or replaced.* by 'sleep'"):
            await sandbox.pause(to_disk=True)
        await counts_on("one")


@needs.current_gvisor
async def test_a_file_that_a_program_has_removed_is_saved_unless_it_is_too_large(
    cluster: Cluster,
) -> None:
    sandbox = await cluster.prism.create(IMAGE, memory="256Mi")
    script = "exec 3<>/gone; echo kept >&3; rm /gone; echo $$ >/pid; exec sleep 1d"
    await start(sandbox, script, "[ -s /pid ]")
    (fork,) = await sandbox.fork()
    assert (await fork.exec("cat /proc/$(cat /pid)/fd/3; ls /gone")).stdout == "kept\n"
    await fork.exec("head -c 200m /dev/zero >>/proc/$(cat /pid)/fd/3", check=True)
    with pytest.raises(PrismError, match="removed files have more than 128 MiB"):
        await fork.snapshot()


async def test_a_save_kills_no_sandbox_whose_kernel_has_grown(cluster: Cluster) -> None:
    sandbox = await cluster.prism.create(IMAGE, memory="256Mi")
    async with counting(sandbox) as counts_on:
        await sandbox.exec("for n in $(seq 600); do /bin/busybox true; done", check=True)
        await sandbox.snapshot()  # with Debian's gVisor, the kernel now has more than the limit
        await sandbox.update(cpu=2)
        await counts_on("one")
        assert not (await sandbox.info()).reason
        try:
            await sandbox.snapshot()
        except PrismError as error:
            assert "its kernel has grown" in error.message  # noqa: PT017  (only in old releases)
        await counts_on("one")
        await sandbox.update(memory="2Gi")
        await sandbox.snapshot()
        await counts_on("one")


async def test_the_pause_of_e2b_freezes_a_sandbox_that_cannot_be_saved(cluster: Cluster) -> None:
    with run_gateway(cluster.control.api) as gateway:
        made = await asyncio.to_thread(gateway.create, templateID=IMAGE, timeout=3600)
        sandbox = await cluster.prism.connect(made.id)
        await start(sandbox, "ln -s /log.sock /dev/log; busybox syslogd -n", "[ -S /log.sock ]")
        assert gateway.api("POST", f"/sandboxes/{made.id}/pause").status == 204
        assert (await sandbox.info()).state == "PAUSED"
        assert gateway.api("POST", f"/sandboxes/{made.id}/connect", {"timeout": 60}).status == 201
        await sandbox.exec("pidof busybox", check=True)


async def test_a_snapshot_has_memory_only_if_something_is_in_it(cluster: Cluster) -> None:
    async def has_memory(sandbox: AsyncSandbox) -> bool:
        return (await cluster.prism.snapshots.get(await sandbox.snapshot())).has_memory

    sandbox = await cluster.prism.create(IMAGE, memory="256Mi", start_command=["sleep", "infinity"])
    assert not await has_memory(sandbox)
    await sandbox.exec("touch /dev/shm/file", check=True)
    assert await has_memory(sandbox)
    await sandbox.exec("rm /dev/shm/file; setsid sleep 1d >/dev/null 2>&1 &", check=True)
    (fork,) = await sandbox.fork()
    assert await has_memory(fork)


async def test_damaged_or_foreign_memory_does_not_resume_and_the_files_open(
    cluster: Cluster,
) -> None:
    agent = cluster.agents["one"]
    sandbox = await cluster.prism.create(IMAGE, memory="256Mi")
    await start(sandbox, "echo kept >/file; sleep 1d", "[ -s /file ]")
    snapshot = await sandbox.snapshot()
    await sandbox.pause(to_disk=True)
    pages = agent.data_dir / "sandboxes" / sandbox.id / "disk.pages"
    intact = pages.read_bytes()
    pages.write_bytes(b"\xff" * len(intact))
    with pytest.raises(PrismError, match=r"runsc|start"):
        await sandbox.resume()
    # No program has run, so the memory is still there.
    pages.write_bytes(intact)
    await sandbox.start()
    await sandbox.exec("pidof sleep", check=True)

    await sandbox.pause(to_disk=True)
    await agent.kill()
    agent.program = (
        f"from prism_agent.runtime.gvisor import image; image.FORMAT = 0\n{agent.program}"
    )
    await agent.start()
    await until(
        lambda: cluster.control.call("GetNode", node="one").runtimes[0].memory_format[-1] == "0"
    )
    await sandbox.stop()
    await sandbox.start()
    copy = await cluster.prism.create(snapshot=snapshot, without_memory=True)
    for each in (sandbox, copy):
        assert (await each.exec("cat /file; pidof sleep")).stdout == "kept\n"


async def test_a_restorable_sandbox_is_forked_while_paused_and_outlives_its_node(
    tmp_path: Path,
) -> None:
    async with run_machines(tmp_path, "one", "two", slots=4, runtime="gvisor") as cluster:
        sandbox = await cluster.prism.create(IMAGE, memory="256Mi", on_node_loss="restore")
        await sandbox.restore(await sandbox.snapshot())  # from now on it starts without memory
        waiting = await sandbox.start_exec("until [ -e /go ]; do sleep 0.1; done", timeout=15)
        waiting.disconnect()
        await sandbox.pause()
        (first,) = await sandbox.fork()
        await first.delete()
        await asyncio.sleep(20)  # longer than the timeout, and than a lease
        (fork,) = await sandbox.fork()
        await fork.files.write("/go", "")
        assert (await (await fork.attach(waiting.id)).wait()).exit_code == 0
        await fork.delete()

        node = (await sandbox.info()).node
        await sandbox.pause(to_disk=True)
        await until_result(sandbox.explain, lambda text: "a copy in another place" in text)
        await cluster.agents[node].kill()
        cluster.run(f"node rm {node} --force")
        await sandbox.exec("touch /go", check=True)
        assert (await (await sandbox.attach(waiting.id)).wait()).exit_code == 0
