"""Each runtime tells what has changed: for steps, diffs, restores, grading and recoveries.

`make vm` runs the same tests with virtual machines.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from prism_client import (
    AsyncSandbox,
    PrismError,
    SandboxRestoredError,
    SubmissionError,
    WrongStateError,
)
from tests import needs
from tests.integration.recoveries import remove_node
from tests.integration.saved_machines import IMAGE, WAIT_S, import_image
from tests.rigs.agent.process import VM_ACCELERATOR
from tests.rigs.agent.vm import WITHOUT_TEST
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import until_result

pytestmark = needs.sandboxes

_RUNTIME = "vm" if os.environ.get("PRISM_TEST_VM") else "namespaces"
_ODD_FILES = """mkdir -p /w/d; cd /w; echo 1 > a; ln a d/b; ln -s a l; chown 7:8 a; chmod 4750 a
mkfifo p; dd if=a of=hole bs=1 seek=3000000; rm /bin/bash"""
_LOOK = "cd /w; stat -c '%N %A %u %g %h %s %Y' a d/b l p hole; cat a; ls /bin/bash"


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Cluster]:
    flags = [f"--runtime={needs.runtime(_RUNTIME)}", "--on-exit=delete"]
    if _RUNTIME == "vm":
        flags.append(f"--vm-accelerator={VM_ACCELERATOR}")
    async with Cluster(tmp_path, request_timeout_s=WAIT_S) as cluster:
        await cluster.add_agents(*flags, names=["one", "two"], prelude=WITHOUT_TEST)
        import_image(cluster, tmp_path, "one")
        yield cluster


async def sh(sandbox: AsyncSandbox, script: str) -> str:
    return (await sandbox.exec(["sh", "-c", script])).stdout


async def test_steps_have_their_files_and_bring_them_back_after_a_killed_node(
    nodes: Cluster,
) -> None:
    sandbox = await nodes.prism.create(IMAGE, on_node_loss="restore")
    expected = await sh(sandbox, f"{_ODD_FILES}; {_LOOK}")
    await sh(sandbox, "cd /w; echo 2 > a; rm -r d")
    diff = await (await sandbox.history())[2].diff()
    assert diff.changed == ["/w/a"]
    assert diff.removed == ["/w/d", "/w/d/b"]
    assert "-1\n+2" in await diff.patch("/w")

    await sandbox.restore(1)
    assert await sh(sandbox, f"{_LOOK}; echo 3 > c") == expected
    assert (await sandbox.diff(since=1)).added == ["/w/c"]
    node = (await sandbox.info()).node
    await nodes.agents[node].kill()
    nodes.run(f"node rm {node} --force")
    assert await sh(sandbox, f"{_LOOK}; cat c; echo 4 > c") == expected + "3\n"

    await sandbox.stop()  # probably before the last step is read
    steps = await sandbox.history()
    assert [each.gap for each in steps] == [""] * 8
    assert steps[3].message.startswith("started from the snapshot")
    assert [each.changed_paths for each in steps[-2:]] == [["/w/c"], []]
    assert await steps[-1].snapshot.files.read("/w/c") == "4\n"


async def test_a_grader_gets_the_changes_since_a_snapshot(nodes: Cluster) -> None:
    async with nodes.prism.create(IMAGE, node_selector={"n": "one"}) as prepared:
        await sh(prepared, "mkdir /repo; cd /repo; echo bug > code; echo strict > test; : > old")
        task = await prepared.snapshot("task")
    model = await nodes.prism.create(snapshot=task, history="1h", node_selector={"n": "two"})
    await sh(model, "cd /repo; echo fix > code; echo lax > test; rm old")
    submission = await model.submission("task", ["/repo"], exclude=["test"])
    assert submission.removed == ["/repo/old"]
    assert submission.ignored == []
    async with nodes.prism.create_grader(submission, history=0) as grader:
        assert await sh(grader, "cat /repo/*") == "fix\nstrict\n"
    assert (await model.diff()).changed == ["/repo/code", "/repo/test"]
    assert (await model.history())[1].changed_paths == ["/repo/code", "/repo/old", "/repo/test"]
    assert await task.files.read("/repo/code") == "bug\n"
    assert not [it for each in nodes.agents.values() for it in each.data_dir.glob("*/reader-*")]


async def test_a_step_that_no_node_could_restore_is_a_gap(nodes: Cluster) -> None:
    sandbox = await nodes.prism.create(IMAGE, on_node_loss="restore")
    await sh(sandbox, "for it in /a /b; do dd if=/dev/null of=$it bs=1M seek=15000000; done")
    assert "TiB" in (await sandbox.history())[-1].gap
    with pytest.raises(PrismError, match="TiB") as raised:
        await sandbox.commit("huge:1")
    assert raised.value.origin == "sandbox"
    await sh(sandbox, "rm /a")
    await sh(sandbox, "dd if=/dev/null of=/b bs=1M seek=14000000")
    await sandbox.restore((await sandbox.history())[-1].number)


@needs.time_for_vms
async def test_a_machine_that_destroys_its_disk_has_no_submission(nodes: Cluster) -> None:
    sandbox = await nodes.prism.create(IMAGE, history="1h", memory="256Mi")
    task = (await sandbox.history())[0].snapshot
    script = """mount -o remount,ro /; echo u > /proc/sysrq-trigger
    until grep -qx ro /proc/fs/ext4/vda/options; do :; done
    dd if=/dev/zero of=/dev/vda bs=4k count=64 conv=fsync; echo c > /proc/sysrq-trigger"""
    with pytest.raises(PrismError):
        await sh(sandbox, script)
    await sandbox.stop()
    with pytest.raises(SubmissionError, match="ended during its start"):
        await sandbox.submission(task, ["/repo"])


@needs.time_for_vms
async def test_a_machine_has_no_gap_with_a_busy_disk_a_pause_a_new_agent_and_a_drain(
    nodes: Cluster,
) -> None:
    sandbox = await nodes.prism.create(IMAGE, on_node_loss="restore", memory="256Mi")
    await sh(sandbox, "(until [ -e /done ]; do echo > /busy; done) > /dev/null 2>&1 &")
    await sh(sandbox, "echo 1 > /a; echo 1 > /var/lib/docker/layer")
    await sandbox.pause()
    with pytest.raises(PrismError, match="resume"):
        await sandbox.diff()
    with pytest.raises(PrismError, match="resume"):
        await sandbox.files.read("/a")
    await sandbox.resume()
    await sh(sandbox, ": > /done")
    await nodes.agents[node := (await sandbox.info()).node].kill()
    await nodes.agents[node].start()
    await sh(sandbox, "echo 2 >> /a")
    drain = f"node drain {node} --deadline 1s --wait --request-timeout {WAIT_S:.0f}s"
    await asyncio.to_thread(nodes.run, drain)
    with pytest.raises(SandboxRestoredError, match="/var/lib/docker"):
        await sh(sandbox, "echo 3 >> /a")
    await sh(sandbox, "echo 3 >> /a")
    assert (await sandbox.diff()).added == ["/a", "/busy", "/done"]
    await sandbox.pause(to_disk=True)
    await sandbox.delete()
    await until_result(sandbox.history, lambda found: found[-1].kind == "end")
    steps = await sandbox.history()
    assert [each.gap for each in steps if each.gap] == []
    assert [each.kind for each in steps[-5:]] == ["end", "start", "notice", "command", "end"]
    assert await steps[-1].snapshot.files.read("/a") == "1\n2\n3\n"


@needs.time_for_vms
@pytest.mark.parametrize("has_containers", [False, True])
async def test_a_stopped_machine_tells_if_it_has_lost_the_storage_of_docker_with_its_node(
    nodes: Cluster, has_containers: bool
) -> None:
    sandbox = await nodes.prism.create(IMAGE, on_node_loss="restore", memory="256Mi")
    await sh(sandbox, "echo 1 > /a" + "; echo 1 > /var/lib/docker/layer" * has_containers)
    node = (await sandbox.info()).node
    await sandbox.stop()
    await remove_node(nodes, node)
    await sandbox.start()
    if has_containers:
        with pytest.raises(SandboxRestoredError, match="/var/lib/docker"):
            await sh(sandbox, "true")
    assert await sh(sandbox, "cat /a") == "1\n"


@needs.time_for_vms
@pytest.mark.parametrize("to_disk", [False, True])
async def test_reads_during_the_pause_of_a_machine_make_no_gap(
    nodes: Cluster, to_disk: bool
) -> None:
    sandbox = await nodes.prism.create(IMAGE, on_node_loss="restore", memory="256Mi")
    await sh(sandbox, "echo 1 > /a; (while sleep 1; do echo > /busy; done) > /dev/null 2>&1 &")
    assert await sandbox.files.read("/a") == "1\n"

    async with asyncio.timeout(WAIT_S), asyncio.TaskGroup() as group:
        pause = group.create_task(sandbox.pause(to_disk=to_disk))
        while not pause.done():
            with contextlib.suppress(WrongStateError):
                assert await sandbox.files.read("/a") == "1\n"
        await sandbox.resume()
        assert await sh(sandbox, "cat /a") == "1\n"
    assert [each.gap for each in await sandbox.history() if each.gap] == []


@needs.time_for_vms
async def test_a_snapshot_of_a_paused_machine_has_changes_that_its_history_knows_to_lack(
    nodes: Cluster,
) -> None:
    sandbox = await nodes.prism.create(IMAGE, on_node_loss="restore", memory="256Mi")
    await sh(sandbox, "(while sleep 1; do echo >> /busy; done) > /dev/null 2>&1 &")
    await sandbox.pause()
    await sandbox.snapshot()
    assert (await sandbox.history())[-1].gap
    await sandbox.resume()
    await sh(sandbox, "true")
    assert not (await sandbox.history())[-1].gap
