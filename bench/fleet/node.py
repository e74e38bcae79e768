"""A simulated node for episodes: the real session and server of an agent, without sandboxes."""

import secrets
from pathlib import Path
from types import SimpleNamespace
from typing import Final

from prism.agent.v1 import agent_pb2
from prism.node.v1.node_pb2 import ResourceAmounts
from prometheus_client import CollectorRegistry

from bench.fleet.sandboxes import RUNTIME, Sandboxes, Snapshots
from bench.fleet.services import Services
from prism_agent.api.direct import DirectService
from prism_agent.cluster.session import Session
from prism_agent.data.disks.volumes import Volumes
from prism_agent.data.images.credentials import Credentials
from prism_agent.metrics import AgentMetrics
from prism_agent.sandboxes.reports import ReportQueue
from prism_agent.storage.directory import DataDirectory
from prism_contract.addresses import Address
from prism_contract.limits import GIB, MIB
from prism_daemon_base.capabilities import Capability
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.server import RpcServer

#: The name of the object store that all simulated nodes have.
STORE_NAME: Final = "simulated-object-store-of-the-benchmark/prism"
#: How many sandboxes fit on a simulated node. Its other resources follow from this.
_SLOTS: Final = 256
#: The direct service needs a port number. This is the discard port.
_UNUSED_PORT: Final = 9
_CAPACITY: Final = ResourceAmounts(
    cpu_millicores=_SLOTS * 1000,
    memory_bytes=_SLOTS * 2 * GIB,
    disk_bytes=_SLOTS * 16 * GIB,
    slots=_SLOTS,
)


class _UnsavedDirectory(DataDirectory):
    """A simulated node never restarts, so it need not store each renewal of its lease."""

    def save(self, *, durable: bool) -> None:
        pass


class EpisodeAgent:
    """One simulated node. The directory `store` stands for the object store."""

    def __init__(self, name: str, directory: Path, control: list[str], store: Path) -> None:
        self._name = name
        self._data = _UnsavedDirectory(directory)
        reports = ReportQueue()
        self._snapshots = Snapshots(
            self._data.state.node_id,
            lambda: self._session.connected_to or control[0],
            lambda: self._session.report_images(),
        )
        self._sandboxes = Sandboxes(reports, self._snapshots)
        self._session = Session(
            control,
            data=self._data,
            sandboxes=self._sandboxes,
            reports=reports,
            load=self._load,
            metrics=AgentMetrics(CollectorRegistry()),
            credentials=Credentials(None),
            volumes=Volumes(directory),
            moves=SimpleNamespace(update=lambda *_: None),
        )
        self._server = RpcServer(Address("127.0.0.1", 0), "", CallMetrics(CollectorRegistry()))
        services = Services(self._sandboxes, self._snapshots, store)
        services.add_to(self._server)
        direct = DirectService(self._session.grants, self._sandboxes, _UNUSED_PORT, None)
        direct.add_to(self._server, services, services)

    @property
    def is_connected(self) -> bool:
        return bool(self._session.connected_to)

    async def run(self) -> None:
        """Serve until the task is cancelled."""
        identity = agent_pb2.Register(
            name=self._name,
            address=str(self._server.bind()),
            capacity=_CAPACITY,
            total=_CAPACITY,
            runtimes=[{"name": RUNTIME, "ready": True, "capabilities": [*Capability]}],
            labels={"simulated": "true"},
            architecture="amd64",
            pulls_images=True,
            fetches_snapshots=True,
            object_store=STORE_NAME,
            log_key=secrets.token_bytes(32),
        )
        await self._server.start()
        await self._session.run(identity, self._snapshots.inventory)

    def _load(self) -> agent_pb2.Heartbeat:
        count = len(self._sandboxes.by_id)
        used = ResourceAmounts(
            cpu_millicores=100 * count,
            memory_bytes=GIB + 256 * MIB * count,
            disk_bytes=GIB + 20 * MIB * count,
            slots=count,
        )
        return agent_pb2.Heartbeat(used=used, load_per_core=0.01 + 0.1 * count / _SLOTS)
