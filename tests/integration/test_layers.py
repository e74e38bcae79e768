"""Snapshots cost what has changed, load on demand, and survive faults (docs/adr/0181)."""

import asyncio
import contextlib
import shutil
from functools import partial
from pathlib import Path

import psutil
import pytest

from prism_client import AsyncSandbox, PrismError
from prism_contract.limits import MIB
from tests import needs
from tests.integration.filled_sandboxes import (
    CHECK,
    FILL,
    filled,
    mounted,
    output_in,
    run,
    stored_bytes,
    workers,
)
from tests.integration.held_copies import PRELUDE, holding, wait_until_held
from tests.integration.quota_refusals import REFUSALS, refusing_at_once
from tests.rigs.agent.process import AgentProcess, received_bytes
from tests.rigs.cluster import Cluster
from tests.rigs.programs import run_program
from tests.rigs.stores import query, records_in
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes


#: For agents that get only what a sandbox reads.
_ONLY_ON_DEMAND = "from prism_agent.data.content import loader; loader._COMPLETION_DELAY_S = 3600"


def read_bytes(agent: AgentProcess) -> int:
    return sum(it.io_counters().read_chars for it in (psutil.Process(agent.pid), *workers(agent)))


@needs.root  # otherwise a copy has its own files, and shares no layers
async def test_a_snapshot_reads_stores_and_counts_only_what_has_changed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], prelude=REFUSALS) as cluster:
        agent = cluster.agents["one"]
        (sandbox, _) = await filled(cluster)
        cluster.control.call("UpdateProject", name="default", quota={"snapshot_bytes": 30 * MIB})

        async def cost(source: AsyncSandbox, step: str, name: str) -> tuple[int, int]:
            await run(source, step)
            before = read_bytes(agent), stored_bytes(agent)
            await source.snapshot(name)
            return read_bytes(agent) - before[0], stored_bytes(agent) - before[1]

        assert min(await cost(sandbox, "true", "first")) > 24 * MIB
        assert (await cost(sandbox, "true", "same"))[1] <= 0
        assert max(await cost(sandbox, "echo > step", "step")) < MIB / 4
        assert max(await cost(sandbox, "mkdir x; mv small x", "moved")) < MIB / 2
        change = "echo | dd of=large bs=1 seek=9999999 conv=notrunc"
        assert (await cost(sandbox, change, "patched"))[1] < MIB / 2
        copy = await cluster.prism.create(snapshot="patched")
        assert max(await cost(copy, "echo > more", "of-copy")) < MIB / 2
        usage = cluster.control.call("GetProject", name="default").usage
        assert 24 * MIB < usage.snapshot_bytes < 25 * MIB
        # The others still have the data of a removed snapshot, and so does the quota.
        for name in ("first", "same"):
            await cluster.prism.snapshots.delete(name)
        assert cluster.control.call("GetProject", name="default").usage.snapshot_bytes > 24 * MIB
        with (
            refusing_at_once(cluster.control),
            pytest.raises(PrismError, match="the quota of the project for snapshots"),
        ):
            await cost(copy, "head -c 7M /dev/urandom > more", "too-large")

        for name in ("step", "moved", "patched", "of-copy"):
            await cluster.prism.snapshots.delete(name)
        await copy.delete()
        wait_for("all space is free", lambda: not stored_bytes(agent))


async def test_many_steps_leave_few_layers_and_no_removed_data(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        sandbox, _ = await filled(cluster)
        await sandbox.snapshot("step-0")
        for number in range(1, 41):
            await run(sandbox, f"touch $(seq -f new-{number}-%g 10)")
            await sandbox.snapshot(f"step-{number}")
            await cluster.prism.snapshots.delete(f"step-{number - 1}")
            assert len(cluster.control.call("GetSnapshot", name=f"step-{number}").layers) <= 3
        assert await output_in(cluster, "step-40", "ls new-* | wc -l") == "400\n"
        await run(sandbox, "rm large")
        await sandbox.snapshot("small")
        await cluster.prism.snapshots.delete("step-40")
        wait_for("the space is free", lambda: stored_bytes(cluster.agents["one"]) < MIB)


async def test_a_copy_has_the_mounts_the_holes_and_the_root_directory_of_its_original(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        spec = {"node_selector": {"n": "one"}, "mounts": [{"path": "/own"}]}
        sandbox = await cluster.prism.connect(cluster.control.call("CreateSandbox", spec=spec).name)
        await run(sandbox, "echo a > /own/a; ln /own/a /own/b; chmod 751 /; truncate -s 50G sparse")
        await run(sandbox, "echo end >> sparse; mkdir -p $(printf 'directory/%.0s' $(seq 450))")
        await sandbox.snapshot("ready")
        assert cluster.control.call("GetSnapshot", name="ready").data_bytes < 4 * MIB
        check = "echo b >> /own/b; cat /own/a; stat -c %a /; tail -c 4 sparse; find . | wc -l"
        assert await output_in(cluster, "ready", check, "two") == await run(sandbox, check)


async def test_an_older_kernel_gets_large_sparse_files_before_the_start(tmp_path: Path) -> None:
    prelude = "from prism_agent.data.snapshots import filling; filling._COPIES_HOLES_SINCE = (99,)"
    async with Cluster(tmp_path, agents=["one"], agent_prelude=prelude) as cluster:
        sandbox = await cluster.prism.create(disk="1Gi")
        await run(sandbox, "mv /etc/apt /opt; cd /opt/apt; echo a > plain; truncate -s 5G sparse")
        await run(sandbox, "cd /opt/apt; ln sparse /linked")
        await sandbox.snapshot("ready")
        # Only a file on the sandbox's own disk shows that its holes take no space.
        check = "cd /opt/apt; du -m sparse; echo end >> sparse; tail -c 4 /linked; ls -R"
        assert await output_in(cluster, "ready", check) == await run(sandbox, check)


@pytest.mark.parametrize("lost", ["one", "two"])
async def test_a_copy_starts_before_its_data_and_survives_the_loss_of_any_one_source(
    tmp_path: Path, lost: str
) -> None:
    async with Cluster(
        tmp_path, agents=["one", "two", "three"], agent_prelude=_ONLY_ON_DEMAND
    ) as cluster:
        cluster.run("node cordon three")
        sandbox, sums = await filled(cluster)
        await sandbox.snapshot("ready")
        wait_for("two replicas", lambda: cluster.having("snapshot://ready") == ["one", "two"])
        cluster.run("node uncordon three")
        copy = await cluster.prism.create(snapshot="ready", node_selector={"n": "three"})
        assert await run(copy, "cat small/xaa") == "1\n"
        assert received_bytes(cluster.agents["three"], "neighbour") < 2 * MIB
        assert cluster.having("snapshot://ready") == ["one", "two"]
        await cluster.prism.snapshots.delete("ready")
        await cluster.agents[lost].kill()
        assert await run(copy, "head -c 8M large | wc -c") == f"{8 * MIB}\n"
        # A read waits for the next agent process, which does not know the sources yet.
        await run(copy, f"(while [ ! -e /run/go ]; do sleep 0.05; done; {CHECK}) >sums 2>&1 &")
        pid = cluster.agents["three"].traces(copy.id).pid
        await cluster.agents["three"].kill()
        run_program("nsenter", "-t", str(pid), "-a", "touch", "/run/go")
        await cluster.agents["three"].start()
        assert await run(copy, "until grep -e - sums; do sleep 0.05; done") == sums


async def test_a_stopped_copy_moves_with_the_layers_of_its_removed_snapshot(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two"]) as cluster:
        cluster.run("node cordon two")
        async with cluster.prism.create() as sandbox:
            await run(sandbox, f"{FILL}; ln xaa linked")
            (copy,) = await sandbox.fork(1)
        await run(copy, "echo more >> small/linked")
        sums = await run(copy, CHECK)
        await copy.stop()
        cluster.run("node uncordon two")
        cluster.run("node drain one --wait")
        wait_for("the old node is empty", lambda: not stored_bytes(cluster.agents["one"]))
        await copy.snapshot("moved")
        await copy.start()
        assert await run(copy, CHECK) == await output_in(cluster, "moved", CHECK, "two") == sums


async def test_the_quota_counts_data_once_after_restores_forks_and_removals(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two", "three"]) as cluster:
        sandbox = await cluster.prism.create()
        await run(sandbox, "head -c 10M /dev/urandom > large")
        for name in "abcde":
            await run(sandbox, f"echo {name} | dd of=large conv=notrunc")
            await sandbox.snapshot(name)
        await sandbox.restore("a")
        await sandbox.snapshot("f")
        sandboxes = [sandbox]
        for node in ("one", "two", "three"):
            sandboxes += await sandboxes[-1].fork(1, node_selector={"n": node})
        for name in "bda":
            await cluster.prism.snapshots.delete(name)

        def used_bytes() -> int:
            size_bytes: int = cluster.control.call("GetProject").usage.snapshot_bytes
            assert size_bytes > 10 * MIB
            return size_bytes

        # A node that has no replica cannot tell that the snapshots have the data of its forks.
        wait_for("the nodes have measured", lambda: used_bytes() < 22 * MIB)
        await cluster.prism.delete_many(sandboxes)
        wait_for("only snapshots count", lambda: used_bytes() < 12 * MIB)


async def test_the_layers_that_only_forks_keep_count_for_the_quota(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], prelude=REFUSALS) as cluster:
        cluster.control.call("UpdateProject", name="default", quota={"snapshot_bytes": 30 * MIB})
        (fork,) = await (await filled(cluster))[0].fork(1)
        await run(fork, "true")
        wait_for("its snapshot is gone", lambda: not records_in(tmp_path / "one/store", "snapshot"))
        with (
            refusing_at_once(cluster.control),
            pytest.raises(PrismError, match="the quota of the project for snapshots"),
        ):
            await (await filled(cluster))[0].fork(1)


@pytest.mark.parametrize(
    "program",
    [
        "for n in range(3000): os.pwrite(file, b'a', n * 8192); os.link('file', str(n))",
        "for n in range(150): os.setxattr(file, f'user.{n}', b'')\n"
        "for n in range(25000): os.link('file', str(n))",
    ],
    ids=["links", "attributes"],
)
async def test_a_sandbox_cannot_take_much_memory_of_the_agent(tmp_path: Path, program: str) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        sandbox = await cluster.prism.create()
        program = f"import os; file = os.open('file', os.O_CREAT | os.O_WRONLY)\n{program}"
        await sandbox.exec(["python3", "-c", program], check=True)
        with pytest.raises(PrismError, match="too many new files, hard links or attributes"):
            await sandbox.snapshot()
        assert not stored_bytes(cluster.agents["one"])


async def test_a_fork_that_still_loads_its_files_survives_a_reboot_of_both_nodes(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"], agent_prelude=_ONLY_ON_DEMAND) as cluster:
        sandbox, sums = await filled(cluster)
        (fork,) = await sandbox.fork(1, node_selector={"n": "two"})
        await run(fork, "true")
        await fork.stop()
        unsynced = "SELECT name FROM records WHERE boot_id IS NOT NULL"
        wait_for("it is synced", lambda: not query(tmp_path / "one/store", unsynced))
        for agent in cluster.agents.values():
            await agent.kill()
            reboot = "import prism_agent.data.content.database as d; d.boot_id = lambda: 'next'"
            agent.program = f"{reboot}\n{agent.program}"
            await agent.start()
        one = partial(cluster.control.call, "GetNode", node="one")
        wait_for("it is back", lambda: one().address == cluster.agents["one"].address)
        await fork.start()
        assert await run(fork, CHECK) == sums


# ── faults ──


async def try_snapshot(sandbox: AsyncSandbox, name: str) -> None:
    with contextlib.suppress(PrismError):
        await sandbox.snapshot(name)


async def check_recovery(cluster: Cluster, sandbox: AsyncSandbox, sums: str) -> None:
    """Check that an interrupted snapshot has done no harm, and has left nothing."""
    assert await run(sandbox, f"touch writable; {CHECK}") == sums
    await sandbox.snapshot("again")
    for each in await cluster.prism.snapshots.list():
        assert await output_in(cluster, each.name, CHECK) == sums
        await cluster.prism.snapshots.delete(each.name)
    await sandbox.delete()
    wait_for("all space is free", lambda: not stored_bytes(cluster.agents["one"]))


@pytest.mark.parametrize("place", ["frozen", "layer"])
async def test_the_agent_is_killed_during_a_snapshot_or_a_merge(tmp_path: Path, place: str) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=PRELUDE) as cluster:
        agent = cluster.agents["one"]
        (sandbox, sums) = await filled(cluster)
        await sandbox.snapshot("first")
        await run(sandbox, "touch small/*; while :; do echo > busy; done >/dev/null 2>&1 &")

        async def save_until_killed(pid: int) -> None:
            # A snapshot freezes the disk only if the writer gets a CPU during its first pass.
            for number in range(100):
                if agent.alive and agent.pid == pid:
                    await try_snapshot(sandbox, f"interrupted-{number}")

        async with asyncio.TaskGroup() as tasks:
            with holding(agent, place):
                tasks.create_task(save_until_killed(agent.pid))
                await asyncio.to_thread(wait_until_held, agent)
                await agent.kill()
            await agent.start()
        await check_recovery(cluster, sandbox, sums)


async def test_a_node_is_lost_during_a_merge(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"], agent_prelude=PRELUDE) as cluster:
        agent = cluster.agents["two"]
        (sandbox, sums) = await filled(cluster, "two")
        await sandbox.snapshot("first")
        wait_for("two replicas", lambda: len(cluster.having("snapshot://first")) == 2)
        await run(sandbox, "touch small/*")
        async with asyncio.TaskGroup() as tasks:
            with holding(agent, "layer"):
                saving = tasks.create_task(try_snapshot(sandbox, "interrupted"))
                await asyncio.to_thread(wait_until_held, agent)
                await agent.kill()
                saving.cancel()
        assert [each.name for each in await cluster.prism.snapshots.list()] == ["first"]
        assert await output_in(cluster, "first", CHECK) == sums


async def test_the_leader_is_killed_during_a_snapshot(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 3, agents=["one"], agent_prelude=PRELUDE) as cluster:
        agent = cluster.agents["one"]
        (sandbox, sums) = await filled(cluster)
        async with asyncio.TaskGroup() as tasks:
            with holding(agent, "layer"):
                tasks.create_task(sandbox.snapshot("repeated"))
                await asyncio.to_thread(wait_until_held, agent)
                cluster.leader().kill()
        await check_recovery(cluster, sandbox, sums)


async def test_a_full_disk_fails_the_snapshot_and_leaves_nothing(tmp_path: Path) -> None:
    no_limit = "import os; os.environ['PRISM_STORE_DISK'] = '1Gi'"
    with mounted(layers := tmp_path / "one/store", "-t", "tmpfs", "-o", "size=32m", "tmpfs"):
        async with Cluster(tmp_path, agents=["one"], agent_prelude=no_limit) as cluster:
            sandbox, sums = await filled(cluster)
            await sandbox.snapshot("first")
            used_bytes = shutil.disk_usage(layers).used
            await run(sandbox, "head -c 10M /dev/urandom > more")
            with pytest.raises(PrismError) as caught:
                await sandbox.snapshot("too-large")
            assert caught.value.reason == "SNAPSHOT_DISK_FULL"
            assert shutil.disk_usage(layers).used == used_bytes
            await run(sandbox, "rm more")
            await check_recovery(cluster, sandbox, sums)
