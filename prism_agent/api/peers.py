"""Checks that another agent that calls this node still belongs to the cluster."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias

import grpc.aio
from cachetools import LRUCache
from prism.agent.v1 import agent_pb2, agent_pb2_grpc

from prism_contract.errors import NodeLockedOutError, NodeUnreachableError
from prism_contract.rpc.channels import open_channel

#: The leader's response is cached for this time, so a removed node can still read for this long.
_CACHE_TTL_S: Final = 5.0
#: Timeout of a request to the leader: well below the time after which the calling node tries
#: another source.
_LEADER_TIMEOUT_S: Final = 2.0
#: Certificates that are remembered: several for each node of a large cluster.
_PEERS_MAX: Final = 10_000

#: Returns whether the cluster admits a certificate; None means that the leader does not answer.
AskLeader: TypeAlias = Callable[[agent_pb2.CheckPeerRequest], Awaitable[bool | None]]


@dataclass(slots=True)
class _Peer:
    #: The last answer of the leader; None if there was none.
    is_admitted: bool | None = None
    expires_s: float = float("-inf")
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class PeerCheck:
    """Asks the leader about the certificates of other agents, and caches its answers.

    While there is no leader, cached responses stay valid, so that sandboxes can continue to load
    their images.

    Args:
        ask: Asks the leader.
        clock: Returns the monotonic time in seconds.
    """

    def __init__(self, ask: AskLeader, clock: Callable[[], float] = time.monotonic) -> None:
        self._ask = ask
        self._clock = clock
        self._peers: LRUCache[tuple[str, ...], _Peer] = LRUCache(_PEERS_MAX)

    async def require(self, names: Sequence[str], admission: str) -> None:
        """Check that the cluster admits a certificate with these node names and this admission.

        Raises:
            NodeLockedOutError: The node was removed, or belongs to another cluster.
            NodeUnreachableError: The leader has never answered for this certificate.
        """
        key = (admission, *names)
        peer = self._peers.setdefault(key, _Peer())
        # Concurrent calls share one request. Otherwise their timeouts would add up.
        must_ask = peer.is_admitted is None and not peer.lock.locked()
        async with peer.lock:
            if must_ask or self._clock() >= peer.expires_s:
                asked_s = self._clock()
                request = agent_pb2.CheckPeerRequest(names=names, admission=admission)
                if (answer := await self._ask(request)) is not None:
                    peer.is_admitted = answer
                peer.expires_s = asked_s + _CACHE_TTL_S
        if peer.is_admitted is None:
            raise NodeUnreachableError("this node cannot ask the leader about the caller")
        if not peer.is_admitted:
            raise NodeLockedOutError(f"the node {names[0]} does not belong to this cluster")


async def ask_leader(leader: Callable[[], str], request: agent_pb2.CheckPeerRequest) -> bool | None:
    """Ask the leader whether the cluster admits a certificate; None means no response.

    `leader` returns the leader's address, or an empty string if there is no session.
    """
    if not (address := leader()):
        return None
    try:
        async with open_channel(address) as channel:
            stub: agent_pb2_grpc.AgentGatewayAsyncStub = agent_pb2_grpc.AgentGatewayStub(channel)
            return (await stub.CheckPeer(request, timeout=_LEADER_TIMEOUT_S)).is_admitted
    except grpc.aio.AioRpcError:
        return None
