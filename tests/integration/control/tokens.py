"""Calls of every method of a running control node, found by reflection, with any token."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import grpc
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)
from prism.access.v1 import access_pb2_grpc

from prism_common.rpc.status import RemoteError, from_rpc_error
from prism_daemon import tokens
from tests.integration.harness import ControlNode

TIMEOUT_S = 30


@dataclass(frozen=True)
class Method:
    """A method of a server: its path, and whether the client and the server send streams."""

    path: str
    kind: str


def methods(channel: grpc.Channel) -> Iterator[Method]:
    """Yield all methods that a server describes."""
    database = ProtoReflectionDescriptorDatabase(channel)
    pool = DescriptorPool(database)
    for name in database.get_services():
        for method in pool.FindServiceByName(name).methods:
            sides = ("stream" if each else "unary" for each in
                     (method.client_streaming, method.server_streaming))  # fmt: skip
            yield Method(f"/{name}/{method.name}", "_".join(sides))


def call(channel: grpc.Channel, method: Method, metadata: Any = ()) -> RemoteError | None:
    """Call a method with an empty request, and return its error."""
    send = getattr(channel, method.kind)(method.path, bytes, bytes)
    request = iter([b""]) if method.kind.startswith("stream") else b""
    try:
        answer = send(request, timeout=TIMEOUT_S, metadata=metadata)
        if method.kind.endswith("stream"):
            next(answer, None)
            answer.cancel()
    except grpc.RpcError as error:
        return from_rpc_error(error)
    return None


def access(node: ControlNode) -> access_pb2_grpc.AccessServiceStub:
    return access_pb2_grpc.AccessServiceStub(node.channel)


def socket_channel(node: ControlNode) -> grpc.Channel:
    """Return a channel to the socket in the data directory."""
    return grpc.insecure_channel(f"unix:{node.data / 'api.sock'}")


def bearer(secret: str, project: str = "") -> tuple[tuple[str, str], ...]:
    """Return the metadata of a call with a token."""
    own = (("prism-project", project),) if project else ()
    return (tokens.to_metadata(secret), *own)


def create(
    node: ControlNode, name: str, role: int, by: str = "", project: str = "", ttl_s: int = 0
) -> str:
    """Create a token and return its secret."""
    metadata, ttl = bearer(by) if by else (), {"seconds": ttl_s} if ttl_s else None
    return node.call("CreateToken", metadata, name=name, role=role, project=project, ttl=ttl).secret


def failure(node: ControlNode, secret: str = "", project: str = "") -> str:
    """Return the reason why ListSandboxes fails with a token; empty if it succeeds."""
    return node.reason("ListSandboxes", bearer(secret, project) if secret else ())
