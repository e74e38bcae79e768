"""Three control nodes and four nodes with TLS, each with its own network namespace and disk."""

import asyncio
import os
import shutil
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final

from prism.cluster.v1 import cluster_pb2, join_pb2
from prism.node.v1 import node_pb2
from prism.project.v1 import project_pb2

from prism_client import PrismError
from prism_client.aio.connection import Connection
from prism_client.aio.links import Stubs
from prism_client.config import load_config
from prism_contract import operator_file
from tests.rigs import faults
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import CLOSED, ControlNode
from tests.rigs.fakes.object_store import ObjectStore, run_object_store
from tests.rigs.hosts import START_TIMEOUT_S, Host, Hosts
from tests.rigs.network import CLIENTS
from tests.rigs.programs import environment
from tests.rigs.waiting import time_until, wait_for
from tests.soak import daemons

#: Two nodes can be away together, and a second copy needs two others.
NODES: Final = 4
#: The index of the archive wants 2 GiB to be free.
_CONTROL_DISK_BYTES: Final = 4 * 2**30
#: The size of a node's disk, which is a sparse file.
_DISK: Final = "32G"
#: The same in a full run. A disk that is 90 % full must still have room for steps of 1 GB.
_FULL_RUN_DISK: Final = "128G"
#: A real store has its own CPUs. Moto serves one request at a time, so with only the share of one
#: busy process, requests time out in its queue, and their retries keep that queue full.
_STORE_NICENESS: Final = -10


class Testbed:
    """A cluster, its object store, and an operator's connection that survives faults.

    The first control node and the first node never restart: a restart would hide their leaks.
    """

    def __init__(self, cluster: Cluster, store: ObjectStore | None, is_full: bool) -> None:
        self.cluster = cluster
        self.store = store
        self.directory = cluster.directory
        #: The latest agent of each host.
        self.agents: list[AgentProcess] = []
        #: The id of each node by its name. It stays known when the node's disk is destroyed.
        self.ids: dict[str, str] = {}
        #: For each outage of the quorum, how long a client has tried in vain to write.
        self.outages_s: list[float] = []
        file = cluster.nodes[0].data / operator_file.FILE_NAME
        self.token = wait_for("the operator's token", lambda: operator_file.read(file)).token
        self.environment = environment() | {"PRISM_API": cluster.api, "PRISM_TOKEN": self.token}
        self.connection = Connection(load_config(cluster.api, START_TIMEOUT_S, self.token))
        self._is_full = is_full
        self._installs = Counter[int]()

    async def call(self, method: Callable[[Stubs], Any], request: Any) -> Any:
        return await self.connection.call(method, request)

    async def create_project(self, name: str, isolation: str = "") -> None:
        request = project_pb2.CreateProjectRequest(name=name, request_id=name, isolation=isolation)
        await self.call(lambda it: it.projects.CreateProject, request)

    async def install(self, index: int, host: Host) -> AgentProcess:
        """Start a new node on a host, with a new disk."""
        name = f"w{index}-{self._installs[index]}"
        self._installs[index] += 1
        request = join_pb2.CreateJoinTokenRequest()
        token = await self.call(lambda it: it.joining.CreateJoinToken, request)
        flags = [f"--join-token={token.secret}", f"--zone=z{index % 3}"]
        if self.store:
            flags.append(f"--object-store={self.store.url}")
        if self._is_full:
            flags.append("--runtime=auto")
            # Without `discard`, the file keeps each block that was ever written.
            await asyncio.to_thread(host.add_disk, _FULL_RUN_DISK, "discard")
        else:
            await asyncio.to_thread(host.add_disk, _DISK)
        prelude = f"from {daemons.__name__} import prepare_agent; prepare_agent()"
        agent = self.cluster.create_agent(name, *flags, host=host, prelude=prelude)
        await agent.start()
        self.ids[name] = agent.node_id
        return agent

    async def destroy(self, agent: AgentProcess) -> None:
        """Destroy a node with its disk, unless that has been done."""
        if self.cluster.agents.pop(agent.name, None):
            await faults.destroy_node(agent)

    async def wait_ready(self, agent: AgentProcess) -> None:
        wanted = self.ids[agent.name], node_pb2.NODE_STATE_READY

        async def is_ready() -> bool:
            found = await self.call(lambda it: it.nodes.ListNodes, node_pb2.ListNodesRequest())
            return wanted in [(it.id, it.state) for it in found.nodes]

        await time_until(f"{agent.name} is ready", is_ready, START_TIMEOUT_S, 0.5)

    async def make_leader(self, node: ControlNode) -> None:
        async def leads() -> bool:
            request = cluster_pb2.TransferLeadershipRequest(control_node=node.name)
            with suppress(PrismError):  # it leads already, or is still behind
                await self.call(lambda it: it.cluster.TransferLeadership, request)
            return await asyncio.to_thread(lambda: node.is_ready_leader)

        await asyncio.to_thread(self.cluster.wait_healthy, START_TIMEOUT_S)
        await time_until(f"{node.name} leads", leads, START_TIMEOUT_S, 0.5)

    def crashed(self) -> list[str]:
        """Return the names of the daemons that have ended by themselves."""
        nodes = [it.name for it in self.cluster.nodes if it.has_crashed]
        return nodes + [it.name for it in self.agents if it.must_run and not it.alive]

    async def close(self) -> None:
        """Destroy all nodes, also frozen ones, and close the connection."""
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self.connection.close)
            for agent in self.agents:
                stack.push_async_callback(self.destroy, agent)

    async def save_evidence(self, directory: Path) -> None:
        """Save the Raft log, what `prismctl` shows, and the processes and files of all machines."""
        directory.mkdir()  # noqa: ASYNC240
        with suppress(OSError):  # files come and go
            await asyncio.to_thread(shutil.copytree, self.cluster.nodes[0].data, directory / "n1")
        script = """
            ps -eo pid,ppid,stat,rss,nlwp,time,wchan:20,args >processes
            ls -l /proc/[0-9]*/fd >descriptors; cat /proc/mounts >mounts
            find ../host[4-9]/data -xdev -printf '%p %y %kK %TT\\n' >files
            for project in honest hostile large; do
                "$@" --project $project ls -o json >sandboxes-$project.json
            done
            "$@" info >info; "$@" node ls -o json >nodes.json
        """
        shell = await asyncio.create_subprocess_exec(  # noqa: TID251
            "sh",
            "-c",
            f"exec 2>errors; {script}",
            "sh",
            sys.executable,
            "-m",
            "prism_cli",
            cwd=directory,
            env=self.environment,
        )
        await shell.wait()


def _start_store(stack: AsyncExitStack) -> ObjectStore:
    os.nice(_STORE_NICENESS)  # only the store's threads inherit it
    try:
        return stack.enter_context(run_object_store(CLIENTS))
    finally:
        os.nice(-_STORE_NICENESS)


@asynccontextmanager
async def run_testbed(
    directory: Path, has_store: bool, hour_s: int, is_full: bool
) -> AsyncIterator[Testbed]:
    """Run a cluster for the block. The caller must be in new namespaces."""
    os.environ[daemons.HOUR] = str(hour_s)
    flags = (
        CLOSED,
        f"--archive-delay={hour_s // 2}",
        f"--cleanup-delay={hour_s}",
        "--copies=2",
        "--api-workers=1",
        f"--snapshot-entries={25 * hour_s}",
    )
    prelude = f"from {daemons.__name__} import prepare_control_node; prepare_control_node()"
    async with AsyncExitStack() as stack:
        hosts = stack.enter_context(Hosts(directory, _CONTROL_DISK_BYTES))
        store = _start_store(stack) if has_store else None
        cluster = Cluster(directory, 3, *flags, prelude=prelude, hosts=hosts)
        for index, node in enumerate(cluster.nodes):
            node.flags += (f"--zone=z{index}",)
        await stack.enter_async_context(cluster)
        testbed = Testbed(cluster, store, is_full)
        stack.push_async_callback(testbed.close)
        await testbed.make_leader(cluster.nodes[0])
        async with asyncio.TaskGroup() as group:
            installs = [group.create_task(testbed.install(it, hosts.add())) for it in range(NODES)]
        testbed.agents = [it.result() for it in installs]
        for agent in testbed.agents:
            await testbed.wait_ready(agent)
        yield testbed
