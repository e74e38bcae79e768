"""Finished histories leave the replicated state, and are still kept, scored and searched."""

import contextlib
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests import needs
from tests.integration.recoveries import remove_node, store_flags
from tests.integration.replication import replicated
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.fakes.object_store import ObjectStore, run_object_store
from tests.rigs.preludes import QUICK_RETRIES
from tests.rigs.programs import run_prismd
from tests.rigs.saved_images import BASE, archive
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes

_DELAYS = "--archive-delay=0", "--cleanup-delay=1"
_MANY_FILES = "mkdir /many; for i in $(seq 600); do echo $i > /many/$i.txt; done"


def archiving(directory: Path, size: int, store: ObjectStore | None) -> Cluster:
    """Return a cluster that archives each finished history at once."""
    return Cluster(
        directory,
        size,
        *_DELAYS,
        agents=["one", "two"],
        agent_flags=store_flags(store),
        agent_prelude=QUICK_RETRIES,
    )


async def episode(lab: Cluster, command: str, **options: Any) -> str:
    async with lab.prism.create(**{"history": "1d", "labels": {"run": "7"}, **options}) as sandbox:
        await sandbox.exec(command, check=True)
        await replicated(lab.prism, sandbox)
    return sandbox.id


def wait_until_archived(control: ControlNode, count: int) -> None:
    def counts() -> list[float]:
        return [control.metric(f'prism_histories{{place="{it}"}}') for it in ("state", "archive")]

    wait_for(f"{count} archived histories", lambda: counts() == [0, count])


def listed(control: ControlNode, **request: Any) -> list[str]:
    page = control.call("ListHistories", **request)
    assert not page.warning
    return [it.sandbox_id for it in page.histories]


async def test_an_archived_history_keeps_its_steps_and_gets_a_score(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", *_DELAYS, agents=["one"]) as lab:
        control = lab.control
        async with lab.prism.create(history="1d") as sandbox:
            await sandbox.exec("echo 1 > /main.py", check=True)
        wait_until_archived(control, 1)
        control.call("AnnotateHistory", sandbox=sandbox.id, scores={"reward": 1})
        assert listed(control, filter="scores.reward > 0", changed="/main.py") == [sandbox.id]
        assert listed(control, changed="/other.py") == []
        step = (await lab.prism.history(sandbox.id))[1]
        assert await step.snapshot.files.read("/main.py") == "1\n"


async def test_archived_histories_are_scored_and_searched_on_each_control_node(
    tmp_path: Path,
) -> None:
    async with archiving(tmp_path, 3, None) as lab:
        control, other = lab.followers()
        cheat = await episode(lab, f"{_MANY_FILES}; mkdir /tests; echo > /tests/a.py")
        honest = await episode(lab, "echo 1 > /main.py", name="honest")
        wait_until_archived(control, 2)
        task = {"task": "HumanEval/0"}
        control.call("AnnotateHistory", sandbox=cheat, scores={"reward": -1}, metadata=task)
        control.call("AnnotateHistory", sandbox="honest", scores={"reward": 1}, metadata=task)
        for _ in ("at once", "in the archive again"):
            assert listed(other, filter="scores.reward < 1") == [cheat]
            assert listed(other, order_by="scores.reward desc") == [honest, cheat]
            assert listed(other, changed="/tests/*") == [cheat]
            # The index has only the directory, so the steps must answer.
            assert listed(other, changed="*/599.txt") == [cheat]
            assert listed(other, changed="*/601.txt") == []
            (group,) = other.call("SummarizeHistories", label_selector={"run": "7"}).groups
            assert group.name == "HumanEval/0"
            assert group.statistics.min_score == -1
            wait_until_archived(other, 2)

        steps = await lab.prism.history("honest")
        assert (await steps[1].diff()).added == ["/main.py"]
        async with lab.prism.create(snapshot=steps[1].snapshot) as branch:
            assert await branch.files.read("/main.py") == "1\n"
            assert listed(control, filter="NOT scores.reward:*") == [branch.id]
        control.call("DeleteHistory", sandbox=honest)
        assert other.reason("GetHistory", sandbox=honest) == "HISTORY_NOT_FOUND"
        nan = {"reward": float("nan")}
        assert other.reason("AnnotateHistory", sandbox=cheat, scores=nan) == "INVALID_ARGUMENT"

        # Without nodes, the index still answers, and says what it cannot know.
        wait_until_archived(control, 2)
        assert listed(control, filter="scores.reward = -1") == [cheat]
        for agent in lab.agents.values():
            await agent.kill()
        assert cheat in control.call("ListHistories", changed="*/599.txt").warning
        shutil.rmtree(control.data / "history-index")
        assert "archived histories" in control.call("ListHistories").warning
        assert control.reason("GetHistory", sandbox=cheat) == "INDEX_INCOMPLETE"
        await lab.agents["two"].start()
        wait_for("a new index", lambda: not control.call("ListHistories").warning)
        assert listed(control, filter="scores.reward = -1") == [cheat]


async def test_removed_and_expired_histories_free_their_space_in_a_shared_log(
    tmp_path: Path, store: ObjectStore | None
) -> None:
    def size_bytes() -> int:
        with contextlib.suppress(FileNotFoundError):
            on_nodes = sum(it.stat().st_size for it in tmp_path.glob("*/steps/log-*/*"))
            return on_nodes + (sum(store.objects().values()) if store else 0)
        return 10**9

    async with archiving(tmp_path, 1, store) as lab:
        control = lab.control
        shared = f"{_MANY_FILES}; seq 99999 > /s"
        own = "head -c 3000000 /dev/urandom > /own"
        removed = await episode(lab, f"{shared}; {own}", node="one")
        kept = await episode(lab, shared, node="one")
        await episode(lab, own, node="one", history="4s")
        assert size_bytes() > 12_000_000
        control.call("DeleteHistory", sandbox=removed)
        wait_until_archived(control, 1)
        wait_for("free space", lambda: size_bytes() < 1_000_000)

        # The removed history had written the chunks that this one needs.
        assert listed(control, changed="*/599.txt") == [kept]
        step = (await lab.prism.history(kept))[1]
        async with lab.prism.create(snapshot=step.snapshot, history=0, node="two") as copy:
            assert (await copy.exec("cat /many/7.txt; wc -l < /s")).stdout == "7\n99999\n"
        control.call("DeleteHistory", sandbox=kept)
        wait_for("no logs", lambda: not size_bytes())


async def outdate_backup(lab: Cluster, bucket: ObjectStore, ids: list[str]) -> None:
    """Remove all histories, and wait until the cluster has deleted data that is younger."""
    control = lab.control
    for key in ids:
        control.call("DeleteHistory", sandbox=key)
    wait_until_archived(control, 0)
    known = bucket.folders()
    later = await episode(lab, "echo later > /a")
    async with lab.prism.create() as sandbox:
        await sandbox.snapshot("later")
    wait_for("a stored snapshot", lambda: "object store" in lab.run("snapshot ls"))
    wait_until_archived(control, 1)
    added = bucket.folders() - known
    control.call("DeleteHistory", sandbox=later)
    lab.run("snapshot rm later")
    wait_for("what no backup needs is deleted", lambda: not added & bucket.folders())


@pytest.mark.parametrize("lost", ["nodes and index", "control nodes too"])
async def test_the_object_store_brings_back_episodes_with_their_scores(
    tmp_path: Path, lost: str
) -> None:
    with run_object_store() as bucket:
        async with archiving(tmp_path, 1, bucket) as lab:
            control = lab.control
            lab.run(f"image import {archive(tmp_path, 'v1')} {BASE} --node one")
            async with lab.prism.create(BASE) as task:
                await task.exec("echo task > /a", check=True)
                await task.snapshot("task")
            ids = [await episode(lab, f"echo {it} >> /a", snapshot="task") for it in range(3)]
            for number, key in enumerate(ids):
                control.call("AnnotateHistory", sandbox=key, scores={"reward": number})
            wait_until_archived(control, 3)
            wait_for("an index to lose", (control.data / "history-index").exists)
            lab.run("snapshot rm task")
            lab.run(f"image rm {BASE}")
            assert "kept for 3d" in lab.run(f"backup {tmp_path / 'backup'}")
            if lost == "control nodes too":
                await outdate_backup(lab, bucket, ids)
            for name in lab.agents:
                await remove_node(lab, name)
            control.stop()
            shutil.rmtree(control.data / "history-index")
            if lost == "control nodes too":
                shutil.rmtree(control.data)
                run_prismd("restore", f"--from={tmp_path / 'backup'}", *control.address_flags[:2])
            control.start().wait_ready()

            await lab.add_agents(*store_flags(bucket), names=["new"], prelude=QUICK_RETRIES)
            wait_for("a new index", lambda: not control.call("ListHistories").warning)
            assert listed(control, order_by="scores.reward") == ids
            for number, key in enumerate(ids):
                assert control.call("GetHistory", sandbox=key).scores == {"reward": number}
                step = (await lab.prism.history(key))[1]
                # The nodes of a backup are READY until their leases end.
                async with lab.prism.create(snapshot=step.snapshot, history=0, node="new") as copy:
                    assert await copy.files.read("/a") == f"task\n{number}\n"
