"""`prismctl bench episodes` on real nodes. These tests do not check speed."""

import asyncio
import json
from pathlib import Path

import psutil

from prism_cli.bench.episodes import Command, Episodes, make_script, make_task
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import until

pytestmark = needs.sandboxes


async def test_a_run_reports_each_window_and_each_daemon_and_leaves_nothing(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        file = tmp_path / "result.json"
        prism = cluster.prism
        flags = f"--count=3 --concurrency=2 --time-scale=0.002 --window=0.3s --json={file}"
        flags += " --hang-after=10m --step-scale=0.01"
        assert "0 errors, 0 wrong" in cluster.run(f"bench episodes {flags}")
        data = json.loads(file.read_text())
        total = data["workloads"][0]["rounds"][0]["figures"]
        assert total["graded"] == sum(each["figures"]["graded"] for each in data["windows"]) == 3
        assert len([name for name in total if name.endswith("_cpu_s")]) == 3
        assert total["compared"] == 4  # two steps are restored, and two are branched
        assert total["prism-agent/one_memory_mb"] > 0
        assert not cluster.control.call("ListSandboxes").sandboxes
        assert not await prism.snapshots.list()
        assert not await prism.histories.list()


async def test_a_changed_file_fails_the_run(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster, asyncio.TaskGroup() as group:
        prism = cluster.prism
        command = "bench episodes --count=1 --time-scale=0.03 --step-scale=0"
        running = group.create_task(asyncio.to_thread(cluster.run, command, status=1))
        await until(prism.histories.list)
        sandbox = await prism.connect((await prism.histories.list())[0].sandbox_id)
        await sandbox.exec("echo more >>task/log", check=True)
        assert f"wrong: {sandbox.id}: the submission has wrong files" in await running
        assert await prism.history(sandbox.id)


async def test_a_wrong_reward_is_counted_apart_from_errors(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        load = Episodes(cluster.prism, await make_task(cluster.prism, {}), {})
        right = make_script(1, 0, time_scale=0, length=3)
        failing = right._replace(commands=[Command(0, "false")])
        await load.run([right, right._replace(reward=1 - right.reward), failing], concurrency=8)
        tally = load.take_tally()
        assert tally.graded == 2
        assert len(tally.wrong) == 1
        assert tally.errors.total() == 1


async def test_a_step_with_other_files_than_its_command_has_read_is_wrong(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        load = Episodes(cluster.prism, await make_task(cluster.prism, {}), {"history": "1h"})
        scripts = [make_script(1, it, 0, length=1, step_scale=0.01) for it in (11, 12)]
        for script in scripts:
            large = script.commands[0]
            script.commands[0] = large._replace(text=f"{large.text}; chmod +x ../trees/*/0/3")
        await load.run(scripts, concurrency=2)
        tally = load.take_tally()
        assert sorted(each.split(": ")[1] for each in tally.wrong) == [
            "a branch of step 1 has wrong files",
            "a restore of step 1 has wrong files",
        ], tally.messages


def _is_running(*argv: str) -> bool:
    return any(it.info["cmdline"] == list(argv) for it in psutil.process_iter(["cmdline"]))


async def test_a_command_that_a_drain_interrupts_takes_effect_once(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster, asyncio.TaskGroup() as group:
        prism = cluster.prism
        task = await make_task(prism, {})
        load = Episodes(prism, task, {"history": "1h", "on_node_loss": "restore"})
        script = make_script(1, 0, time_scale=0, length=4, step_scale=0.002)
        script.commands[-1] = Command(0, f"{script.commands[-1].text}; sleep 5.017")
        script.commands.append(Command(0, "true"))
        running = group.create_task(load.run([script], concurrency=1))
        await until(prism.histories.list)
        sandbox = await prism.connect((await prism.histories.list())[0].sandbox_id)
        # Nothing may read the log: a command whose changes a caller has seen cannot run again.
        await until(lambda: asyncio.to_thread(_is_running, "sleep", "5.017"))
        await asyncio.to_thread(cluster.run, f"node drain {(await sandbox.info()).node}")
        await running
        tally = load.take_tally()
        assert not tally.messages, str(tally.messages)
        assert tally.graded == 1
        assert tally.wrong == []
        assert (await prism.histories.get(sandbox.id)).recoveries == 1
        assert tally.compared
