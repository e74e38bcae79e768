"""A link: the channel to one server, with its stubs."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import grpc.aio
from prism.sandbox.v1 import sandbox_pb2, sandbox_pb2_grpc

from prism_contract.causes import KEEP_REPORT, KNOWN_RECOVERIES, RETRY_AGE
from prism_contract.direct import USE_CONTROL_PLANE
from prism_contract.errors import PrismError
from prism_contract.numerals import parse_integer
from prism_contract.rpc.channels import extra_metadata
from prism_contract.rpc.trust import Authorities

if TYPE_CHECKING:
    from prism.access.v1 import access_pb2_grpc, login_pb2_grpc
    from prism.cluster.v1 import cluster_pb2_grpc, join_pb2_grpc
    from prism.direct.v1 import direct_pb2_grpc
    from prism.history.v1 import history_pb2_grpc
    from prism.image.v1 import image_pb2_grpc
    from prism.node.v1 import node_group_pb2_grpc, node_pb2_grpc
    from prism.project.v1 import project_pb2_grpc
    from prism.recording.v1 import recording_pb2_grpc
    from prism.region.v1 import region_pb2_grpc
    from prism.secret.v1 import secret_pb2_grpc
    from prism.snapshot.v1 import files_pb2_grpc, snapshot_pb2_grpc
    from prism.volume.v1 import volume_pb2_grpc


def _stub(file: str, service: str) -> Any:
    """Return a property that imports a service at its first use. Most programs use only one."""

    def create(self: "Stubs") -> Any:
        module = import_module(f"prism.{file}_pb2_grpc")
        return getattr(module, f"{service}Stub")(self._channel)

    return cached_property(create)


class Stubs:
    """The gRPC stubs of one channel."""

    nodes: "node_pb2_grpc.NodeServiceAsyncStub" = _stub("node.v1.node", "NodeService")
    node_groups: "node_group_pb2_grpc.NodeGroupServiceAsyncStub" = _stub(
        "node.v1.node_group", "NodeGroupService"
    )
    regions: "region_pb2_grpc.RegionServiceAsyncStub" = _stub("region.v1.region", "RegionService")
    images: "image_pb2_grpc.ImageServiceAsyncStub" = _stub("image.v1.image", "ImageService")
    snapshots: "snapshot_pb2_grpc.SnapshotServiceAsyncStub" = _stub(
        "snapshot.v1.snapshot", "SnapshotService"
    )
    histories: "history_pb2_grpc.HistoryServiceAsyncStub" = _stub(
        "history.v1.history", "HistoryService"
    )
    snapshot_files: "files_pb2_grpc.SnapshotFileServiceAsyncStub" = _stub(
        "snapshot.v1.files", "SnapshotFileService"
    )
    volumes: "volume_pb2_grpc.VolumeServiceAsyncStub" = _stub("volume.v1.volume", "VolumeService")
    recordings: "recording_pb2_grpc.RecordingServiceAsyncStub" = _stub(
        "recording.v1.recording", "RecordingService"
    )
    secrets: "secret_pb2_grpc.SecretServiceAsyncStub" = _stub("secret.v1.secret", "SecretService")
    registries: "image_pb2_grpc.RegistryServiceAsyncStub" = _stub(
        "image.v1.image", "RegistryService"
    )
    cluster: "cluster_pb2_grpc.ClusterServiceAsyncStub" = _stub(
        "cluster.v1.cluster", "ClusterService"
    )
    joining: "join_pb2_grpc.JoinServiceAsyncStub" = _stub("cluster.v1.join", "JoinService")
    projects: "project_pb2_grpc.ProjectServiceAsyncStub" = _stub(
        "project.v1.project", "ProjectService"
    )
    access: "access_pb2_grpc.AccessServiceAsyncStub" = _stub("access.v1.access", "AccessService")
    logins: "login_pb2_grpc.LoginServiceAsyncStub" = _stub("access.v1.login", "LoginService")
    grants: "direct_pb2_grpc.GrantServiceAsyncStub" = _stub("direct.v1.direct", "GrantService")

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel
        self.sandboxes = sandbox_pb2_grpc.SandboxServiceStub(channel)
        self.single_exec = _single_exec(channel, "prism.sandbox.v1.SandboxService")


class NodeStubs(Stubs):
    """The stubs of a channel to a node. It has only the methods of DirectService."""

    node: "direct_pb2_grpc.DirectServiceAsyncStub" = _stub("direct.v1.direct", "DirectService")

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel
        self.sandboxes = self.snapshot_files = cast("Any", self.node)
        self.single_exec = _single_exec(channel, "prism.direct.v1.DirectService")


def _single_exec(channel: grpc.aio.Channel, service: str) -> Any:
    """Return the method Exec for a client that sends only one request."""
    return channel.unary_stream(
        f"/{service}/Exec",
        sandbox_pb2.ExecRequest.SerializeToString,
        sandbox_pb2.ExecResponse.FromString,
    )


class DirectCall(NamedTuple):
    """What the control plane must know to explain why a call to a node has failed."""

    sandbox: str
    epoch: int
    node_id: str
    node_name: str
    method: str


@dataclass(frozen=True, slots=True, eq=False)
class Link:
    """A channel to one control node, or to a node for one call.

    Each user of the link keeps a reference to it. gRPC closes a channel when its last reference is
    dropped, so an old link stays open until its last call has ended.

    Attributes:
        authorities: The certificate authorities that sign the certificates of the cluster's
            daemons; None without TLS.
        metadata: Must be sent with the call. None means the metadata of the channel.
        direct: The call, if the link leads to a node.
    """

    address: str
    channel: grpc.aio.Channel
    stubs: Stubs
    authorities: Authorities | None = None
    metadata: tuple[tuple[str, str], ...] | None = field(default=None, repr=False)
    direct: DirectCall | None = None

    def refused(self, error: PrismError) -> bool:
        """Return whether a node has left the call to the control plane, which can repeat it."""
        return self.direct is not None and error.reason == USE_CONTROL_PLANE


class Attempts:
    """Starts the attempts of one call. A retry has the call's epoch and age (docs/adr/0251).

    Attributes:
        has_failed: Set it when an attempt has failed that a node may have served.
        keeps_report: Set it when the caller can no longer pass on the text of an error.
    """

    def __init__(self) -> None:
        self.has_failed = False
        self.keeps_report = False
        self._began_s = time.monotonic()
        #: The metadata of the first attempt. A stream's later attempts may be made by other tasks.
        self._first_metadata: tuple[tuple[str, str], ...] | None = None

    def start(self, link: Link, method: Callable[..., Any], *request: Any, **options: Any) -> Any:
        """Call a method of a link's stubs, and return the gRPC call."""
        options.setdefault("metadata", link.metadata)
        if self._first_metadata is None:
            self._first_metadata = extra_metadata.get()
        if not self.has_failed:
            return method(*request, **options)
        metadata = dict(extra_metadata.get())
        metadata.update(it for it in self._first_metadata if it[0] == KNOWN_RECOVERIES)
        if self.keeps_report:
            metadata.setdefault(KNOWN_RECOVERIES, str(KEEP_REPORT))
        earlier_ms = parse_integer(metadata.get(RETRY_AGE, "0"))  # from the client of a gateway
        metadata[RETRY_AGE] = str(earlier_ms + int(1000 * (time.monotonic() - self._began_s)))
        token = extra_metadata.set(tuple(metadata.items()))
        try:
            return method(*request, **options)
        finally:
            extra_metadata.reset(token)
