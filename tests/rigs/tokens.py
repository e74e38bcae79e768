"""Calls of every method of a running control node, found by reflection, with any token."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import MethodDescriptor
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import (
    ProtoReflectionDescriptorDatabase,
)
from prism.access.v1 import access_pb2_grpc

from prism_contract.rpc.status import RemoteError, from_rpc_error
from prism_control.calls.agent_calls import method_kind
from prism_daemon_base import tokens
from tests.rigs.control_node import ControlNode
from tests.rigs.programs import ROOT

TIMEOUT_S = 30

# The types of methods come from the generated code. With types that protobuf had made from a
# server's description, it crashed the test process in rare cases.
for _file in (ROOT / "proto").glob("prism/**/*_pb2.py"):
    importlib.import_module(".".join(_file.relative_to(ROOT / "proto").with_suffix("").parts))


@dataclass(frozen=True)
class Method:
    """A method of a server: its path, and whether the client and the server send streams."""

    path: str
    kind: str


def described_methods(channel: grpc.Channel) -> Iterator[MethodDescriptor]:
    """Yield all methods that a server describes, except those of gRPC itself."""
    database = ProtoReflectionDescriptorDatabase(channel)
    for name in database.get_services():
        assert database.FindFileContainingSymbol(name)
        if not name.startswith("grpc."):
            yield from descriptor_pool.Default().FindServiceByName(name).methods


def methods(channel: grpc.Channel) -> Iterator[Method]:
    """Yield the same methods, for calls without types."""
    for method in described_methods(channel):
        path = f"/{method.containing_service.full_name}/{method.name}"
        yield Method(path, method_kind(path))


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
    metadata = bearer(by) if by else ()
    ttl = {"seconds": ttl_s} if ttl_s else None
    return node.call("CreateToken", metadata, name=name, role=role, project=project, ttl=ttl).secret


def failure(node: ControlNode, secret: str = "", project: str = "") -> str:
    """Return the reason why ListSandboxes fails with a token; empty if it succeeds."""
    return node.reason("ListSandboxes", bearer(secret, project) if secret else ())
