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
from tests.chaos.waiting import PREPARE_S
from tests.integration.agent.process import AgentProcess
from tests.nemesis.fault_injector import FaultInjector
from tests.nemesis.hosts import Host, Hosts
from tests.nemesis.network import Machine
from tests.regions.federation import Federation
from tests.registry import Registry, run_registry, write_settings

_CONTROL_NODES: Final = 3
_WORKERS: Final = 2
#: No machine has this address.
SILENT_REGISTRY: Final = "10.213.0.250:5000"
#: The address of a registry that works.
REGISTRY_HOST: Final = "10.213.0.210"
_REGISTRY_MACHINE = 200
_REGISTRY_PORT = 5000


class Worker(Machine):
    """A machine with an agent."""

    def __init__(self, number: int, directory: Path, apis: list[str], library: Path) -> None:
        super().__init__(number)
        self.name = f"w{number}"
        self.injector = FaultInjector(library, directory / f"{self.name}.faults")
        variables = (f"{key}={text}" for key, text in self.injector.environment.items())
        settings = write_settings(directory / "registries.toml", SILENT_REGISTRY)
        with settings.open("a") as file:
            file.write(f'[registry."{REGISTRY_HOST}:{_REGISTRY_PORT}"]\ninsecure = true\n')
        self.agent = AgentProcess(
            directory / self.name,
            ",".join(apis),
            f"--name={self.name}",
            f"--listen={self.address}:7117",
            "--insecure",
            "--runtime=namespaces",
            f"--label=n={self.name}",
            f"--registries={settings}",
            prefix=(*self.prefix, "env", *variables),
        )


class ChaosCluster:
    """The cluster that all scenarios of a run use.

    Attributes:
        hosts: The control nodes.
        prism: A client that knows all control nodes.
        directory: For files of the scenarios.
    """

    def __init__(self, hosts: Hosts, directory: Path) -> None:
        self.hosts = hosts
        self.directory = directory
        self.apis = [host.api for host in hosts.all]
        self.prism = AsyncPrism(",".join(self.apis))
        self._workers: list[Worker] = []
        self._federation: Federation | None = None
        self._registry: Registry | None = None
        self._stack = ExitStack()
        self._pool = ChannelPool()

    async def workers(self) -> list[Worker]:
        """Return the machines for sandboxes; the first call starts them."""
        while len(self._workers) < _WORKERS:
            number = _CONTROL_NODES + len(self._workers)
            library = self.directory / "fault_injector.so"
            worker = Worker(number, self.directory, self.apis, library)
            await asyncio.to_thread(worker.build)
            self._workers.append(worker)
            await worker.agent.start()
        return self._workers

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
            self._federation = federation = Federation(self.directory)
            await federation.start()
            await federation.join(federation.west)
            await federation.join(federation.asia)
            await federation.wait_connected()
        return self._federation

    async def worker_of(self, sandbox: str) -> Worker:
        """Return the machine on which a sandbox is."""
        info = await (await self.prism.connect(sandbox)).info()
        return next(worker for worker in await self.workers() if worker.name == info.node)

    def leader(self) -> Host:
        """Return the control node that leads. The cluster must be healthy."""
        return next(host for host in self.hosts.all if host.leads)

    def followers(self) -> list[Host]:
        """Return the control nodes that do not lead. The cluster must be healthy."""
        leader = self.leader()
        return [host for host in self.hosts.all if host is not leader]

    def sandboxes(self, host: Host) -> sandbox_pb2_grpc.SandboxServiceAsyncStub:
        """Return a stub for one control node, without the retries of the client library."""
        stub: sandbox_pb2_grpc.SandboxServiceAsyncStub = sandbox_pb2_grpc.SandboxServiceStub(
            self._pool.get(host.api)
        )
        return stub

    @asynccontextmanager
    async def cordoned(self, worker: Worker) -> AsyncIterator[None]:
        """Place no sandboxes on a machine during the block."""
        stub: Any = node_pb2_grpc.NodeServiceStub(self._pool.get(self.leader().api))
        await stub.CordonNode(node_pb2.CordonNodeRequest(node=worker.name), timeout=10)
        yield
        await stub.UncordonNode(node_pb2.UncordonNodeRequest(node=worker.name), timeout=10)

    async def heal(self) -> None:
        """End all faults, and start what was killed."""
        for worker in self._workers:
            await asyncio.to_thread(worker.block_packets_from, ())
            worker.injector.shift_clock(0)
            worker.injector.slow_disk(0)
            if not worker.agent.alive:
                await worker.agent.start()
        await asyncio.to_thread(self.hosts.heal)
        await asyncio.to_thread(self.hosts.wait_healthy, PREPARE_S)
        if self._federation is not None:
            await self._federation.heal()
            await self._federation.wait_connected()

    async def close(self) -> None:
        """Remove the machines for sandboxes, with all that their agents have made."""
        await self.prism.close()
        await self._pool.close()
        self._stack.close()
        if self._federation is not None:
            await self._federation.close()
        for worker in self._workers:
            await worker.agent.clear()
            worker.remove()


@asynccontextmanager
async def chaos_cluster(directory: Path) -> AsyncIterator[ChaosCluster]:
    """Run a cluster for the block. The caller must be in new namespaces."""
    with Hosts(_CONTROL_NODES, directory) as hosts:
        cluster = ChaosCluster(hosts, directory)
        try:
            yield cluster
        finally:
            await cluster.close()
