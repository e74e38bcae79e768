"""Another member, with a real Raft server."""

from collections.abc import Sequence
from pathlib import Path

from prism.raft.v1 import raft_pb2, raft_pb2_grpc
from prometheus_client import CollectorRegistry

from prism_contract.addresses import Address
from prism_control.raft.types import (
    Member,
    Message,
)
from prism_control.storage.snapshots import SnapshotStore
from prism_control.transport.peers import RAFT_MESSAGE_BYTES_MAX
from prism_control.transport.service import RaftHandlers, RaftServicer
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.server import RpcServer
from tests.rigs.ports import free_port


class Peer:
    """The Raft server of another member."""

    def __init__(self, path: Path) -> None:
        self.snapshots = SnapshotStore(path)
        self.received: list[Message] = []
        # Nobody else takes this port while the server restarts.
        self.address = Address("127.0.0.1", free_port())
        self.server: RpcServer | None = None
        self.cluster_id = "cl"

    def receive(self, messages: Sequence[Message]) -> None:
        self.received.extend(messages)

    async def start(self) -> None:
        async def join(member: Member, command_version: int) -> None:
            raise AssertionError

        servicer = RaftServicer(
            lambda _: raft_pb2.DiscoverResponse(), lambda _: raft_pb2.FormResponse()
        )
        servicer.start(
            RaftHandlers(
                cluster_id=self.cluster_id,
                me=2,
                receive=self.receive,
                peer_connected=lambda _: None,
                peer_disconnected=lambda _: None,
                join=join,
                record_contact=lambda _: None,
                record_clock=lambda *_: None,
                snapshots=self.snapshots,
            )
        )
        metrics = CallMetrics(CollectorRegistry())
        self.server = RpcServer(self.address, "--raft", metrics, RAFT_MESSAGE_BYTES_MAX)
        self.server.add(raft_pb2_grpc.add_RaftServiceServicer_to_server, servicer)
        self.address = self.server.bind()
        await self.server.start()

    async def stop(self) -> None:
        if self.server is not None:
            await self.server.stop(0)
            self.server = None
