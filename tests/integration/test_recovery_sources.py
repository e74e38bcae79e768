"""A recovery finds the right steps after exits, moves and forks, and on each kind of node.

Most tests run twice: with steps that go to another node, and to an object store.
"""

import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

from tests import needs
from tests.integration.recoveries import (
    HistoryLab,
    held,
    recovered,
)
from tests.integration.replication import replicated
from tests.rigs.agent import unprivileged
from tests.rigs.agent.process import running
from tests.rigs.agent.steps import kill_all
from tests.rigs.fakes.object_store import ObjectStore
from tests.rigs.image_builder import busybox_image
from tests.rigs.registry import Registry
from tests.rigs.stores import records_in
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes


async def test_an_agent_that_dies_with_its_sandboxes_restores_them(
    tmp_path: Path, store: ObjectStore | None
) -> None:
    async with HistoryLab(tmp_path, store, 60) as lab:
        sandbox, node = await lab.episode(2)
        agent = lab.agents[node]
        await agent.kill()
        kill_all(agent.supervised(sandbox.id))
        wait_for("its programs end", lambda: not agent.supervised(sandbox.id))
        await agent.start()
        assert await recovered(sandbox) == "12"


async def test_an_agent_that_deletes_its_sandboxes_at_its_exit_sends_their_last_steps(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    async with HistoryLab(tmp_path, store, 4 * slack, "--on-exit=delete") as lab:
        sandbox, node = await lab.episode(1)
        await sandbox.exec("echo 2 >> a")
        assert await lab.agents[node].end() == 0
        assert await recovered(sandbox) == "12"


async def test_a_finished_history_outlives_one_node_after_the_other_and_then_leaves_nothing(
    tmp_path: Path, store: ObjectStore | None, slack: int, registry: Registry
) -> None:
    image = registry.push(busybox_image(tmp_path / "app"), f"steps-{bool(store):d}:1")
    async with HistoryLab(tmp_path, store, 4 * slack, nodes=3) as lab:
        sandbox, first = await lab.episode(2, image=image)
        await sandbox.delete()
        # The tag moves on, so only the cluster has the image of the steps.
        other = busybox_image(tmp_path / "other", environment={"A": "1"})
        registry.push(other, image.rpartition("/")[2])
        lab.run(f"node drain {first} --wait")
        await lab.lose(first)
        await replicated(lab.prism, sandbox)
        await lab.lose(second := lab.other(first))
        steps = await lab.prism.history(sandbox.id)
        assert [it.kind for it in steps] == ["start", "command", "command", "end"]
        async with lab.prism.create(snapshot=steps[2].snapshot) as copy:
            assert (await copy.exec("cat a")).stdout == "1\n2\n"
        for each in (sandbox, copy):
            await lab.prism.histories.delete(each.id)
        for name in (first, second):
            await lab.agents[name].start()
        wait_for("no node has a log", lambda: not any(tmp_path.glob("*/steps/log-*")))
        wait_for("the store is empty", lambda: not (store and store.folders()))


async def test_a_history_goes_on_after_a_move_of_a_stopped_and_of_a_running_sandbox(
    tmp_path: Path,
) -> None:
    async with HistoryLab(tmp_path, None, 15) as lab:
        sandbox = await lab.prism.create(history="1h", on_node_loss="reschedule")
        await sandbox.exec("echo 1 > a")
        first = (await sandbox.info()).node
        await sandbox.stop()
        lab.run(f"node drain {first} --wait")
        lab.run(f"node uncordon {first}")
        await sandbox.restart()
        assert (await sandbox.exec("echo 2 >> a")).step == 4
        lab.run(f"node drain {lab.other(first)} --wait")
        assert (await sandbox.exec("echo 3 >> a")).step == 7
        steps = await sandbox.history()
        assert [it.number for it in steps] == [*range(8)]
        files = [await steps[it].snapshot.files.read("a") for it in (1, 4, 7)]
        assert files == ["1\n", "1\n2\n", "1\n2\n3\n"]


async def test_a_replica_cannot_change_the_files_of_a_recovery(tmp_path: Path, slack: int) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack, nodes=3) as lab:
        sandbox, owner = await lab.episode(0)
        await sandbox.files.write("a", "honest")
        # Random data is not compressed, so a segment has these bytes as they are.
        await sandbox.files.write("b", b"honest" + os.urandom(100_000))
        (name,) = {*lab.holders()} - {owner}
        lab.control.call("CordonNode", node=name)
        replica = lab.agents[name]
        await replica.kill()
        segments = {path: path.read_bytes() for path in replica.data_dir.glob("steps/log-*/*")}
        for path, data in segments.items():
            path.write_bytes(data.replace(b"honest", b"forged"))
        await lab.lose(owner)
        await replica.start()
        wait_for("it is noticed", lambda: "another digest" in lab.row(sandbox).message)
        # This segment never becomes a replica elsewhere, so the new node must read it from here.
        first = next(it for it in segments if it.name == "0")
        segments[first] = segments[first][:5] + b"\0\0\0\0" + segments[first][9:]
        for path, data in sorted(segments.items()):
            path.write_bytes(data)
        assert await recovered(sandbox) == "honest"
        assert not records_in(replica.data_dir / "store", "snapshot")


async def test_a_step_with_many_segments_comes_to_a_node_without_a_replica(
    tmp_path: Path, store: ObjectStore | None, slack: int
) -> None:
    async with HistoryLab(tmp_path, store, 5 * slack, nodes=3) as lab:
        sandbox, owner = await lab.episode(1)
        fill = "head -c 30M /dev/urandom | split -b 20K; head -c 9M /dev/urandom > big"
        expected = (await sandbox.exec(f"{fill}; cat * | sha1sum")).stdout
        for name in lab.holders():
            lab.control.call("CordonNode", node=name)
        await lab.lose(owner)
        assert await recovered(sandbox) == "1"
        assert (await sandbox.exec("cat * | sha1sum")).stdout == expected


async def test_a_fork_is_answered_only_when_it_would_outlive_its_node(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack) as lab:
        sandbox, owner = await lab.episode(2)
        lab.switch(owner, "mute").touch()
        (deaf := lab.switch(lab.other(owner), "deaf")).touch()  # it gets no replica of the fork
        forking = await held(sandbox.fork(1))
        deaf.unlink()
        (fork,) = await forking
        assert (await fork.info()).node == owner
        await lab.lose(owner)
        assert await recovered(fork) == "12"


@contextlib.asynccontextmanager
async def without_root(lab: HistoryLab, name: str) -> AsyncIterator[None]:
    unprivileged.second_user.check()
    with unprivileged.home() as home:
        agent = unprivileged.rootless_agent(home, lab.control.api, f"--name={name}")
        async with running(agent) as lab.agents[name]:
            lab.control.wait_for_ready_nodes(name)
            yield


async def test_a_fork_is_restored_on_nodes_without_root(tmp_path: Path, slack: int) -> None:
    async with (
        HistoryLab(tmp_path, None, 4 * slack, nodes=0) as lab,
        without_root(lab, "one"),
        without_root(lab, "two"),
    ):
        sandbox, owner = await lab.episode(2)
        (fork,) = await sandbox.fork(1)
        await lab.lose(owner)
        assert await recovered(fork) == "12"


async def test_files_from_a_node_with_root_are_restored_only_on_such_a_node(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack) as lab:
        sandbox, owner = await lab.episode(2)
        async with without_root(lab, "three"):
            lab.control.call("CordonNode", node=lab.other(owner))
            await lab.lose(owner)
            wait_for("it waits", lambda: "fetch one without root" in str(lab.row(sandbox)))
            lab.run(f"node uncordon {lab.other(owner)}")
            assert await recovered(sandbox) == "12"
