"""The services of the agent's port, and who may call them."""

import os
from collections.abc import Collection
from functools import partial
from typing import Final

from prism.agent.v1 import agent_pb2_grpc, downloads_pb2_grpc, steps_pb2_grpc
from prism.image.v1 import image_pb2_grpc
from prism.node.v1 import node_pb2_grpc
from prism.snapshot.v1 import files_pb2_grpc, snapshot_pb2_grpc
from prism.volume.v1 import volume_pb2_grpc

from prism_agent.api.copies import ImageTransferService
from prism_agent.api.direct import DirectService
from prism_agent.api.downloads import DownloadService
from prism_agent.api.execs import AgentService
from prism_agent.api.images import ImageService
from prism_agent.api.moves import MoveService
from prism_agent.api.node import NodeService, VolumeService
from prism_agent.api.object_store import ObjectStoreService
from prism_agent.api.peers import PeerCheck
from prism_agent.api.requests import Context
from prism_agent.api.snapshot_files import SnapshotFileService
from prism_agent.api.snapshots import SnapshotService
from prism_agent.api.steps import SegmentService, StepService
from prism_contract.addresses import Address, parse_address
from prism_contract.errors import PermissionDeniedError
from prism_contract.rpc import tls
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base import caller
from prism_daemon_base.caller import Caller
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.grpc_server.call_guard import Identify
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.grpc_server.local_user import user_of_call, user_of_listener
from prism_daemon_base.grpc_server.server import RpcServer

#: Public calls: every caller may make them, including other users of this machine.
_PUBLIC: Final = ("/grpc.health.v1.", "/grpc.reflection.")
#: The calls that an operator may make with a grant for this node. They change nothing.
_FOR_OPERATORS: Final = frozenset(
    {"/prism.node.v1.NodeService/GetResources", "/prism.node.v1.NodeService/GetHealth"}
)
_CONTROL_NODE: Final = Caller("(control node)")


def add_services(
    server: RpcServer,
    identify: Identify,
    direct: DirectService,
    sandboxes: AgentService,
    node: NodeService,
    images: ImageService,
    snapshots: SnapshotService,
    saved_files: SnapshotFileService,
    steps: StepService,
    segments: SegmentService,
    image_transfers: ImageTransferService,
    object_store: ObjectStoreService,
    volumes: VolumeService,
    moves: MoveService,
    downloads: DownloadService,
) -> None:
    """Register the services. Agents may only read chunks and responses, and send segments.

    `identify` is the server's check of callers.
    """
    direct.add_to(server, sandboxes, saved_files)
    server.add(image_pb2_grpc.add_ImageServiceServicer_to_server, images, PeerRole.CONTROL)
    server.add(
        image_pb2_grpc.add_ImageTransferServiceServicer_to_server, image_transfers, PeerRole.CONTROL
    )
    server.add(
        image_pb2_grpc.add_ChunkServiceServicer_to_server,
        image_transfers,
        PeerRole.CONTROL,
        PeerRole.AGENT,
        # A separate limit, so that calls of other nodes cannot starve those of control nodes.
        limiter=CallLimiter(),
    )
    server.add(
        downloads_pb2_grpc.add_AnswerServiceServicer_to_server,
        downloads,
        PeerRole.AGENT,
        limiter=CallLimiter(),
    )
    server.add(
        downloads_pb2_grpc.add_RecorderServiceServicer_to_server, downloads, PeerRole.CONTROL
    )
    server.add(agent_pb2_grpc.add_AgentServiceServicer_to_server, sandboxes, PeerRole.CONTROL)
    server.add(volume_pb2_grpc.add_VolumeServiceServicer_to_server, volumes, PeerRole.CONTROL)
    server.add(agent_pb2_grpc.add_MoveServiceServicer_to_server, moves, PeerRole.CONTROL)
    server.add(snapshot_pb2_grpc.add_SnapshotServiceServicer_to_server, snapshots, PeerRole.CONTROL)
    server.add(
        files_pb2_grpc.add_SnapshotFileServiceServicer_to_server, saved_files, PeerRole.CONTROL
    )
    server.add(
        agent_pb2_grpc.add_ObjectStoreServiceServicer_to_server, object_store, PeerRole.CONTROL
    )
    server.add(steps_pb2_grpc.add_StepServiceServicer_to_server, steps, PeerRole.CONTROL)
    server.add(
        steps_pb2_grpc.add_SegmentServiceServicer_to_server,
        segments,
        PeerRole.AGENT,
        limiter=CallLimiter(),
    )
    server.add(
        node_pb2_grpc.add_NodeServiceServicer_to_server,
        node,
        identify=partial(_identify_for_node_service, identify, direct),
    )


async def _identify_for_node_service(
    identify: Identify, direct: DirectService, method: str, context: ServerCall
) -> Caller:
    """Admit control nodes to all calls, and operators with a grant to those that only read."""
    if method in _FOR_OPERATORS and caller.is_direct():
        return direct.identify_operator()
    if tls.is_enabled():
        caller.require_role(context, (PeerRole.CONTROL,))
    return await identify(method, context)


class CallerCheck:
    """Checks the callers of the agent's port.

    With TLS, the certificate proves the caller's role. If the caller is another agent, the cluster
    must also still admit its certificate.

    Without TLS, other users of this machine could call the agent, and would need no token. So on
    the loopback interface the agent asks the kernel for the user of the caller: it must be root,
    the agent's own user, or the user of a control node to which the agent connects.

    Args:
        control: Addresses of the control nodes.
        peers: Checks the certificates of other agents.
    """

    def __init__(self, control: Collection[str], peers: PeerCheck) -> None:
        self._peers = peers
        control_nodes = (
            parse_address(each.replace("localhost:", "127.0.0.1:"), "--control") for each in control
        )
        self._control = [each for each in control_nodes if each.is_loopback]
        #: Address of the agent's port; set when it is bound.
        self.address = Address("127.0.0.1", 0)

    async def identify(self, method: str, context: Context) -> Caller:
        """Return the identity of a control node.

        Raises:
            PermissionDeniedError: The call comes from another user of this machine.
            PrismError: `PeerCheck.require` rejects the certificate of another agent.
        """
        if method.startswith(_PUBLIC):
            return caller.ANONYMOUS
        is_agent = tls.is_enabled() and not caller.proves_role(context, PeerRole.CONTROL)
        if is_agent and (names := caller.certified_nodes(context)):
            await self._peers.require(names, caller.certified_admission(context))
        # On other interfaces there is either TLS, or --insecure.
        if tls.is_enabled() or not self.address.is_loopback:
            return _original_caller()
        user = user_of_call(context, self.address)
        if user in (0, os.geteuid()) or (
            user is not None and any(user_of_listener(each) == user for each in self._control)
        ):
            return _original_caller()
        raise PermissionDeniedError(
            "only control nodes may call prism-agent: use the API of a control node"
        )


def _original_caller() -> Caller:
    """Return the user on whose behalf a control node makes the call. Used only for logs."""
    metadata = caller.metadata.get()
    name = caller.forwarded_name()
    if not name:
        return _CONTROL_NODE
    return Caller(name, project=caller.metadata_text(metadata, caller.PROJECT))
