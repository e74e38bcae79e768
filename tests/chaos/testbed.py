"""A real cluster in network namespaces: three control nodes, and two machines for sandboxes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Final

from prism.node.v1 import node_pb2, node_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2_grpc

from prism_client import AsyncPrism
from prism_contract.rpc.channels import ChannelPool
from tests.regions.federation import Federation
from tests.rigs import faults
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.hosts import Hosts
from tests.rigs.network import Machine
from tests.rigs.registry import Registry, run_registry, write_settings
from tests.rigs.waiting import PREPARE_S

_CONTROL_NODES: Final = 3
_WORKERS: Final = ("w1", "w2")
#: No machine has this address.
SILENT_REGISTRY: Final = "10.213.0.250:5000"
#: The address of a registry that works.
REGISTRY_HOST: Final = "10.213.0.210"
_REGISTRY_MACHINE = 200
_REGISTRY_PORT = 5000


class Testbed:
    """The cluster that all scenarios of a run use, and what they start when they need it.

    Attributes:
        cluster: Each of its daemons has a host of its own.
        prism: A client that knows all control nodes.
        directory: For files of the scenarios.
    """

    def __init__(self, cluster: Cluster, hosts: Hosts) -> None:
        self.cluster = cluster
        self.directory = cluster.directory
        self.prism = AsyncPrism(cluster.api)
        self._hosts = hosts
        self._federation: Federation | None = None
        self._registry: Registry | None = None
        self._stack = ExitStack()
        self._pool = ChannelPool()

    async def workers(self) -> list[AgentProcess]:
        """Return the agents. The first call starts them, and waits until their nodes are READY."""
        if not self.cluster.agents:
            settings = write_settings(self.directory / "registries.toml", SILENT_REGISTRY)
            with settings.open("a") as file:
                file.write(f'[registry."{REGISTRY_HOST}:{_REGISTRY_PORT}"]\ninsecure = true\n')
            for name in _WORKERS:
                host = await asyncio.to_thread(self._hosts.add)
                agent = self.cluster.create_agent(name, f"--registries={settings}", host=host)
                agent.variables |= host.injector.environment
                await agent.start()
            await asyncio.to_thread(self.cluster.control.wait_for_ready_nodes, *_WORKERS)
        return list(self.cluster.agents.values())

    def registry(self) -> Registry:
        """Return a registry on a machine of its own; the first call starts it."""
        if self._registry is None:
            machine = Machine(_REGISTRY_MACHINE)
            directory = self.directory / "registry"
            machine.build()
            directory.mkdir()
            self._stack.callback(machine.remove)
            self._registry = self._stack.enter_context(
                run_registry(
                    directory, listen=f"{REGISTRY_HOST}:{_REGISTRY_PORT}", prefix=machine.prefix
                )
            )
        return self._registry

    async def federation(self) -> Federation:
        """Return three other clusters, which are regions; the first call starts them."""
        if self._federation is None:
            self._federation = federation = Federation(self.directory, self._hosts)
            await federation.start()
            await federation.join(federation.west)
            await federation.join(federation.asia)
            await federation.wait_connected()
        return self._federation

    async def worker_of(self, sandbox: str) -> AgentProcess:
        """Return the agent that has a sandbox."""
        info = await (await self.prism.connect(sandbox)).info()
        return self.cluster.agents[info.node]

    def sandboxes(self, node: ControlNode) -> sandbox_pb2_grpc.SandboxServiceAsyncStub:
        """Return a stub for one control node, without the retries of the client library."""
        stub: sandbox_pb2_grpc.SandboxServiceAsyncStub = sandbox_pb2_grpc.SandboxServiceStub(
            self._pool.get(node.api)
        )
        return stub

    @asynccontextmanager
    async def cordoned(self, worker: AgentProcess) -> AsyncIterator[None]:
        """Place no sandboxes on a node during the block."""
        stub: Any = node_pb2_grpc.NodeServiceStub(self._pool.get(self.cluster.leader().api))
        await stub.CordonNode(node_pb2.CordonNodeRequest(node=worker.name), timeout=10)
        yield
        await stub.UncordonNode(node_pb2.UncordonNodeRequest(node=worker.name), timeout=10)

    async def heal(self) -> None:
        """End all faults, and start what was killed."""
        for agent in self.cluster.agents.values():
            await asyncio.to_thread(agent.host.heal)
            if not agent.alive:
                await agent.start()
        await asyncio.to_thread(faults.heal, self.cluster)
        await asyncio.to_thread(self.cluster.wait_healthy, PREPARE_S)
        if self._federation is not None:
            await self._federation.heal()
            await self._federation.wait_connected()

    async def close(self) -> None:
        """Close the clients, and end the registry and the regions."""
        await self.prism.close()
        await self._pool.close()
        self._stack.close()
        if self._federation is not None:
            await self._federation.close()


@asynccontextmanager
async def run_testbed(directory: Path) -> AsyncIterator[Testbed]:
    """Run a cluster for the block. The caller must be in new namespaces."""
    with Hosts(directory) as hosts:
        async with Cluster(directory, _CONTROL_NODES, hosts=hosts) as cluster:
            testbed = Testbed(cluster, hosts)
            try:
                yield testbed
            finally:
                await testbed.close()
