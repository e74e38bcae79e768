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
from tests.chaos.cluster import SILENT_REGISTRY, ChaosCluster
from tests.chaos.scenario import Scenario, scenario
from tests.chaos.waiting import wait_until
from tests.chaos.workload import COUNT, counting, following
from tests.integration import harness
from tests.integration.agent.process import AgentProcess
from tests.integration.gateway.client import GatewayClient
from tests.nemesis.network import CLIENTS
from tests.ports import free_port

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
async def client(cluster: ChaosCluster) -> float:
    """Kill a client that runs a command."""
    await cluster.workers()
    async with cluster.prism.create() as sandbox:
        command = ("sandbox", "exec", sandbox.name, "--", "sh", "-c", COUNT)
        killed = await asyncio.to_thread(
            subprocess.Popen,
            (sys.executable, "-m", "prism_cli", f"--api={','.join(cluster.apis)}", *command),
            env=harness.environment(),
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
async def gateway(cluster: ChaosCluster) -> float:
    """Kill a gateway, and start another one."""
    address = f"127.0.0.1:{free_port()}"
    flags = (f"--listen={address}", f"--api={','.join(cluster.apis)}", "--log-level=warning")
    command = (sys.executable, "-m", "prism_gateway.main", *flags)
    http = GatewayClient(address)

    def start() -> subprocess.Popen[bytes]:
        return subprocess.Popen(command, env=harness.environment())

    async def is_ready() -> bool:
        return await asyncio.to_thread(http.is_ready)

    process = start()
    try:
        await wait_until("the gateway is ready", is_ready)
        made = await asyncio.to_thread(http.request, "POST", "/v1/sandboxes", {"name": "web"})
        assert made.status == 200, made.body
        process.kill()
        process.wait()
        begin = time.monotonic()
        process = start()
        await wait_until("the new gateway is ready", is_ready)
        took_s = time.monotonic() - begin
        found = await asyncio.to_thread(http.request, "GET", "/v1/sandboxes/web")
        assert found.json["id"] == made.json["id"]
        await asyncio.to_thread(http.request, "DELETE", "/v1/sandboxes/web?force=true")
        return took_s
    finally:
        process.kill()
        process.wait()


@scenario("agent", "pause in the output of a command", 15)
async def agent(cluster: ChaosCluster) -> float:
    """Kill the agent of a node, and start it again."""
    await cluster.workers()
    async with cluster.prism.create() as sandbox, counting(sandbox) as counter:
        worker = await cluster.worker_of(sandbox.id)
        await worker.agent.kill()
        await worker.agent.start()
        await counter.wait_for_more()
        return counter.gap_s


@scenario("supervisor", "until the sandbox is STOPPED", 5)
async def supervisor(cluster: ChaosCluster) -> float:
    """Kill the first process of a sandbox, and start the sandbox again."""
    await cluster.workers()
    async with cluster.prism.create() as sandbox:
        await sandbox.exec("echo kept > /opt/file; sync", check=True)
        worker = await cluster.worker_of(sandbox.id)
        for pid in worker.agent.supervised(sandbox.id):
            os.kill(pid, signal.SIGKILL)

        async def is_stopped() -> bool:
            return (await sandbox.info()).state == "STOPPED"

        took_s = await wait_until("the sandbox is STOPPED", is_stopped)
        assert (await sandbox.info()).reason == "SUPERVISOR_DIED"
        await sandbox.restart()
        assert (await sandbox.exec("cat /opt/file")).stdout == "kept\n"
        return took_s


@scenario("node", "until its sandboxes run on another node", 30)
async def node(cluster: ChaosCluster) -> float:
    """Cut off a whole node. One sandbox may start elsewhere, and the other may not."""
    workers = await cluster.workers()
    async with cluster.prism.create() as kept:
        lost = await cluster.worker_of(kept.id)
        await kept.exec("echo kept > /opt/file", check=True)
        stub = cluster.sandboxes(cluster.leader())
        request = pb.CreateSandboxRequest(
            request_id="node",
            spec=pb.SandboxSpec(on_node_loss=pb.ON_NODE_LOSS_RESCHEDULE),
            wait_until=pb.WAIT_UNTIL_READY,
        )
        other = next(worker for worker in workers if worker is not lost)
        async with cluster.cordoned(other):
            moved = await stub.CreateSandbox(request, timeout=30)
        assert moved.node_name == lost.name
        everybody = [CLIENTS, *(host.address for host in cluster.hosts.all)]
        await asyncio.to_thread(lost.block_packets_from, everybody)

        async def has_moved() -> bool:
            found = await stub.GetSandbox(pb.GetSandboxRequest(sandbox=moved.id), timeout=10)
            return found.node_name == other.name and found.state == pb.SANDBOX_STATE_READY

        took_s = await wait_until("the sandbox runs on the other node", has_moved, 40)
        old = lost.agent.records()[moved.id]
        is_frozen = old.phase is Phase.PAUSED
        assert is_frozen or not lost.agent.supervised(moved.id), "two copies of a sandbox run"
        assert (await kept.info()).state == "LOST"
        await asyncio.to_thread(lost.block_packets_from, ())

        async def is_back() -> bool:
            return (await kept.info()).state == "READY"

        await wait_until("the other sandbox continues", is_back)
        assert (await kept.exec("cat /opt/file")).stdout == "kept\n"
        await stub.DeleteSandbox(pb.DeleteSandboxRequest(sandbox=moved.id, request_id="end"))
        return took_s


@scenario("leader-stays-frozen", "until a new sandbox runs", 15)
async def leader_stays_frozen(cluster: ChaosCluster) -> float:
    """Freeze the leader for longer than a lease. Its kernel keeps the agents' connections open."""
    await cluster.workers()
    async with cluster.prism.create(on_node_loss="reschedule") as sandbox:
        await sandbox.exec("echo kept > /opt/file", check=True)
        stub = cluster.sandboxes(cluster.followers()[0])
        leader = cluster.leader()
        leader.signal(signal.SIGSTOP)
        begin = time.monotonic()

        async def has_new_leader() -> bool:
            followers = [host for host in cluster.hosts.all if host is not leader]
            return await asyncio.to_thread(lambda: any(host.leads for host in followers))

        await wait_until("another control node leads", has_new_leader)
        request = pb.CreateSandboxRequest(request_id="frozen", wait_until=pb.WAIT_UNTIL_READY)
        new = await stub.CreateSandbox(request, timeout=60)
        took_s = time.monotonic() - begin
        await asyncio.sleep(_LEADER_FROZEN_S - took_s)
        assert leader.is_stopped, "no effect"
        await cluster.heal()
        assert (await sandbox.exec("cat /opt/file")).stdout == "kept\n", "it has started again"
        await stub.DeleteSandbox(pb.DeleteSandboxRequest(sandbox=new.id, request_id="thawed"))
        return took_s


@scenario("command-through-frozen", "pause in the output of a command", 35)
async def command_through_frozen(cluster: ChaosCluster) -> float:
    """Freeze the control node through which a client follows a command.

    The client must leave it before the node kills commands that have no client.
    """
    await cluster.workers()
    victim = cluster.followers()[0]
    async with (
        AsyncPrism(",".join([victim.api, cluster.leader().api])) as prism,
        prism.create() as sandbox,
        AsyncExitStack() as stack,
    ):
        # As for a client that cannot reach nodes. Other clients would notice nothing.
        stack.enter_context(patch("prism_client.aio.connection.direct_sandbox", return_value=""))
        counter = await stack.enter_async_context(counting(sandbox))
        victim.signal(signal.SIGSTOP)
        await counter.wait_for_more(90)
        assert counter.gap_s > 1, "no effect"
        await cluster.heal()
        return counter.gap_s


@scenario("majority", "until a create is refused", 10)
async def majority(cluster: ChaosCluster) -> float:
    """Kill two of three control nodes. Commands still run, and nothing else changes."""
    await cluster.workers()
    async with cluster.prism.create() as sandbox, counting(sandbox) as counter:
        survivor, other = cluster.followers()
        for host in (cluster.leader(), other):
            host.kill()
        request = pb.CreateSandboxRequest(request_id="majority", name="refused")

        async def refuse() -> tuple[str, float]:
            begin = time.monotonic()
            with pytest.raises(grpc.aio.AioRpcError) as refusal:
                await cluster.sandboxes(survivor).CreateSandbox(request, timeout=30)
            return from_rpc_error(refusal.value).reason, time.monotonic() - begin

        # The survivor may have sent the first call to the leader before it noticed its end.
        reason, took_s = await refuse()
        assert reason in ("NO_LEADER", "OUTCOME_UNKNOWN")
        assert (await refuse())[0] == "NO_LEADER"
        await counter.wait_for_more()
        assert (await sandbox.exec("echo still here")).stdout == "still here\n"
        await cluster.heal()
        await counter.wait_for_more()
        return took_s


def _node_partition(name: str, *, to_leader: bool, to_node: bool) -> Scenario:
    """Return a scenario in which packets between a node and the leader are lost for 12 s.

    Other control nodes still reach both.
    """

    async def run(cluster: ChaosCluster) -> float:
        await cluster.workers()
        async with cluster.prism.create() as sandbox, counting(sandbox) as counter:
            worker = await cluster.worker_of(sandbox.id)
            leader = cluster.leader()
            if to_node:
                await asyncio.to_thread(worker.block_packets_from, [leader.address])
            if to_leader:
                await asyncio.to_thread(leader.block_packets_from, [worker.address])
            await asyncio.sleep(_NODE_CUT_OFF_S)
            assert worker.dropped_packets or leader.dropped_packets, "no effect"
            await asyncio.to_thread(worker.block_packets_from, ())
            await asyncio.to_thread(leader.block_packets_from, ())
            await counter.wait_for_more()
            assert (await sandbox.info()).state == "READY"
            return counter.gap_s

    return Scenario(name, "pause in the output of a command", 20, run)


@scenario("node-disk-slow", "longest pause or command in a sandbox there", 5)
async def node_disk_slow(cluster: ChaosCluster) -> float:
    """Let each sync of a node take 4 s. New sandboxes start elsewhere, until the disk is better."""
    workers = await cluster.workers()
    async with cluster.prism.create() as sandbox, counting(sandbox) as counter:
        slow = await cluster.worker_of(sandbox.id)
        (other,) = (worker for worker in workers if worker is not slow)
        async with cluster.cordoned(slow):
            ballast = await cluster.prism.create_many(_BALLAST)
        slow.injector.slow_disk(_SLOW_SYNC_S)
        async with cluster.cordoned(other), cluster.prism.create() as late:
            assert await cluster.worker_of(late.id) is slow
        assert slow.injector.delayed_syncs, "no effect"
        async with cluster.prism.create() as elsewhere:
            assert await cluster.worker_of(elsewhere.id) is other, "it must wait for the slow disk"
        began_s = time.monotonic()
        assert (await sandbox.exec("echo works")).stdout == "works\n"
        took_s = time.monotonic() - began_s
        slow.injector.slow_disk(0)
        async with cluster.cordoned(other), cluster.prism.create() as late:
            assert await cluster.worker_of(late.id) is slow
        await cluster.prism.delete_many(ballast)
        await counter.wait_for_more()
        return max(took_s, counter.gap_s)


@scenario("runtime-missing", "until the agent has refused to start", 10)
async def runtime_missing(cluster: ChaosCluster) -> float:
    """Start an agent on a machine without the program that isolates sandboxes."""
    flags = ("--runtime=namespaces",)
    # The agent looks there also if PATH does not have the directory.
    script = 'mount -t tmpfs none /usr/sbin && exec "$@"'
    empty = ("unshare", "--mount", "sh", "-c", script, "sh")
    process = AgentProcess(cluster.directory / "bare", cluster.apis[0], *flags, prefix=empty)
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
async def registry_down(cluster: ChaosCluster) -> float:
    """Create a sandbox whose image is in a registry that does not answer."""
    await cluster.workers()
    begin = time.monotonic()
    with pytest.raises(PrismError, match=f"{SILENT_REGISTRY}.* does not reach the registry"):
        await cluster.prism.create(f"{SILENT_REGISTRY}/team/app:1", start_timeout=60)
    took_s = time.monotonic() - begin
    async with cluster.prism.create() as sandbox:
        assert (await sandbox.exec("echo works")).stdout == "works\n"
    return took_s


@scenario("node-disk-full", "the whole test", 120)
async def node_disk_full(cluster: ChaosCluster) -> float:
    """Run the tests that fill the disk of a node."""
    return await _run_tests(cluster, "test_full_disk.py")


@scenario("node-memory-full", "the whole test", 60)
async def node_memory_full(cluster: ChaosCluster) -> float:
    """Run the tests in which sandboxes want more memory than a node has."""
    return await _run_tests(cluster, "test_memory_pressure.py", "-k", "not idle_sandbox")


@scenario("node-group", "the whole test", 60)
async def node_group(cluster: ChaosCluster) -> float:
    """Kill the leader while nodes start, and let a provider fail."""
    return await _run_tests(cluster, "../../test_node_groups.py")


@scenario("move", "the whole test", 180)
async def move(cluster: ChaosCluster) -> float:
    """Interrupt moves of a volume and a stopped sandbox."""
    return await _run_tests(cluster, "../../test_moves.py", "-k", "not a_drain and not a_group")


@scenario("restore-agent", "the whole test", 90)
async def restore_agent(cluster: ChaosCluster) -> float:
    """Kill the agent at each step of a restore."""
    return await _run_tests(cluster, "../../test_restores.py", "-k", "agent_is_killed")


@scenario("restore-leader", "the whole test", 90)
async def restore_leader(cluster: ChaosCluster) -> float:
    """Kill the leader before and after the node has decided a restore."""
    return await _run_tests(cluster, "../../test_restores.py", "-k", "leader_is_killed")


@scenario("restore-source", "the whole test", 90)
async def restore_source(cluster: ChaosCluster) -> float:
    """Restore a snapshot whose only node is away."""
    return await _run_tests(cluster, "../../test_restores.py", "-k", "of_another_node")


@scenario("node-restore", "the whole test", 90)
async def node_restore(cluster: ChaosCluster) -> float:
    """Lose a node, and later the leader, during episodes that go on from their histories."""
    return await _run_tests(cluster, "../../test_histories.py", "-k", "episodes or was_answered")


@scenario("drain-restore", "the whole test", 60)
async def drain_restore(cluster: ChaosCluster) -> float:
    """Drain the node of a sandbox with a history, and then preempt the sandbox."""
    return await _run_tests(cluster, "../../test_histories.py", "-k", "a_drain_and_a_preemption")


@scenario("overlap-restore", "the whole test", 600)
async def overlap_restore(cluster: ChaosCluster) -> float:
    """Take nodes and the object store away together, and during recoveries."""
    return await _run_tests(cluster, "../../test_overlapping_faults.py")


@scenario("history-agent", "the whole test", 60)
async def history_agent(cluster: ChaosCluster) -> float:
    """Kill the agent before it has stored a step."""
    return await _run_tests(cluster, "../../test_histories.py", "-k", "through_restarts")


@scenario("all-copies-lost", "the whole test", 60)
async def all_copies_lost(cluster: ChaosCluster) -> float:
    """Lose the only node with a snapshot and an image that the object store has."""
    return await _run_tests(cluster, "../../test_object_store.py", "-k", "loss_of_all_its_nodes")


@scenario("object-store-fails", "the whole test", 90)
async def object_store_fails(cluster: ChaosCluster) -> float:
    """Let the object store fail in the middle of a read, and send wrong bytes."""
    return await _run_tests(cluster, "../../test_object_store.py", "-k", "never_see_wrong_data")


@scenario("snapshot-forged", "the whole test", 90)
async def snapshot_forged(cluster: ChaosCluster) -> float:
    """Change the data of a snapshot on the only node that can send it."""
    return await _run_tests(cluster, "../../test_catalogue.py", "-k", "replace_the_files")


@scenario("snapshot-interrupted", "the whole tests", 180)
async def snapshot_interrupted(cluster: ChaosCluster) -> float:
    """Kill the agent, the node or the leader during a snapshot or a merge, or fill the disk."""
    return await _run_tests(cluster, "../../test_layers.py", "-k", "during or full_disk")


@scenario("snapshot-source-lost", "the whole test", 90)
async def snapshot_source_lost(cluster: ChaosCluster) -> float:
    """Kill one of the two nodes from which a sandbox loads its snapshot."""
    return await _run_tests(cluster, "../../test_layers.py", "-k", "any_one_source")


async def _run_tests(cluster: ChaosCluster, file: str, *options: str) -> float:
    begin = time.monotonic()
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "pytest",
        "-q",
        f"{_TESTS}/{file}",
        *options,
        f"--basetemp={cluster.directory / 'pytest'}",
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
