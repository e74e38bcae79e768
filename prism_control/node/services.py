"""The services on the API port of a control node, and who may call each of them with TLS."""

from prism.access.v1 import access_pb2_grpc, login_pb2_grpc
from prism.agent.v1 import agent_pb2_grpc, downloads_pb2_grpc
from prism.cluster.v1 import cluster_pb2_grpc, join_pb2_grpc
from prism.direct.v1 import direct_pb2_grpc
from prism.history.v1 import history_pb2_grpc
from prism.image.v1 import image_pb2_grpc
from prism.node.v1 import node_group_pb2_grpc, node_pb2_grpc
from prism.project.v1 import project_pb2_grpc
from prism.recording.v1 import recording_pb2_grpc
from prism.region.v1 import region_pb2_grpc, transfer_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2_grpc
from prism.secret.v1 import secret_pb2_grpc
from prism.snapshot.v1 import files_pb2_grpc, snapshot_pb2_grpc
from prism.volume.v1 import volume_pb2_grpc

from prism_contract.rpc.channels import ChannelPool
from prism_contract.rpc.tls import PeerRole
from prism_control.api.access.service import AccessServicer
from prism_control.api.agent_gateway import GatewayServicer
from prism_control.api.cluster import ClusterServicer, ClusterView
from prism_control.api.downloads import DownloadServicer
from prism_control.api.histories import HistoryServicer
from prism_control.api.images.registries import RegistryServicer
from prism_control.api.images.service import ImageServicer
from prism_control.api.images.transfers import ImageTransferServicer
from prism_control.api.joining import JoinServicer
from prism_control.api.login.service import LoginServicer
from prism_control.api.node_groups import NodeGroupServicer
from prism_control.api.nodes import NodeServicer
from prism_control.api.projects.service import ProjectServicer
from prism_control.api.recordings import RecordingServicer
from prism_control.api.regions.exports import RegionTransferServicer
from prism_control.api.regions.placing import RegionPlacer
from prism_control.api.regions.service import RegionServicer
from prism_control.api.sandboxes.grants import GrantServicer
from prism_control.api.sandboxes.groups import SubmitEach
from prism_control.api.sandboxes.service import SandboxServicer
from prism_control.api.secrets import SecretServicer
from prism_control.api.snapshots.files import SnapshotFileServicer
from prism_control.api.snapshots.service import SnapshotServicer
from prism_control.api.volumes import VolumeServicer
from prism_control.calls.context import ApiContext
from prism_control.data.copies.regions import OtherRegions
from prism_control.data.copies.table import CopyTable
from prism_control.data.quota import StoredQuota
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.grpc_server.server import RpcServer


def add_services(
    server: RpcServer,
    context: ApiContext,
    view: ClusterView,
    access: AccessServicer,
    login: LoginServicer,
    joining: JoinServicer,
    nodes: NodeServicer,
    gateway: GatewayServicer,
    regions: RegionServicer,
    placer: RegionPlacer,
    peers: ChannelPool,
    submit_each: SubmitEach,
) -> CopyTable:
    """Add all services to the server of the API port, and return their table of copies.

    Args:
        server: The server, before its start.
        context: The replicated state and the leader.
        view: What this member knows about the cluster.
        access: Creates and checks tokens.
        login: Logs people in with an identity provider.
        joining: Admits new machines.
        nodes: Shows and changes nodes.
        gateway: Serves the sessions of the agents.
        regions: Connects this cluster with others.
        placer: Chooses the regions of new sandboxes.
        peers: Channels to control nodes.
        submit_each: Proposes the commands of a group of calls.
    """
    quota = StoredQuota(context)
    copies = CopyTable(context, quota, OtherRegions(context, peers))
    images = ImageServicer(context, quota, copies)
    sandboxes = SandboxServicer(context, quota, copies, placer)
    server.groups.methods = sandboxes.group_methods(submit_each)
    grants = GrantServicer(context, server.audit)
    projects = ProjectServicer(context, login.has_roles_in)
    for register, servicer in (
        (sandbox_pb2_grpc.add_SandboxServiceServicer_to_server, sandboxes),
        (direct_pb2_grpc.add_GrantServiceServicer_to_server, grants),
        (node_pb2_grpc.add_NodeServiceServicer_to_server, nodes),
        (image_pb2_grpc.add_ImageServiceServicer_to_server, images),
        (image_pb2_grpc.add_RegistryServiceServicer_to_server, RegistryServicer(context)),
        (project_pb2_grpc.add_ProjectServiceServicer_to_server, projects),
        (
            snapshot_pb2_grpc.add_SnapshotServiceServicer_to_server,
            SnapshotServicer(context, quota, copies.regions),
        ),
        (
            files_pb2_grpc.add_SnapshotFileServiceServicer_to_server,
            SnapshotFileServicer(context, copies),
        ),
        (history_pb2_grpc.add_HistoryServiceServicer_to_server, HistoryServicer(context)),
        (recording_pb2_grpc.add_RecordingServiceServicer_to_server, RecordingServicer(context)),
        (volume_pb2_grpc.add_VolumeServiceServicer_to_server, VolumeServicer(context)),
        (
            node_group_pb2_grpc.add_NodeGroupServiceServicer_to_server,
            NodeGroupServicer(context),
        ),
        (secret_pb2_grpc.add_SecretServiceServicer_to_server, SecretServicer(context)),
        (cluster_pb2_grpc.add_ClusterServiceServicer_to_server, ClusterServicer(view)),
        (access_pb2_grpc.add_AccessServiceServicer_to_server, access),
        (login_pb2_grpc.add_LoginServiceServicer_to_server, login),
        (region_pb2_grpc.add_RegionServiceServicer_to_server, regions),
        (join_pb2_grpc.add_JoinServiceServicer_to_server, joining),
    ):
        # These services need no peer role: the caller's token decides access.
        server.add(register, servicer)
    _add_services_for_daemons(server, context, copies, gateway, regions)
    return copies


def _add_services_for_daemons(
    server: RpcServer,
    context: ApiContext,
    copies: CopyTable,
    gateway: GatewayServicer,
    regions: RegionServicer,
) -> None:
    """Add the services that only agents and other regions may call."""
    # This service needs a token but no certificate, because this cluster does not trust the
    # certificate of a joining region yet.
    server.add(
        region_pb2_grpc.add_RegionExchangeServiceServicer_to_server,
        regions,
        # If these calls were refused, other regions would not learn that a token was revoked.
        limiter=CallLimiter(),
    )
    server.add(
        transfer_pb2_grpc.add_RegionTransferServiceServicer_to_server,
        RegionTransferServicer(context),
        PeerRole.REGION,
    )
    transfers = ImageTransferServicer(context, copies)
    server.add(image_pb2_grpc.add_ImageTransferServiceServicer_to_server, transfers, PeerRole.AGENT)
    server.add(image_pb2_grpc.add_ChunkServiceServicer_to_server, transfers, PeerRole.AGENT)
    server.add(
        agent_pb2_grpc.add_AgentGatewayServicer_to_server,
        gateway,
        PeerRole.AGENT,
        # If the agent's calls were refused, its node would be declared lost.
        limiter=CallLimiter(),
    )
    server.add(
        downloads_pb2_grpc.add_DownloadServiceServicer_to_server,
        DownloadServicer(context, copies),
        PeerRole.AGENT,
        # Sandboxes cause these calls. They get their own limiter, so that they cannot block
        # clients.
        limiter=CallLimiter(),
    )
