"""Serves the gateway for agents of a leader."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

from prism.agent.v1 import agent_pb2_grpc

from prism_contract.rpc.tls import PeerRole
from prism_control.api.agent_gateway import GatewayServicer
from prism_daemon_base.notifier import Notifier
from tests.rigs.rpc_servers import serving
from tests.unit.control.sessions import Control


class View:
    leads = True
    leader_api_address = ""
    leader_raft_address = ""
    changed = Notifier()


@asynccontextmanager
async def served(
    control: Control, view: View | None = None, barrier: AsyncMock | None = None
) -> AsyncIterator[str]:
    """Serve AgentGateway for the block; yield its address."""
    add = agent_pb2_grpc.add_AgentGatewayServicer_to_server
    barrier = barrier or AsyncMock()
    servicer = GatewayServicer(view or View(), control.dispatcher, lambda: control.machine, barrier)
    async with serving(add, servicer, PeerRole.AGENT) as server:
        yield str(server.address)
