"""The nodes and node groups of a cluster. The argument `node` is a name or an id."""

from collections.abc import Sequence
from typing import Final

from google.protobuf.duration_pb2 import Duration
from prism.direct.v1 import direct_pb2
from prism.node.v1 import node_group_pb2
from prism.node.v1 import node_pb2 as pb

from prism_client.aio.connection import Connection
from prism_contract.rpc.status import RemoteError

#: A measurement takes an agent a few milliseconds. After this time, the node counts as unreachable.
_MEASURE_TIMEOUT_S: Final = 5.0


async def list_nodes(connection: Connection, timeout_s: float | None = None) -> list[pb.Node]:
    """Return all nodes."""
    pages = connection.pages(lambda stubs: stubs.nodes.ListNodes, pb.ListNodesRequest(), timeout_s)
    return [each async for page in pages for each in page.nodes]


async def get_node(connection: Connection, node: str) -> pb.Node:
    """Return a node, with the data that only this node has."""
    return await connection.call(lambda stubs: stubs.nodes.GetNode, pb.GetNodeRequest(node=node))


async def get_health(connection: Connection, node: str) -> pb.GetHealthResponse:
    """Return the health checks of a node."""
    request = pb.GetHealthRequest(node=node)
    return await connection.call(lambda stubs: stubs.nodes.GetHealth, request, _MEASURE_TIMEOUT_S)


async def get_resources(connection: Connection, node: str) -> pb.GetResourcesResponse:
    """Return the current usage of a node."""
    request = pb.GetResourcesRequest(node=node)
    return await connection.call(lambda stubs: stubs.nodes.GetResources, request)


async def measure_nodes(
    connection: Connection, nodes: Sequence[pb.Node]
) -> list[pb.GetResourcesResponse | str]:
    """Return the usage or an error message for each node. A lost node causes no retries."""
    requests = [pb.GetResourcesRequest(node=node.id) for node in nodes]
    answers = await connection.call_each_once(
        lambda stubs: stubs.nodes.GetResources, requests, _MEASURE_TIMEOUT_S
    )
    return [each.message if isinstance(each, RemoteError) else each for each in answers]


async def cordon_node(connection: Connection, node: str) -> pb.Node:
    """Stop placing new sandboxes on a node."""
    request = pb.CordonNodeRequest(node=node)
    return await connection.call(lambda stubs: stubs.nodes.CordonNode, request)


async def uncordon_node(connection: Connection, node: str) -> pb.Node:
    """Allow new sandboxes on a node again, and cancel its drain."""
    request = pb.UncordonNodeRequest(node=node)
    return await connection.call(lambda stubs: stubs.nodes.UncordonNode, request)


async def drain_node(connection: Connection, node: str, deadline: Duration | None) -> pb.Node:
    """Begin to move everything away from a node."""
    request = pb.DrainNodeRequest(node=node, deadline=deadline)
    return await connection.call(lambda stubs: stubs.nodes.DrainNode, request)


async def crash_node(
    connection: Connection, node: str, downtime: Duration | None
) -> pb.CrashNodeResponse:
    """Let a node act as if it had crashed."""
    request = pb.CrashNodeRequest(node=node, downtime=downtime)
    return await connection.call(lambda stubs: stubs.nodes.CrashNode, request)


async def delete_node(connection: Connection, node: str, *, force: bool) -> None:
    """Remove a node, and lock it out."""
    request = pb.DeleteNodeRequest(node=node, force=force)
    await connection.call(lambda stubs: stubs.nodes.DeleteNode, request)


async def create_node_grant(connection: Connection, node: str) -> direct_pb2.NodeGrant:
    """Return a secret with which an operator can read the state of a node on its own port."""
    request = direct_pb2.CreateNodeGrantRequest(node=node)
    return await connection.call(lambda stubs: stubs.grants.CreateNodeGrant, request)


async def create_node_group(
    connection: Connection, group: node_group_pb2.NodeGroup
) -> node_group_pb2.NodeGroup:
    """Create a node group."""
    request = node_group_pb2.CreateNodeGroupRequest(group=group)
    return await connection.call(lambda stubs: stubs.node_groups.CreateNodeGroup, request)


async def update_node_group(
    connection: Connection, group: node_group_pb2.NodeGroup
) -> node_group_pb2.NodeGroup:
    """Replace the settings of a node group."""
    request = node_group_pb2.UpdateNodeGroupRequest(group=group)
    return await connection.call(lambda stubs: stubs.node_groups.UpdateNodeGroup, request)


async def list_node_groups(connection: Connection) -> list[node_group_pb2.NodeGroup]:
    """Return all node groups."""
    request = node_group_pb2.ListNodeGroupsRequest()
    answer = await connection.call(lambda stubs: stubs.node_groups.ListNodeGroups, request)
    return list(answer.groups)


async def get_node_group(connection: Connection, name: str) -> node_group_pb2.NodeGroup:
    """Return a node group with its machines."""
    request = node_group_pb2.GetNodeGroupRequest(name=name)
    return await connection.call(lambda stubs: stubs.node_groups.GetNodeGroup, request)


async def delete_node_group(connection: Connection, name: str) -> None:
    """Remove a node group that has no nodes."""
    request = node_group_pb2.DeleteNodeGroupRequest(name=name)
    await connection.call(lambda stubs: stubs.node_groups.DeleteNodeGroup, request)
