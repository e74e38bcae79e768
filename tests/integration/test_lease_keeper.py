"""A node keeps its lease and its sandboxes while its agent is stalled.

The leases have their real duration.
"""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import psutil
import pytest
from prism.node.v1 import node_pb2

from prism_agent.cluster import keeper_process
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED
from tests.rigs.waiting import until

pytestmark = [needs.sandboxes, needs.cgroups, pytest.mark.timeout(300)]

#: Longer than the 18.5 s after which a silent node is lost.
_STALL_S = 24
_PRELUDE = f"""
import ctypes, gc, signal, threading, time
from concurrent.futures import ThreadPoolExecutor

def fill_all_pools(*_):
    def spin():
        start.wait()
        while time.monotonic() < end_s:
            pass

    start = threading.Event()
    for pool in [it for it in gc.get_objects() if type(it) is ThreadPoolExecutor]:
        for _ in range(0 if pool._shutdown else min(pool._max_workers, 32)):
            pool.submit(spin)
    end_s = time.monotonic() + {_STALL_S}
    start.set()

def hold_the_gil(*_):
    end_s = time.monotonic() + {_STALL_S}
    while time.monotonic() < end_s:
        ctypes.PyDLL(None).sleep(int(end_s - time.monotonic()) + 1)

signal.signal(signal.SIGRTMIN + 1, fill_all_pools)
signal.signal(signal.SIGRTMIN + 2, hold_the_gil)
"""
_STALL_IN_A_START = f"""
import asyncio, os, time
from prism_agent import limits
from prism_agent.guest.supervisor.client import Request, SupervisorClient
limits.START_TIMEOUT_S = {_STALL_S - 4}
send = SupervisorClient.send
def send_and_stall(client, message, *rest):
    send(client, message, *rest)
    if message.kind == Request.HELLO and os.path.exists(SWITCH):
        os.unlink(SWITCH)
        asyncio.get_running_loop().call_soon(time.sleep, {_STALL_S})
SupervisorClient.send = send_and_stall
"""
_FILL_ALL_POOLS = signal.SIGRTMIN + 1
_HOLD_THE_GIL = signal.SIGRTMIN + 2


@asynccontextmanager
async def loses_nothing(directory: Path, size: int = 1, *flags: str) -> AsyncIterator[Cluster]:
    """Check that the programs of a node's sandboxes outlive the block, and are not frozen."""
    async with Cluster(directory, size, *flags, agents=["one"], agent_prelude=_PRELUDE) as cluster:
        running = await cluster.prism.create(on_node_loss="reschedule")
        paused = await cluster.prism.create(on_node_loss="reschedule")
        for each in (running, paused):
            await each.exec("setsid sleep 999 >/dev/null 2>&1 & echo $! >/tmp/pid", check=True)
        await paused.pause()
        yield cluster
        await asyncio.to_thread(cluster.control.wait_for_ready_nodes, "one")
        await paused.resume()
        for each in (running, paused):
            await each.exec("grep -q 999 /proc/$(cat /tmp/pid)/cmdline", check=True)
        assert "the lease has expired" not in cluster.agents["one"].log.read_text()


async def states_during(cluster: Cluster, seconds: int) -> set[int]:
    """Return the states of the node in the next seconds. It must not be lost."""
    states = set()
    for _ in range(seconds):
        await asyncio.sleep(1)  # the duration of the stall is the input
        states.add(cluster.control.call("GetNode", node="one").state)
        assert node_pb2.NODE_STATE_LOST not in states
    return states


def keepers(cluster: Cluster) -> set[psutil.Process]:
    found = set()
    for each in psutil.Process(cluster.agents["one"].pid).children():
        with suppress(psutil.NoSuchProcess):
            if keeper_process.__name__ in each.cmdline():
                found.add(each)
    return found


async def test_work_that_spins_in_each_pool_of_threads_loses_no_sandbox(tmp_path: Path) -> None:
    async with loses_nothing(tmp_path) as cluster:
        os.kill(cluster.agents["one"].pid, _FILL_ALL_POOLS)
        await states_during(cluster, _STALL_S)


async def test_sandboxes_that_keep_all_cores_busy_do_not_end_the_lease(tmp_path: Path) -> None:
    spin = f"for i in $(seq 16); do timeout {_STALL_S} sh -c 'while :; do :; done' & done; wait"
    async with loses_nothing(tmp_path) as cluster, asyncio.TaskGroup() as group:
        busy = [await cluster.prism.create() for _ in range(2 * len(os.sched_getaffinity(0)))]
        for each in busy:
            group.create_task(each.exec(spin, check=True))
        await states_during(cluster, _STALL_S)


async def test_a_stalled_node_outlives_its_leader_and_is_suspect(tmp_path: Path) -> None:
    async with loses_nothing(tmp_path, 3, CLOSED) as cluster:
        if cluster.control.leads:  # its client must stay usable
            cluster.followers()[0].take_lead()
        os.kill(cluster.agents["one"].pid, _HOLD_THE_GIL)
        await states_during(cluster, 7)
        cluster.leader().kill()
        cluster.leader()
        assert node_pb2.NODE_STATE_SUSPECT in await states_during(cluster, _STALL_S - 7)


async def test_a_stalled_agent_is_restarted_while_its_sandboxes_run(tmp_path: Path) -> None:
    async with loses_nothing(tmp_path) as cluster:
        agent = cluster.agents["one"]
        (first,) = await until(lambda: keepers(cluster))
        first.kill()  # the next keeper must do as well
        (second,) = await until(lambda: keepers(cluster) - {first})
        await until(lambda: _sockets(second) >= 2)  # to the agent, and to the running sandbox
        await agent.node.GetResources(node_pb2.GetResourcesRequest())  # that renewal is complete
        os.kill(agent.pid, _HOLD_THE_GIL)
        await states_during(cluster, _STALL_S - 3)
        await agent.kill()
        await until(lambda: _has_ended(second))
        await agent.start()


async def test_a_stall_ends_no_start_and_no_sandbox_that_seems_idle(
    tmp_path: Path,
) -> None:
    prelude = f"SWITCH = '{tmp_path}/stall'{_STALL_IN_A_START}"
    async with Cluster(tmp_path, agents=["one"], agent_prelude=prelude) as cluster:
        idle = await cluster.prism.create(idle_timeout=_STALL_S - 4)
        (tmp_path / "stall").touch()
        started = await cluster.prism.create()
        for each in (idle, started):
            await each.exec("true", check=True)
        assert not (tmp_path / "stall").exists()


def _sockets(process: psutil.Process) -> int:
    return sum(it.is_socket() for it in Path(f"/proc/{process.pid}/fd").iterdir())


def _has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
