"""Saved memory in docs/failure-contract.md. Only `make vm` runs this with virtual machines."""

import asyncio
import signal
from pathlib import Path

from tests import needs
from tests.integration.saved_machines import (
    IMAGE,
    WAIT_S,
    add_nodes,
    counting,
    each_runtime,
    run_machines,
    wait_for_state,
)
from tests.rigs.agent.vm import find_qemu
from tests.rigs.fakes.object_store import run_object_store
from tests.rigs.waiting import until_result

#: Lets an agent die in a save, before or after the write that makes the saved machine valid.
DIES = """
import os, signal
from prism_agent.runtime.vm import saving
def write_header(*arguments, real=saving.write_header):
    if {is_after}:
        real(*arguments)
    os.kill(os.getpid(), signal.SIGKILL)
saving.write_header = write_header
"""


@needs.time_for_vms
async def test_a_machine_whose_qemu_is_killed_starts_again_with_its_files(tmp_path: Path) -> None:
    async with run_machines(tmp_path, "one") as cluster:
        sandbox = await cluster.prism.create(IMAGE, memory="256Mi")
        await sandbox.exec("echo kept >/file; sync", check=True)
        find_qemu(cluster.agents["one"], sandbox.id).send_signal(signal.SIGKILL)
        await until_result(sandbox.info, lambda info: info.state != "READY")
        info = await sandbox.info()
        assert info.state == "STOPPED"
        assert info.reason == "SUPERVISOR_DIED"
        await sandbox.start()
        assert await sandbox.files.read("/file") == "kept\n"


@needs.time_for_vms
async def test_a_pause_to_disk_is_finished_after_its_agent_was_killed(tmp_path: Path) -> None:
    async with run_machines(tmp_path, "one") as cluster:
        agent = cluster.agents["one"]
        sandbox = await cluster.prism.create(IMAGE, memory="256Mi")
        program = agent.program
        async with counting(sandbox) as counts_on:
            await counts_on("one")
            # The first save writes all memory. Later ones change the file that QEMU has mapped.
            for is_after in (False, False, True):
                await agent.kill()
                agent.program = DIES.format(is_after=is_after) + program
                await agent.start()
                await counts_on("one")
                async with asyncio.timeout(WAIT_S), asyncio.TaskGroup() as group:
                    group.create_task(sandbox.pause(to_disk=True))
                    assert await agent.wait() == -signal.SIGKILL
                    agent.program = program
                    await agent.start()
                await wait_for_state(sandbox, "SAVED", "one")
                assert not agent.supervised(sandbox.id)
                await sandbox.resume()
                await counts_on("one")


@each_runtime
async def test_a_saved_machine_survives_the_loss_of_all_nodes_in_the_object_store(
    tmp_path: Path, runtime: str
) -> None:
    with run_object_store() as store:
        flag = f"--object-store={store.url}"
        async with run_machines(tmp_path, "one", flags=(flag,), runtime=runtime) as cluster:
            sandbox = await cluster.prism.create(IMAGE, memory="256Mi")
            # The word is only in the memory of the guest.
            word = "cat /proc/sys/kernel/random/uuid | tee /dev/shm/word"
            word = (await sandbox.exec(f"echo kept >/file; {word}", check=True)).stdout
            program = await sandbox.start_exec("until [ -e /go ]; do sleep 0.1; done; exit 7")
            program.disconnect()
            await sandbox.pause(to_disk=True)
            async with asyncio.timeout(WAIT_S):
                while "object store" not in await sandbox.explain():  # noqa: ASYNC110
                    await asyncio.sleep(0.2)
            await cluster.agents["one"].kill()
            cluster.run("node rm one --force")
            await wait_for_state(sandbox, "SAVED", "")

            await add_nodes(cluster, flag, names=["new"], runtime=runtime)
            found = await sandbox.exec("touch /go; cat /file /dev/shm/word", check=True)
            assert found.stdout == f"kept\n{word}"
            assert (await (await sandbox.attach(program.id)).wait()).exit_code == 7
            await until_result(cluster.prism.snapshots.list, lambda found: not found)
