"""The cluster as a whole: its control nodes, invitations, backups, and links to other regions."""

from collections.abc import AsyncIterator, Sequence

from prism.cluster.v1 import cluster_pb2 as pb
from prism.cluster.v1 import join_pb2
from prism.region.v1 import region_pb2

from prism_client.aio.connection import Connection
from prism_client.arguments import to_duration


async def get_cluster(connection: Connection, *, with_findings: bool = False) -> pb.Cluster:
    """Return the state of the cluster, even if it has no leader."""
    request = pb.GetClusterRequest(with_findings=with_findings)
    return await connection.call(lambda stubs: stubs.cluster.GetCluster, request)


def read_backup(connection: Connection, keep_s: float | None) -> AsyncIterator[pb.BackupResponse]:
    """Yield a backup in parts. The object store keeps the data that it needs for `keep_s`."""
    request = pb.BackupRequest(keep=to_duration(keep_s))
    return connection.stream(lambda stubs: stubs.cluster.Backup, request)


async def list_control_nodes(connection: Connection) -> list[pb.ControlNode]:
    """Return the control nodes."""
    request = pb.ListControlNodesRequest()
    answer = await connection.call(lambda stubs: stubs.cluster.ListControlNodes, request)
    return list(answer.control_nodes)


async def add_control_node(connection: Connection, raft_address: str) -> pb.ControlNode:
    """Add a control node that waits to join."""
    request = pb.AddControlNodeRequest(raft_address=raft_address)
    return await connection.call(lambda stubs: stubs.cluster.AddControlNode, request)


async def delete_control_node(
    connection: Connection, name: str, *, force: bool, keep_node: bool
) -> None:
    """Remove a control node and, unless `keep_node`, the node of its agent."""
    request = pb.DeleteControlNodeRequest(control_node=name, force=force, keep_node=keep_node)
    await connection.call(lambda stubs: stubs.cluster.DeleteControlNode, request)


async def transfer_leadership(connection: Connection, name: str) -> str:
    """Let a control node lead, or the most up-to-date one if `name` is empty. Return its id."""
    request = pb.TransferLeadershipRequest(control_node=name)
    answer = await connection.call(lambda stubs: stubs.cluster.TransferLeadership, request)
    return answer.leader_id


async def create_join_token(
    connection: Connection, ttl_s: float | None, *, for_control_nodes: bool
) -> join_pb2.CreateJoinTokenResponse:
    """Create an invitation for nodes or for control nodes."""
    ttl = to_duration(ttl_s)
    request = join_pb2.CreateJoinTokenRequest(for_control_nodes=for_control_nodes, ttl=ttl)
    return await connection.call(lambda stubs: stubs.joining.CreateJoinToken, request)


async def revoke_join_tokens(connection: Connection) -> None:
    """Revoke all invitations."""
    request = join_pb2.RevokeJoinTokensRequest()
    await connection.call(lambda stubs: stubs.joining.RevokeJoinTokens, request)


async def join_region(
    connection: Connection, name: str, addresses: Sequence[str], token: str, here: str
) -> region_pb2.Region:
    """Connect this cluster, as the region `here`, with another one."""
    request = region_pb2.JoinRegionRequest(
        name=name, api_addresses=addresses, token=token, here=here
    )
    return await connection.call(lambda stubs: stubs.regions.JoinRegion, request)


async def list_joined_regions(connection: Connection) -> list[region_pb2.Region]:
    """Return the regions that the connection's region knows; none if it is not a region."""
    request = region_pb2.ListRegionsRequest()
    answer = await connection.call(lambda stubs: stubs.regions.ListRegions, request)
    return list(answer.regions)


async def delete_region(connection: Connection, name: str) -> None:
    """Let all regions forget a region."""
    request = region_pb2.DeleteRegionRequest(name=name)
    await connection.call(lambda stubs: stubs.regions.DeleteRegion, request)
