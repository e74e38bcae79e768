"""What the lease keeper sends to the leader and to supervisors. It imports this module late."""

import queue
import time
from typing import Any, Final

import grpc
from prism.agent.v1 import agent_pb2, agent_pb2_grpc

from prism_agent import limits
from prism_agent.guest.supervisor import protocol
from prism_contract.rpc import tls
from prism_contract.rpc.channels import CHANNEL_OPTIONS

#: The timeout of a call as a part of the lease. It leaves time to find the next leader.
_TIMEOUT_SHARE: Final = 0.2
#: The channel that has answered the last call, if any. It stays open, because a new connection
#: through a load balancer may reach another control node.
_to_leader: Final[list[grpc.Channel]] = []


def hold_lease(
    node_id: str, incarnation: str, addresses: list[str], tls_files: list[str], lease_s: float
) -> float | None:
    """Return the monotonic time at which a new lease ends; None if no leader has given one.

    The arguments are the fields of a `Contact`. If the leader is not known, all control nodes are
    asked at once, so that a silent one costs no time.
    """
    if tls_files and not tls.is_enabled():
        tls.set_identity(tls.PeerRole.AGENT, tls.CertificateFiles(*tls_files))
    channels = [_to_leader.pop()] if _to_leader else [_open(each) for each in addresses]
    request = agent_pb2.HoldLeaseRequest(node_id=node_id, incarnation=incarnation)
    ended = queue.SimpleQueue[Any]()
    calls = {}
    sent_s = time.monotonic()
    try:
        for channel in channels:
            stub = agent_pb2_grpc.AgentGatewayStub(channel)
            call = stub.HoldLease.future(request, timeout=_TIMEOUT_SHARE * lease_s)
            call.add_done_callback(ended.put)
            calls[call] = channel
        for _ in channels:
            call = ended.get()
            if call.exception() is None:
                _to_leader.append(calls[call])
                response: agent_pb2.HoldLeaseResponse = call.result()
                return sent_s + response.lease.ToNanoseconds() / 1e9
        return None
    finally:
        for channel in channels:
            if channel not in _to_leader:
                channel.close()


def _open(address: str) -> grpc.Channel:
    credentials = tls.channel_credentials(tls.PeerRole.CONTROL)
    if credentials is None:
        return grpc.insecure_channel(address, CHANNEL_OPTIONS)
    options = (*CHANNEL_OPTIONS, tls.target_name_option(tls.PeerRole.CONTROL))
    return grpc.secure_channel(address, credentials, options)


def lease_request(until_s: float) -> bytes:
    """Return the packet that lets a sandbox run until a monotonic time, plus the grace time."""
    left_s = max(until_s - time.monotonic(), 0) + limits.LEASE_GRACE_S
    return protocol.lease_request(left_s).encode()
