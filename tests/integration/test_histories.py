"""Each step of a sandbox is recorded, and a sandbox outlives its node (docs/histories.md)."""

import asyncio
import os
import re
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from prism.node.v1 import node_pb2

from prism_client import (
    AsyncPrism,
    AsyncSandbox,
    NotFoundError,
    PrismError,
    SandboxRestoredError,
)
from tests import needs
from tests.integration import episodes
from tests.integration.replication import replicated
from tests.rigs import programs
from tests.rigs.cluster import Cluster
from tests.rigs.gateway import run_gateway
from tests.rigs.preludes import short_lease
from tests.rigs.saved_images import BASE, archive
from tests.rigs.shared import Project
from tests.rigs.waiting import until, until_result, wait_for

pytestmark = needs.sandboxes

#: For a control node: appends the name and the size of each command in its Raft log to a file.
_LIST_COMMANDS = """
import msgspec
from prism_control.state import commands, machine
def apply(self, index, data, *rest, apply=machine.Machine.apply):
    with open({path!r}, "a") as file:
        for each in (commands.decode(data) if isinstance(data, bytes) else data).items:
            print(type(each).__name__, len(msgspec.msgpack.encode(each)), file=file)
    return apply(self, index, data, *rest)
machine.Machine.apply = apply
"""


async def test_steps_outlive_their_sandbox_and_each_can_be_read_and_started(
    prism: AsyncPrism, project: Project
) -> None:
    options = {"history": "7d", "labels": {"run": "7"}, "name": "rollout"}
    async with prism.create(**options, node_selector={"n": "one"}) as sandbox:
        first = await sandbox.exec("echo one > a; echo out; echo err >&2")
        await sandbox.files.write("b", "two\n")
        failed = await sandbox.exec("echo three > a; rm b; exit 3")
        await sandbox.exec("cat a")
        assert first.step == 1
        assert failed.step == 3
        assert len(await sandbox.history()) == 5
    wait_for("it is deleted", lambda: not project.call("ListSandboxes").sandboxes)

    steps = await prism.history("rollout")
    kinds = ["start", "command", "file_call", "command", "command", "end"]
    assert [(it.number, it.kind, it.gap) for it in steps] == [
        (number, kind, "") for number, kind in enumerate(kinds)
    ]
    assert [it.exit_code for it in steps] == [None, 0, None, 3, 0, None]
    assert steps[2].command == "write b"
    assert steps[4].command == "cat a"
    assert sorted(steps[1].output.split()) == ["err", "out"]
    assert [it.changed_paths for it in steps[1:]] == [
        ["/workspace/a"],
        ["/workspace/b"],
        ["/workspace/a", "/workspace/b"],
        [],
        [],
    ]
    if needs.cgroups.is_met:
        assert steps[1].usage is not None
        assert steps[1].usage.cpu_s > 0
    diff = await steps[3].diff()
    assert diff.changed == ["/workspace/a"]
    assert diff.removed == ["/workspace/b"]
    assert "-one\n+three" in await diff.patch("/workspace")
    assert not await steps[4].diff()
    assert await steps[2].snapshot.files.read("b") == "two\n"
    assert [it.number for it in await prism.history(sandbox.id, search="space/b")] == [2, 3]

    again = await prism.create(snapshot=steps[2].snapshot, node_selector={"n": "two"}, history=0)
    assert (await again.exec("cat a b")).stdout == "one\ntwo\n"
    await again.restore(steps[0].snapshot)
    assert (await again.exec("ls")).stdout == ""
    assert not await prism.snapshots.list()

    (listed,) = await prism.histories.list(labels={"run": "7"})
    assert listed.commands == 3
    assert listed.failed_commands == 1
    assert listed.gaps == 0
    await prism.histories.delete("rollout")
    with pytest.raises(NotFoundError):
        await prism.history(sandbox.id)


async def test_a_log_that_vanishes_under_a_reader_is_no_missing_file(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        sandbox = await cluster.prism.create(history="1h", node_selector={"n": "one"})
        await sandbox.exec("echo one > a")
        files = (await sandbox.history())[1].snapshot.files
        assert not await files.exists("b")
        await replicated(cluster.prism, sandbox)
        (log,) = cluster.agents["one"].data_dir.glob("steps/log-*")
        hidden = log.rename(tmp_path / "hidden")
        with pytest.raises(PrismError) as failed:
            await files.read("a")
        hidden.rename(log)
        assert failed.value.reason == "FILE_EIO"
        assert failed.value.origin == "cluster"


async def test_each_of_many_quick_steps_has_exactly_its_own_files(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one"]) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        for number in range(1, 141):
            await sandbox.exec(f"echo {number} > a; head -c 300K /dev/urandom > b", check=True)
        for step in (await sandbox.history())[1:]:
            assert await step.snapshot.files.read("a") == f"{step.number}\n"


async def test_the_raft_log_is_the_same_for_ten_steps_and_for_a_thousand(tmp_path: Path) -> None:
    path = tmp_path / "commands"
    logs = list[list[str]]()
    prelude = _LIST_COMMANDS.format(path=str(path))
    async with Cluster(tmp_path, prelude=prelude, agents=["one", "two"]) as cluster:
        options = {"history": "1h", "node_selector": {"n": "one"}}
        other = await cluster.prism.create(**options)  # it keeps the log open, as in a real run
        await replicated(cluster.prism, other)
        wait_for("its first segment is known", lambda: "ChangeLog" in path.read_text())
        for count in (10, 1000):
            path.write_text("")
            async with cluster.prism.create(**options, name="episode") as sandbox:
                for number in range(count):
                    await sandbox.exec("true" if number % 3 else "echo >> a", check=True)
                await replicated(cluster.prism, sandbox)
            wait_for("its end", lambda: len(cluster.control.call("ListSandboxes").sandboxes) == 1)
            # Nodes report their usage once a minute, with or without histories.
            logs.append([it for it in path.read_text().splitlines() if "RecordUsage" not in it])
    print(logs)
    # A slow start or deletion gets one more report.
    assert {*logs[0]} == {*logs[1]}
    assert 5 <= len(logs[1]) <= 7


async def test_the_programs_on_the_page_work(tmp_path: Path) -> None:
    page = (Path(__file__).parents[2] / "docs/histories.md").read_text(encoding="utf-8")
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        environment = {**programs.environment(), "PRISM_API": cluster.control.api}
        outputs = []
        for program in re.findall(r"^```python\n(.*?)^```$", page, re.M | re.S):
            command = [sys.executable, "-c", program]
            done = await asyncio.to_thread(programs.run_program, *command, env=environment)
            outputs.append(done.stdout)
    assert "2 sed -i 's/7/9/' main.py 0 ['/workspace/main.py']\n" in outputs[0]
    assert outputs[0].split()[-1] == "42"
    assert outputs[1].split() == ["1", "2"]


async def test_steps_in_gvisor_have_their_files(tmp_path: Path) -> None:
    flags = [f"--runtime={needs.runtime('gvisor')}"]
    async with Cluster(tmp_path, agents=["one", "two"], agent_flags=flags) as cluster:
        control = cluster.control
        prism = cluster.prism
        sandbox = await prism.create(runtime="gvisor", on_node_loss="restore")
        await sandbox.exec("echo 1 > a; mkdir d; echo 2 > d/b")
        await sandbox.exec("rm -r d; echo 3 >> a")
        _, first, second = await sandbox.history()
        assert (await second.diff()).removed == ["/workspace/d", "/workspace/d/b"]
        copy = await prism.create(snapshot=first.snapshot)
        assert (await copy.exec("cat a d/b")).stdout == "1\n2\n"
        await copy.delete()
        await asyncio.to_thread(control.call, "DrainNode", node=(await sandbox.info()).node)
        await until_result(sandbox.info, lambda it: it.restored_step)
        assert (await sandbox.exec("cat *")).stdout == "1\n3\n"


async def test_no_record_has_a_secret_and_overlaps_are_marked(tmp_path: Path) -> None:
    value = "first-line-of-the-key\nsecond-line-of-the-key"
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        prism = cluster.prism
        await prism.secrets.create("KEY", value)
        sandbox = await prism.create(history="1h", history_output="8Ki", secrets=["KEY"])
        await sandbox.exec(f'printf %s "$KEY"; touch "$(echo "$KEY" | tail -1)" # {value[:21]}')
        # The kept end of this output would begin in the middle of the value.
        await sandbox.exec('printf %s "$KEY"; head -c 8180 /dev/zero')
        async with sandbox.start_exec('echo "$KEY"; read line', terminal=(24, 80)) as waiting:
            await sandbox.exec("true")
            await waiting.write("\n")
            await waiting.wait()
        with pytest.raises(PrismError, match="first-line"):  # its text ends within the value
            await sandbox.files.remove(f"/{'x' * 65}{value}{'x' * 255}")
        *steps, failed = (await sandbox.history())[1:]
        assert "first" not in failed.message
        assert "characters" in failed.message
        assert [each.overlaps for each in steps] == [False, False, True, True]
        assert steps[0].output == "***"
        assert steps[0].changed_paths == ["/workspace/***"]
        assert steps[3].output.startswith("***\r\n***")
        assert not any("key" in it.command + it.output for it in steps)


async def test_a_full_quota_leaves_a_gap_and_fails_no_command(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        cluster.run("project update default --snapshot-size 4Mi")
        sandbox = await cluster.prism.create(history="1h")
        for command in ("echo 1 > a", "head -c 8M /dev/urandom > big", "rm big; echo 2 > b"):
            await sandbox.exec(command, check=True)
        _, small, large, last = await sandbox.history()
        assert small.gap == ""
        assert last.gap == ""
        assert "quota" in large.gap
        assert (await last.diff()).added == ["/workspace/b"]
        with pytest.raises(PrismError, match="step 2 of sandbox") as refused:
            await cluster.prism.create(snapshot=large.snapshot)
        assert refused.value.reason == "STEP_HAS_GAP"
        assert (await cluster.prism.histories.get(sandbox.id)).gaps == 1


async def test_a_history_goes_on_through_restarts_and_restores_and_then_expires(
    tmp_path: Path,
) -> None:
    quick = "from prism_control.data import collector; collector._NAMES_S = 0.2"
    async with Cluster(tmp_path, prelude=quick, agents=["one"]) as cluster:
        prism = cluster.prism
        agent = cluster.agents["one"]
        cluster.run(f"image import {archive(tmp_path, 'v1')} {BASE}")
        async with prism.create(BASE) as other:
            of_other_image = await other.snapshot()
        sandbox = await prism.create(history="2s")
        await sandbox.exec("echo 1 > a")
        await agent.kill()  # probably before the step is stored
        await agent.start()
        assert (await sandbox.exec("echo 2 >> a")).step == 2
        await sandbox.restart()
        await sandbox.restore(of_other_image)
        await prism.snapshots.delete(of_other_image)
        await prism.images.delete(BASE)
        await sandbox.exec("echo 3 > /a")
        steps = await sandbox.history()
        texts = ["started", "echo 1 > a", "echo 2 >> a", "stopped", "started", "started"]
        words = {it.number: it.message.partition(" ")[0].rstrip(",") for it in steps}
        shown = [(it.number, it.command or words[it.number]) for it in steps if not it.gap]
        assert shown == [*enumerate([*texts, "echo 3 > /a"])]
        assert await steps[2].snapshot.files.read("/workspace/a") == "1\n2\n"
        assert await steps[6].snapshot.files.read("/a") == "3\n"
        await sandbox.delete()

        async def is_gone() -> bool:
            chunks = [*agent.data_dir.glob("*/chunks/blobs/*"), *agent.data_dir.glob("*/log-*")]
            return not (await prism.histories.list() or await prism.images.list() or any(chunks))

        await until(is_gone)


async def test_a_drain_and_a_preemption_lose_no_files(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        sandbox = await cluster.prism.create(on_node_loss="restore", on_preemption="requeue")
        await sandbox.exec("echo 1 > a")
        # No step has this file before the last one.
        program = "trap 'echo 2 > b; exit' TERM; echo trapped; exec > /dev/null; sleep 600 & wait"
        await sandbox.exec(f"{{ ({program}) 2> /dev/null & }} | read line", check=True)
        first = (await sandbox.info()).node
        cluster.run(f"node drain {first} --wait")
        await cluster.agents[first].kill()
        with pytest.raises(SandboxRestoredError, match="was drained") as restored:
            await sandbox.files.read("a")
        assert restored.value.cause == "NODE_DRAINED"
        assert (await sandbox.exec("cat a b; echo 3 > c")).stdout == "1\n2\n"

        cpu = cluster.control.call("ListNodes").nodes[0].capacity.cpu_millicores / 1000
        await sandbox.update(cpu=cpu, reserved_cpu=cpu)
        async with cluster.prism.create(priority="interactive", reserved_cpu=1) as urgent:
            await urgent.exec("true")
        assert (await sandbox.exec("cat a b c")).stdout == "1\n2\n3\n"
        steps = await sandbox.history()
        assert [each.number for each in steps] == [*range(len(steps))]


async def test_each_call_reports_a_recovery_of_which_another_client_has_got_the_error(
    tmp_path: Path,
) -> None:
    async def connect_again(sandbox: AsyncSandbox, prism: AsyncPrism) -> None:
        await (await prism.connect(sandbox.id)).files.read("a")

    (local := tmp_path / "local").write_text("never")
    diffs: dict[AsyncPrism, Any] = {}
    calls: dict[str, Callable[[AsyncSandbox, AsyncPrism], Awaitable[object]]] = {
        "read": lambda it, _: it.files.read("a"),
        "write": lambda it, _: it.files.write("a", "never"),
        "remove": lambda it, _: it.files.remove("a"),
        "upload": lambda it, _: it.files.upload(local, "a"),
        "download": lambda it, _: it.files.download("a", local),
        "restore": lambda it, _: it.restore(0),
        "snapshot": lambda it, _: it.snapshot(),
        "fork": lambda it, _: it.fork(),
        "commit": lambda it, _: it.commit("never"),
        "diff": lambda it, _: it.diff(),
        "patch": lambda _, prism: diffs[prism].patch(),
        "connect again": connect_again,
    }
    # With two control nodes, the calls go to a follower, which forwards some of them.
    async with Cluster(tmp_path, 2, agents=["one", "two"]) as cluster, AsyncExitStack() as stack:
        created = await cluster.prism.create(on_node_loss="restore")
        await created.exec("echo 1 > a; sleep 600 >/dev/null 2>&1 &")
        clients = {}
        for name in calls:
            prism = await stack.enter_async_context(AsyncPrism(cluster.control.api))
            sandbox = await prism.connect(created.id)
            clients[name] = (sandbox, prism)
            diffs[prism] = await sandbox.diff(path="/workspace")
        cluster.run(f"node drain {(await created.info()).node} --wait")

        with run_gateway(cluster.control.api) as gateway:

            def read(known: str = "") -> str:
                headers = {"Prism-Known-Recoveries": known} if known else {}
                path = f"/v1/sandboxes/{created.id}/files?path=a"
                answer = gateway.request("GET", path, headers=headers)
                return "" if answer.status == 200 else str(answer.json["error"]["reason"])

            # Of the clients that send no number, only the first gets the error.
            assert [read(), read(), read("1")] == ["SANDBOX_RESTORED", "", ""]
            assert [read("0"), read("-1")] == ["SANDBOX_RESTORED"] * 2

        silent = []
        for name, call in calls.items():
            with suppress(SandboxRestoredError):
                await call(*clients[name])
                silent.append(name)
        assert silent == []
        for sandbox, _ in clients.values():  # each program gets the error once
            assert await sandbox.files.read("a") == "1\n"


async def test_a_write_into_a_new_directory_is_two_steps_that_cannot_be_removed(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        sandbox = await cluster.prism.create(on_node_loss="restore")
        await sandbox.files.write("new/log", "1\n")
        assert [it.command for it in await sandbox.history()] == ["", "mkdir new", "write new/log"]
        with pytest.raises(PrismError, match="cannot be removed alone"):
            await cluster.prism.snapshots.delete(f"{sandbox.id}-step-2")


async def test_what_was_answered_survives_the_node_and_the_old_copy_ends(
    tmp_path: Path, slack: int
) -> None:
    # With the usual margin, in which a sandbox without an agent ends itself.
    lease = short_lease(4 * slack).replace(", margin_ms=0", "")
    async with Cluster(tmp_path, 2, prelude=lease, agents=["one", "two"]) as cluster:
        sandbox = await cluster.prism.create(on_node_loss="restore")
        await sandbox.exec("echo 1 > a")
        mark = f"600.{os.getpid()}"
        async with sandbox.start_exec(f"echo 2 >> a; sleep {mark}", terminal=(24, 80)) as running:
            lost = cluster.agents[(await sandbox.info()).node]
            await lost.kill()
            with pytest.raises(SandboxRestoredError, match="lost its terminal") as restored:
                await running.wait()
        assert restored.value.retry is None
        assert (await sandbox.exec("cat a")).stdout == "1\n"
        steps = await sandbox.history()
        assert [each.kind for each in steps] == ["start", "command", "start", "notice", "command"]
        assert steps[2].reason == "SANDBOX_RESTORED"
        assert steps[2].message.startswith("went on from step 1, because its node")
        assert steps[3].command == f"echo 2 >> a; sleep {mark}"

        # The old copy has more in its file. It has ended by itself, and its node adds no step.
        programs = [each.info["cmdline"] for each in psutil.process_iter(["cmdline"])]
        assert ["sleep", mark] not in programs
        await lost.start()
        wait_for("the old copy is gone", lambda: not any(lost.data_dir.glob("sandboxes/sb-*")))
        assert (await sandbox.exec("cat a")).stdout == "1\n"
        assert [it.command for it in await sandbox.history()][4:] == ["cat a", "cat a"]


@pytest.mark.timeout(900)
async def test_episodes_end_with_the_same_files_after_the_loss_of_a_node_and_the_leader(
    tmp_path: Path, slack: int
) -> None:
    """PRISM_EPISODES=60x30 sets their number and their steps."""
    count, length = map(int, os.environ.get("PRISM_EPISODES", "6x12").split("x"))
    lease = short_lease(max(5, count // 4) * slack)
    async with Cluster(tmp_path, 3, prelude=lease, agents=["one", "two", "three"]) as cluster:
        prism = cluster.prism
        async with prism.create() as sandbox:
            await sandbox.exec(episodes.SET_UP, check=True)
            repository = await sandbox.snapshot()
        model = episodes.Episode(await prism.create(snapshot=repository), length)
        expected = await model.run()
        sandboxes = await prism.create_many(count, snapshot=repository, on_node_loss="restore")
        runs = [episodes.Episode(each, length, think_s=0.5) for each in sandboxes]

        async def has_reached(part: float) -> None:
            while sum(each.done for each in runs) < part * count * length:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

        async def is_lost() -> bool:
            node = await asyncio.to_thread(cluster.control.call, "GetNode", node=victim)
            return bool(node.state == node_pb2.NODE_STATE_LOST)

        async with asyncio.TaskGroup() as group:
            results = [group.create_task(each.run()) for each in runs]
            await has_reached(0.4)
            victim = (await sandboxes[0].info()).node
            await cluster.agents[victim].kill()
            while not await is_lost():  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            await has_reached(0.85)
            cluster.leader().kill()
        assert [each.result() for each in results] == [expected] * count
        print(f"slowest commands in seconds: {sorted(round(it.longest_s, 1) for it in runs)}")


#: Each disk counts as large, and the command `refused` does not reach the supervisor.
_LARGE_DISKS_AND_A_REFUSAL = """
from prism_agent.sandboxes.execs import manager
from prism_agent.sandboxes.history import tracking
tracking._INODES_MAX, launch = -1, manager.launch
def refuse(exec_, start, *arguments):
    if "refused" in start.argv:
        from prism_contract.errors import InvalidArgumentError
        raise InvalidArgumentError("refused")
    launch(exec_, start, *arguments)
manager.launch = refuse
"""


async def test_steps_are_exact_on_a_large_disk_and_after_a_command_that_never_ran(
    tmp_path: Path,
) -> None:
    async with Cluster(
        tmp_path, agents=["one"], agent_prelude=_LARGE_DISKS_AND_A_REFUSAL
    ) as cluster:
        sandbox = await cluster.prism.create(history="1h")
        with pytest.raises(PrismError, match="refused"):
            await sandbox.exec(["refused"])
        for command in ("echo 1 >/a", "true", "true", "echo 2 1<>/a"):
            await sandbox.exec(command)
        steps = (await sandbox.history())[1:]
        assert [each.changed_paths for each in steps] == [["/a"], [], [], ["/a"]]
        assert not any(each.overlaps for each in steps)
