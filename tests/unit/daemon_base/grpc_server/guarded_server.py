"""A server whose callers need a token, in a process of its own, so that its memory can be measured.

It prints its port, and runs until it is killed.
"""

import asyncio

import uvloop
from prism.cluster.v1 import cluster_pb2, cluster_pb2_grpc
from prometheus_client import CollectorRegistry

from prism_contract.addresses import Address
from prism_contract.errors import UnauthenticatedError
from prism_daemon_base import caller
from prism_daemon_base.caller import ANONYMOUS, Caller
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.grpc_server.server import RpcServer

TOKEN = "valid"
METHOD = "/prism.cluster.v1.ClusterService/GetCluster"


class _Servicer(cluster_pb2_grpc.ClusterServiceServicer):
    async def GetCluster(  # type: ignore[override]
        self, request: cluster_pb2.GetClusterRequest, context: ServerCall
    ) -> cluster_pb2.Cluster:
        return cluster_pb2.Cluster(id="c")


async def _identify(method: str, _: ServerCall) -> Caller:
    if method.startswith("/grpc."):
        return ANONYMOUS
    if caller.metadata_text(caller.metadata.get(), "authorization") == TOKEN:
        return Caller("ci")
    raise UnauthenticatedError("this call needs a token")


async def _serve() -> None:
    server = RpcServer(
        Address("127.0.0.1", 0), "--api", CallMetrics(CollectorRegistry()), identify=_identify
    )
    server.add(cluster_pb2_grpc.add_ClusterServiceServicer_to_server, _Servicer())  # type: ignore[abstract]
    port = server.bind().port
    await server.start()
    print(port, flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(_serve())
