"""Faults of clients, gateways and machines for sandboxes, while commands run in sandboxes."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from typing import Final
from unittest.mock import patch

import grpc.aio
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.reconciler.model import Phase
from prism_client import AsyncPrism
from prism_contract.errors import PrismError
from prism_contract.rpc.status import from_rpc_error
from tests.chaos.scenario import Scenario, scenario
from tests.chaos.testbed import SILENT_REGISTRY, Testbed
from tests.chaos.workload import COUNT, counting, following
from tests.rigs import faults
from tests.rigs.agent.process import AgentProcess
from tests.rigs.gateway import GatewayClient
from tests.rigs.network import CLIENTS
from tests.rigs.ports import free_port
from tests.rigs.programs import environment
from tests.rigs.waiting import time_until

#: Tests of a node with a fault. They start an agent of their own.
_TESTS: Final = "tests/integration/agent/recovery"
#: Long enough that connections break, but shorter than the lease of a node.
_NODE_CUT_OFF_S: Final = 12.0
#: Longer than a new leader waits before it declares a node lost.
_LEADER_FROZEN_S: Final = 25.0
#: A hundred times longer than on a hard disk under load.
_SLOW_SYNC_S: Final = 4.0
#: The other node has so many more sandboxes that new ones would start on the slow one.
_BALLAST: Final = 4


@scenario("client", "until another client has the output", 5)
async def client(testbed: Testbed) -> float:
    """Kill a client that runs a command."""
    await testbed.workers()
    async with testbed.prism.create() as sandbox:
        command = ("sandbox", "exec", sandbox.name, "--", "sh", "-c", COUNT)
        killed = await asyncio.to_thread(
            subprocess.Popen,
            (sys.executable, "-m", "prism_cli", f"--api={testbed.cluster.api}", *command),
            env=environment(),
            stdout=subprocess.PIPE,
        )
        assert killed.stdout is not None
        assert await asyncio.to_thread(killed.stdout.readline) == b"0\n"
        killed.kill()
        await asyncio.to_thread(killed.communicate)
        begin = time.monotonic()
        (process,) = await sandbox.execs()
        async with following(await sandbox.attach(process.id)):
            return time.monotonic() - begin


@scenario("gateway", "until a new gateway answers", 10)
async def gateway(testbed: Testbed) -> float:
    """Kill a gateway, and start another one."""
    address = f"127.0.0.1:{free_port()}"
    flags = (f"--listen={address}", f"--api={testbed.cluster.api}", "--log-level=warning")
    command = (sys.executable, "-m", "prism_gateway.main", *flags)
    http = GatewayClient(address)

    def start() -> subprocess.Popen[bytes]:
        return subprocess.Popen(command, env=environment())

    async def is_ready() -> bool:
        return await asyncio.to_thread(http.is_ready)

    process = start()
    try:
        await time_until("the gateway is ready", is_ready)
        made = await asyncio.to_thread(http.request, "POST", "/v1/sandboxes", {"name": "web"})
        assert made.status == 200, made.body
        process.kill()
        process.wait()
        begin = time.monotonic()
        process = start()
        await time_until("the new gateway is ready", is_ready)
        took_s = time.monotonic() - begin
        found = await asyncio.to_thread(http.request, "GET", "/v1/sandboxes/web")
        assert found.json["id"] == made.json["id"]
        await asyncio.to_thread(http.request, "DELETE", "/v1/sandboxes/web?force=true")
        return took_s
    finally:
        process.kill()
        process.wait()


@scenario("agent", "pause in the output of a command", 15)
async def agent(testbed: Testbed) -> float:
    """Kill the agent of a node, and start it again."""
    await testbed.workers()
    async with testbed.prism.create() as sandbox, counting(sandbox) as counter:
        worker = await testbed.worker_of(sandbox.id)
        async with faults.agent_killed(worker):
            pass
        await counter.wait_for_more()
        return counter.gap_s


@scenario("supervisor", "until the sandbox is STOPPED", 5)
async def supervisor(testbed: Testbed) -> float:
    """Kill the first process of a sandbox, and start the sandbox again."""
    await testbed.workers()
    async with testbed.prism.create() as sandbox:
        await sandbox.exec("echo kept > /opt/file; sync", check=True)
        worker = await testbed.worker_of(sandbox.id)
        for pid in worker.supervised(sandbox.id):
            os.kill(pid, signal.SIGKILL)

        async def is_stopped() -> bool:
            return (await sandbox.info()).state == "STOPPED"

        took_s = await time_until("the sandbox is STOPPED", is_stopped)
        assert (await sandbox.info()).reason == "SUPERVISOR_DIED"
        await sandbox.restart()
        assert (await sandbox.exec("cat /opt/file")).stdout == "kept\n"
        return took_s


@scenario("node", "until its sandboxes run on another node", 30)
async def node(testbed: Testbed) -> float:
    """Cut off a whole node. One sandbox may start elsewhere, and the other may not."""
    workers = await testbed.workers()
    async with testbed.prism.create() as kept:
        lost = await testbed.worker_of(kept.id)
        await kept.exec("echo kept > /opt/file", check=True)
        stub = testbed.sandboxes(testbed.cluster.leader())
        request = pb.CreateSandboxRequest(
            request_id="node",
            spec=pb.SandboxSpec(on_node_loss=pb.ON_NODE_LOSS_RESCHEDULE),
            wait_until=pb.WAIT_UNTIL_READY,
        )
        other = next(worker for worker in workers if worker is not lost)
        async with testbed.cordoned(other):
            moved = await stub.CreateSandbox(request, timeout=30)
        assert moved.node_name == lost.name
        everybody = [CLIENTS, *(it.host.address for it in testbed.cluster.nodes)]
        await asyncio.to_thread(lost.host.block_packets_from, everybody)

        async def has_moved() -> bool:
            found = await stub.GetSandbox(pb.GetSandboxRequest(sandbox=moved.id), timeout=10)
            return found.node_name == other.name and found.state == pb.SANDBOX_STATE_READY

        took_s = await time_until("the sandbox runs on the other node", has_moved, 40)
        old = lost.records()[moved.id]
        is_frozen = old.phase is Phase.PAUSED
        assert is_frozen or not lost.supervised(moved.id), "two copies of a sandbox run"
        assert (await kept.info()).state == "LOST"
        await asyncio.to_thread(lost.host.block_packets_from, ())

        async def is_back() -> bool:
            return (await kept.info()).state == "READY"

        await time_until("the other sandbox continues", is_back)
        assert (await kept.exec("cat /opt/file")).stdout == "kept\n"
        await stub.DeleteSandbox(pb.DeleteSandboxRequest(sandbox=moved.id, request_id="end"))
        return took_s


@scenario("leader-stays-frozen", "until a new sandbox runs", 15)
async def leader_stays_frozen(testbed: Testbed) -> float:
    """Freeze the leader for longer than a lease. Its kernel keeps the agents' connections open."""
    await testbed.workers()
    async with testbed.prism.create(on_node_loss="reschedule") as sandbox:
        await sandbox.exec("echo kept > /opt/file", check=True)
        stub = testbed.sandboxes(testbed.cluster.followers()[0])
        leader = testbed.cluster.leader()
        frozen = faults.pause(leader)
        begin = time.monotonic()

        async def has_new_leader() -> bool:
            followers = [it for it in testbed.cluster.nodes if it is not leader]
            return await asyncio.to_thread(lambda: any(it.is_ready_leader for it in followers))

        await time_until("another control node leads", has_new_leader)
        request = pb.CreateSandboxRequest(request_id="frozen", wait_until=pb.WAIT_UNTIL_READY)
        new = await stub.CreateSandbox(request, timeout=60)
        took_s = time.monotonic() - begin
        await asyncio.sleep(_LEADER_FROZEN_S - took_s)
        assert frozen.had_effect(), "no effect"
        await testbed.heal()
        assert (await sandbox.exec("cat /opt/file")).stdout == "kept\n", "it has started again"
        await stub.DeleteSandbox(pb.DeleteSandboxRequest(sandbox=new.id, request_id="thawed"))
        return took_s


@scenario("command-through-frozen", "pause in the output of a command", 35)
async def command_through_frozen(testbed: Testbed) -> float:
    """Freeze the control node through which a client follows a command.

    The client must leave it before the node kills commands that have no client.
    """
    await testbed.workers()
    victim = testbed.cluster.followers()[0]
    async with (
        AsyncPrism(",".join([victim.api, testbed.cluster.leader().api])) as prism,
        prism.create() as sandbox,
        AsyncExitStack() as stack,
    ):
        # As for a client that cannot reach nodes. Other clients would notice nothing.
        stack.enter_context(patch("prism_client.aio.routing.direct_sandbox", return_value=""))
        counter = await stack.enter_async_context(counting(sandbox))
        faults.pause(victim)
        await counter.wait_for_more(90)
        assert counter.gap_s > 1, "no effect"
        await testbed.heal()
        return counter.gap_s


@scenario("majority", "until a create is refused", 10)
async def majority(testbed: Testbed) -> float:
    """Kill two of three control nodes. Commands still run, and nothing else changes."""
    await testbed.workers()
    async with testbed.prism.create() as sandbox, counting(sandbox) as counter:
        survivor, other = testbed.cluster.followers()
        faults.kill(testbed.cluster.leader(), other)
        request = pb.CreateSandboxRequest(request_id="majority", name="refused")

        async def refuse() -> tuple[str, float]:
            begin = time.monotonic()
            with pytest.raises(grpc.aio.AioRpcError) as refusal:
                await testbed.sandboxes(survivor).CreateSandbox(request, timeout=30)
            return from_rpc_error(refusal.value).reason, time.monotonic() - begin

        # The survivor may have sent the first call to the leader before it noticed its end.
        reason, took_s = await refuse()
        assert reason in ("NO_LEADER", "OUTCOME_UNKNOWN")
        assert (await refuse())[0] == "NO_LEADER"
        await counter.wait_for_more()
        assert (await sandbox.exec("echo still here")).stdout == "still here\n"
        await testbed.heal()
        await counter.wait_for_more()
        return took_s


def _node_partition(name: str, *, to_leader: bool, to_node: bool) -> Scenario:
    """Return a scenario in which packets between a node and the leader are lost for 12 s.

    Other control nodes still reach both.
    """

    async def run(testbed: Testbed) -> float:
        await testbed.workers()
        async with testbed.prism.create() as sandbox, counting(sandbox) as counter:
            worker = await testbed.worker_of(sandbox.id)
            leader = testbed.cluster.leader()
            if to_node:
                await asyncio.to_thread(worker.host.block_packets_from, [leader.host.address])
            if to_leader:
                await asyncio.to_thread(leader.host.block_packets_from, [worker.host.address])
            await asyncio.sleep(_NODE_CUT_OFF_S)
            assert worker.host.dropped_packets or leader.host.dropped_packets, "no effect"
            await asyncio.to_thread(worker.host.block_packets_from, ())
            await asyncio.to_thread(leader.host.block_packets_from, ())
            await counter.wait_for_more()
            assert (await sandbox.info()).state == "READY"
            return counter.gap_s

    return Scenario(name, "pause in the output of a command", 20, run)


@scenario("node-disk-slow", "longest pause or command in a sandbox there", 5)
async def node_disk_slow(testbed: Testbed) -> float:
    """Let each sync of a node take 4 s. New sandboxes start elsewhere, until the disk is better."""
    workers = await testbed.workers()
    async with testbed.prism.create() as sandbox, counting(sandbox) as counter:
        slow = await testbed.worker_of(sandbox.id)
        (other,) = (worker for worker in workers if worker is not slow)
        async with testbed.cordoned(slow):
            ballast = await testbed.prism.create_many(_BALLAST)
        slow.host.injector.slow_disk(_SLOW_SYNC_S)
        async with testbed.cordoned(other), testbed.prism.create() as late:
            assert await testbed.worker_of(late.id) is slow
        assert slow.host.injector.delayed_syncs, "no effect"
        async with testbed.prism.create() as elsewhere:
            assert await testbed.worker_of(elsewhere.id) is other, "it must wait for the slow disk"
        began_s = time.monotonic()
        assert (await sandbox.exec("echo works")).stdout == "works\n"
        took_s = time.monotonic() - began_s
        slow.host.injector.slow_disk(0)
        async with testbed.cordoned(other), testbed.prism.create() as late:
            assert await testbed.worker_of(late.id) is slow
        await testbed.prism.delete_many(ballast)
        await counter.wait_for_more()
        return max(took_s, counter.gap_s)


@scenario("runtime-missing", "until the agent has refused to start", 10)
async def runtime_missing(testbed: Testbed) -> float:
    """Start an agent on a machine without the program that isolates sandboxes."""
    flags = ("--runtime=namespaces",)
    # The agent looks there also if PATH does not have the directory.
    script = 'mount -t tmpfs none /usr/sbin && exec "$@"'
    empty = ("unshare", "--mount", "sh", "-c", script, "sh")
    process = AgentProcess(
        testbed.directory / "bare", testbed.cluster.control.api, *flags, prefix=empty
    )
    begin = time.monotonic()
    await process.spawn()
    try:
        assert await process.wait() == 1
    finally:
        await process.end()  # otherwise the next scenarios would meet this agent
    took_s = time.monotonic() - begin
    assert "is not installed (Debian: apt install" in process.log.read_text()
    return took_s


@scenario("registry-down", "until the create has failed", 60)
async def registry_down(testbed: Testbed) -> float:
    """Create a sandbox whose image is in a registry that does not answer."""
    await testbed.workers()
    begin = time.monotonic()
    with pytest.raises(PrismError, match=f"{SILENT_REGISTRY}.* does not reach the registry"):
        await testbed.prism.create(f"{SILENT_REGISTRY}/team/app:1", start_timeout=60)
    took_s = time.monotonic() - begin
    async with testbed.prism.create() as sandbox:
        assert (await sandbox.exec("echo works")).stdout == "works\n"
    return took_s


@scenario("node-disk-full", "the whole test", 120)
async def node_disk_full(testbed: Testbed) -> float:
    """Run the tests that fill the disk of a node."""
    return await _run_tests(testbed, "test_full_disk.py")


@scenario("node-memory-full", "the whole test", 60)
async def node_memory_full(testbed: Testbed) -> float:
    """Run the tests in which sandboxes want more memory than a node has."""
    return await _run_tests(testbed, "test_memory_pressure.py", "-k", "not idle_sandbox")


@scenario("node-group", "the whole test", 60)
async def node_group(testbed: Testbed) -> float:
    """Kill the leader while nodes start, and let a provider fail."""
    return await _run_tests(testbed, "../../test_node_groups.py")


@scenario("move", "the whole test", 180)
async def move(testbed: Testbed) -> float:
    """Interrupt moves of a volume and a stopped sandbox."""
    return await _run_tests(testbed, "../../test_moves.py", "-k", "not a_drain and not a_group")


@scenario("restore-agent", "the whole test", 90)
async def restore_agent(testbed: Testbed) -> float:
    """Kill the agent at each step of a restore."""
    return await _run_tests(testbed, "../../test_restores.py", "-k", "agent_is_killed")


@scenario("restore-leader", "the whole test", 90)
async def restore_leader(testbed: Testbed) -> float:
    """Kill the leader before and after the node has decided a restore."""
    return await _run_tests(testbed, "../../test_restores.py", "-k", "leader_is_killed")


@scenario("restore-source", "the whole test", 90)
async def restore_source(testbed: Testbed) -> float:
    """Restore a snapshot whose only node is away."""
    return await _run_tests(testbed, "../../test_restores.py", "-k", "of_another_node")


@scenario("node-restore", "the whole test", 90)
async def node_restore(testbed: Testbed) -> float:
    """Lose a node, and later the leader, during episodes that go on from their histories."""
    return await _run_tests(testbed, "../../test_histories.py", "-k", "episodes or was_answered")


@scenario("drain-restore", "the whole test", 60)
async def drain_restore(testbed: Testbed) -> float:
    """Drain the node of a sandbox with a history, and then preempt the sandbox."""
    return await _run_tests(testbed, "../../test_histories.py", "-k", "a_drain_and_a_preemption")


@scenario("overlap-restore", "the whole test", 600)
async def overlap_restore(testbed: Testbed) -> float:
    """Take nodes and the object store away together, and during recoveries."""
    return await _run_tests(testbed, "../../test_overlapping_faults.py")


@scenario("history-agent", "the whole test", 60)
async def history_agent(testbed: Testbed) -> float:
    """Kill the agent before it has stored a step."""
    return await _run_tests(testbed, "../../test_histories.py", "-k", "through_restarts")


@scenario("all-copies-lost", "the whole test", 60)
async def all_copies_lost(testbed: Testbed) -> float:
    """Lose the only node with a snapshot and an image that the object store has."""
    return await _run_tests(testbed, "../../test_object_store.py", "-k", "loss_of_all_its_nodes")


@scenario("object-store-fails", "the whole test", 90)
async def object_store_fails(testbed: Testbed) -> float:
    """Let the object store fail in the middle of a read, and send wrong bytes."""
    return await _run_tests(testbed, "../../test_object_store.py", "-k", "never_see_wrong_data")


@scenario("snapshot-forged", "the whole test", 90)
async def snapshot_forged(testbed: Testbed) -> float:
    """Change the data of a snapshot on the only node that can send it."""
    return await _run_tests(testbed, "../../test_catalogue.py", "-k", "replace_the_files")


@scenario("snapshot-interrupted", "the whole tests", 180)
async def snapshot_interrupted(testbed: Testbed) -> float:
    """Kill the agent, the node or the leader during a snapshot or a merge, or fill the disk."""
    return await _run_tests(testbed, "../../test_layers.py", "-k", "during or full_disk")


@scenario("snapshot-source-lost", "the whole test", 90)
async def snapshot_source_lost(testbed: Testbed) -> float:
    """Kill one of the two nodes from which a sandbox loads its snapshot."""
    return await _run_tests(testbed, "../../test_layers.py", "-k", "any_one_source")


async def _run_tests(testbed: Testbed, file: str, *options: str) -> float:
    begin = time.monotonic()
    process = await asyncio.create_subprocess_exec(  # noqa: TID251
        sys.executable,
        "-m",
        "pytest",
        "-q",
        f"{_TESTS}/{file}",
        *options,
        f"--basetemp={testbed.directory / 'pytest'}",
        stdout=subprocess.PIPE,
    )
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:  # the time is up; pytest then ends its clusters
            process.send_signal(signal.SIGINT)
            await process.communicate()
    assert process.returncode == 0, output.decode()[-300:]
    return time.monotonic() - begin


SCENARIOS: Final = (
    client,
    gateway,
    agent,
    supervisor,
    node,
    leader_stays_frozen,
    command_through_frozen,
    majority,
    _node_partition("node-cut-off", to_leader=True, to_node=True),
    _node_partition("node-hears-nothing", to_leader=False, to_node=True),
    _node_partition("node-not-heard", to_leader=True, to_node=False),
    node_disk_full,
    node_memory_full,
    node_group,
    all_copies_lost,
    object_store_fails,
    snapshot_forged,
    snapshot_interrupted,
    snapshot_source_lost,
    move,
    restore_agent,
    restore_leader,
    restore_source,
    node_restore,
    drain_restore,
    overlap_restore,
    history_agent,
    node_disk_slow,
    runtime_missing,
    registry_down,
)
