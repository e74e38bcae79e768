"""Calls and connections to blue's node with the secret of a grant."""

from __future__ import annotations

import socket
from contextlib import suppress

import grpc
from google.protobuf.empty_pb2 import Empty
from prism.direct.v1 import direct_pb2

from prism_contract.addresses import parse_address
from prism_contract.rpc.trust import Authorities
from prism_daemon_base.direct_ports import greet, prove
from tests.security.tenancy import teams
from tests.security.tenancy.arena import Arena
from tests.security.tenancy.rpcs import send
from tests.security.tenancy.teams import TIMEOUT_S

DIRECT = direct_pb2.DESCRIPTOR.services_by_name["DirectService"].methods_by_name
REFUSALS = frozenset({"UNAUTHENTICATED", "PERMISSION_DENIED"})


def metadata_of(grant: direct_pb2.Grant) -> tuple[tuple[str, str], ...]:
    return ("prism-grant", grant.secret.hex()), ("prism-epoch", str(grant.epoch))


def opens_node(arena: Arena, secret: bytes) -> bool:
    """Return whether blue's node accepts a secret for calls."""
    with teams.channel(arena.agent.address, arena.guest, "agent") as channel:
        metadata = (("prism-grant", secret.hex()),)
        return send(channel, DIRECT["GetGrant"], Empty(), metadata).kind == "OK"


def opens_port(arena: Arena, address: str, secret: bytes) -> bool:
    """Return whether a node connects the owner of a secret to a program."""
    context = Authorities.read(str(arena.node.authorities)).context
    to = parse_address(address, "")
    with (
        socket.create_connection((to.host, to.port), TIMEOUT_S) as plain,
        context.wrap_socket(plain, server_hostname="agent.prism") as connection,
        suppress(ConnectionError),
    ):
        connection.sendall(greet(secret))
        return connection.recv(100) == prove(secret)
    return False


def pass_first_call(arena: Arena, channel: grpc.Channel) -> None:
    """Let a channel make calls at blue's node. That must give its later calls no rights."""
    grant = arena.blue.call("CreateGrant", sandbox=arena.names.sandbox[1])
    assert send(channel, DIRECT["GetGrant"], Empty(), metadata_of(grant)).kind == "OK"
