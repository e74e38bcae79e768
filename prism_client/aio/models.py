"""The descriptions that the SDK returns: of sandboxes, files, images and other resources."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timezone
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Literal

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.results import Usage
from prism_client.enums import enum_name, state_name

if TYPE_CHECKING:
    from google.protobuf.timestamp_pb2 import Timestamp
    from prism.image.v1 import image_pb2
    from prism.node.v1 import node_pb2
    from prism.recording.v1 import recording_pb2
    from prism.region.v1 import region_pb2
    from prism.secret.v1 import secret_pb2
    from prism.snapshot.v1 import snapshot_pb2
    from prism.volume.v1 import volume_pb2


@dataclass(frozen=True)
class SandboxInfo:
    """The state and settings of a sandbox at the time of the request.

    Attributes:
        id: Unique id. It is never used again.
        name: Unique among the sandboxes that exist.
        state: PENDING, SCHEDULED, STARTING, READY, PAUSED, SAVED, STOPPING, STOPPED, QUEUED,
            FAILED, LOST, DELETING or DELETED.
        reason: Stable code for the cause of the state, such as OUT_OF_MEMORY. Often empty.
        message: A human-readable explanation of the state.
        image: Image of the root file system.
        labels: Labels.
        node: Name of the node that runs the sandbox. Empty while the sandbox is PENDING.
        runtime: The runtime that isolates the sandbox, such as "gvisor".
        cpu: Limit of CPU time, in cores.
        memory_bytes: Limit of memory.
        disk_bytes: Size of the writable disk.
        create_time: When the sandbox was created.
        expire_time: When the sandbox will be deleted, or None if it does not expire.
        priority: Its priority; see `SandboxOptions`.
        preemption: Which sandbox has preempted this one, or which sandbox this one has preempted.
            Usually empty.
        region: Name of its region. It is always set in a list of all regions, and can be empty
            otherwise.
        can_save_memory: Whether its running processes can be checkpointed, for a pause to disk, a
            fork or a migration.
        restored_step: With `on_node_loss="restore"`: the step from which the sandbox was last
            restored.
        lost_programs: The programs that were running in the snapshot, step or original from which
            the sandbox has its files, and that it lacks.
        on_node_loss: "lost", "reschedule" or "restore", after the defaults were applied.
        unprotected_reason: Why the default "restore" does not apply, such as "it has a volume".
        last_activity_time: When a command, a file call or a connection last used the sandbox, or
            when it last started. None in lists, and if the node of a running sandbox is silent.
    """

    id: str
    name: str
    state: str
    reason: str
    message: str
    image: str
    labels: dict[str, str]
    node: str
    runtime: str
    cpu: float
    memory_bytes: int
    disk_bytes: int
    create_time: datetime
    expire_time: datetime | None
    priority: int = 0
    preemption: str = ""
    region: str = ""
    can_save_memory: bool = False
    restored_step: int | None = None
    lost_programs: list[str] = field(default_factory=list)
    on_node_loss: str = "lost"
    unprotected_reason: str | None = None
    last_activity_time: datetime | None = None

    @classmethod
    def from_proto(cls, sandbox: pb.Sandbox) -> "SandboxInfo":
        """Return the description of a sandbox."""
        limits = sandbox.spec.limits
        on_node_loss = sandbox.spec.on_node_loss or pb.ON_NODE_LOSS_LOST
        return cls(
            id=sandbox.id,
            name=sandbox.name,
            state=state_name(sandbox.state),
            reason=sandbox.reason,
            message=sandbox.message,
            image=sandbox.spec.image or "host",
            labels=dict(sandbox.spec.labels),
            node=sandbox.node_name,
            runtime=sandbox.runtime,
            cpu=limits.cpu_millicores / 1000,
            memory_bytes=limits.memory_bytes,
            disk_bytes=limits.disk_bytes,
            create_time=to_datetime(sandbox.create_time),
            expire_time=to_datetime(sandbox.expire_time)
            if sandbox.HasField("expire_time")
            else None,
            priority=sandbox.spec.priority,
            preemption=sandbox.preemption,
            region=sandbox.region,
            can_save_memory=sandbox.can_save_memory,
            restored_step=sandbox.restored_step if sandbox.recoveries else None,
            lost_programs=[*sandbox.lost_programs],
            on_node_loss=enum_name(pb.OnNodeLoss.DESCRIPTOR, on_node_loss).lower(),
            unprotected_reason=sandbox.spec.unprotected_reason or None,
            last_activity_time=to_datetime(sandbox.last_activity_time)
            if sandbox.HasField("last_activity_time")
            else None,
        )


@dataclass(frozen=True)
class SandboxEvent:
    """A sandbox that has changed, from `Prism.watch`.

    Attributes:
        sandbox: The sandbox after the change. The state of a deleted one is DELETED.
        project: The name of its project.
        revision: Pass it to `watch` to continue after this event. It is 0 for all initial events
            but the last, so that an interrupted list begins again.
        is_initial: Whether the sandbox has not changed, but existed when the watch began.
        matches: Whether the sandbox has the watched labels. It is False for the change that removes
            one of them. No event of this sandbox follows, unless it gets the labels again.
    """

    sandbox: SandboxInfo
    project: str
    revision: int
    is_initial: bool
    matches: bool


@dataclass(frozen=True)
class RegionInfo:
    """A region, as seen by the cluster that answered the request.

    Attributes:
        name: The region's name.
        is_here: Whether this region is the cluster that answered the request.
        problem: Why the region is unreachable; empty if it is reachable.
        last_contact_time: When the region last responded; None for the local region, or if the time
            is not known.
        round_trip: The round-trip time of that response, in seconds.
        nodes: Number of nodes in the region at that time.
        sandboxes: Number of sandboxes in the region at that time, in all projects.
    """

    name: str
    is_here: bool
    problem: str
    last_contact_time: datetime | None
    round_trip: float
    nodes: int
    sandboxes: int

    @classmethod
    def from_proto(cls, region: "region_pb2.Region") -> "RegionInfo":
        """Return the description of a region."""
        has_contact = region.HasField("last_contact_time")
        return cls(
            name=region.name,
            is_here=region.is_here,
            problem=region.problem,
            last_contact_time=to_datetime(region.last_contact_time) if has_contact else None,
            round_trip=region.round_trip.ToNanoseconds() / 1e9,
            nodes=region.nodes,
            sandboxes=region.sandboxes,
        )


@dataclass(frozen=True)
class ExecInfo:
    """A command that runs or ran in a sandbox.

    Attributes:
        id: Id, for `attach`.
        command: The program and its arguments.
        is_running: Whether it runs.
        exit_code: Exit status; None while the command runs.
        start_time: When it was started.
        usage: As in `Result`; None while the command runs.
    """

    id: str
    command: tuple[str, ...]
    is_running: bool
    exit_code: int | None
    start_time: datetime
    usage: Usage | None = None

    @classmethod
    def from_proto(cls, info: pb.ExecInfo) -> "ExecInfo":
        """Return the description of a command."""
        return cls(
            id=info.exec_id,
            command=tuple(info.argv),
            is_running=info.running,
            exit_code=info.exit.exit_code if info.HasField("exit") else None,
            start_time=to_datetime(info.start_time),
            usage=Usage.from_exit(info.exit),
        )


@dataclass(frozen=True)
class ConnectionInfo:
    """All connections of a sandbox to one destination that had the same result.

    Attributes:
        name: DNS name of the destination; empty if the sandbox has not looked up the address.
        address: IP address. If the name has several, the one that was used last.
        port: Port; 0 for ICMP and DNS.
        protocol: "TCP", "UDP", "ICMP", "DNS" for names that were refused or not found, or "HTTP"
            for requests to a proxy.
        is_allowed: Whether a network rule allowed the connections.
        rule: That rule, such as "--allow-dns *.example.org:443".
        allow_option: If they were refused: the option that would allow them, if there is one.
        detail: Why the connections were refused, or other details from the node.
        url: For HTTP: the URL, if the entry is about a single one.
        count: Number of connections, queries or requests.
        failed_count: How many were allowed, but did not reach the destination.
        sent_bytes: Data that the sandbox has sent.
        received_bytes: Data that it has received.
        cached_bytes: The part of the received data that came from a cache or a recording.
        first_time: When the first connection began.
        last_time: When the last one began.
    """

    name: str
    address: str
    port: int
    protocol: str
    is_allowed: bool
    rule: str
    allow_option: str
    detail: str
    url: str
    count: int
    failed_count: int
    sent_bytes: int
    received_bytes: int
    cached_bytes: int
    first_time: datetime
    last_time: datetime

    @classmethod
    def from_proto(cls, entry: pb.Connection) -> "ConnectionInfo":
        """Return an entry of the log."""
        return cls(
            name=entry.name,
            address=entry.address,
            port=entry.port,
            protocol=enum_name(pb.ConnectionProtocol.DESCRIPTOR, entry.protocol),
            is_allowed=entry.result == pb.CONNECTION_RESULT_ALLOWED,
            rule=entry.rule,
            allow_option=entry.allow_option,
            detail=entry.detail,
            url=entry.url,
            count=entry.count,
            failed_count=entry.failed_count,
            sent_bytes=entry.sent_bytes,
            received_bytes=entry.received_bytes,
            cached_bytes=entry.cached_bytes,
            first_time=to_datetime(entry.first_time),
            last_time=to_datetime(entry.last_time),
        )


@dataclass(frozen=True)
class ConnectionLog:
    """The allowed and refused connections of a sandbox.

    Attributes:
        connections: The entries, in the order of their first connections.
        dropped_allowed_count: Number of allowed connections that are missing because the log was
            full.
        dropped_refused_count: Number of refused connections that are missing because the log was
            full.
        dropped_sent_bytes: Data that the sandbox has sent in dropped connections.
        dropped_received_bytes: Data that the sandbox has received in dropped connections.
    """

    connections: tuple[ConnectionInfo, ...]
    dropped_allowed_count: int
    dropped_refused_count: int
    dropped_sent_bytes: int
    dropped_received_bytes: int

    @classmethod
    def from_proto(cls, log: pb.ListConnectionsResponse) -> "ConnectionLog":
        """Return the log of a sandbox."""
        return cls(
            connections=tuple(map(ConnectionInfo.from_proto, log.connections)),
            dropped_allowed_count=log.dropped.allowed_count,
            dropped_refused_count=log.dropped.refused_count,
            dropped_sent_bytes=log.dropped.sent_bytes,
            dropped_received_bytes=log.dropped.received_bytes,
        )


@dataclass(frozen=True)
class ProtectionLag:
    """The steps of a history that would be lost with their node now.

    Attributes:
        steps: The number of these steps. It is 0 if the number is unknown, or if only the image or
            snapshot that the steps need has no second replica.
        since_time: When the oldest of these steps ended; None if that is unknown.
        reason: Why the steps have no second replica. Empty if the node is still sending them.
    """

    steps: int
    since_time: datetime | None
    reason: str

    @classmethod
    def from_proto(cls, lag: "node_pb2.ProtectionLag") -> "ProtectionLag":
        """Return the description of a lag."""
        since_time = to_datetime(lag.since_time) if lag.HasField("since_time") else None
        return cls(steps=lag.steps, since_time=since_time, reason=lag.reason)


@dataclass(frozen=True)
class RecordingInfo:
    """A recording: the stored responses to the downloads of sandboxes.

    Attributes:
        name: Unique name.
        size_bytes: Size of its data.
        update_time: When responses were last added.
        copies: Number of replicas on reachable nodes.
        copies_wanted: Target number of replicas.
        problem: Why some responses cannot be replayed or exported now; empty if all are available.
        not_recorded: The requests that were not recorded, as hosts with reasons. These requests
            fail in a replay.
    """

    name: str
    size_bytes: int
    update_time: datetime
    copies: int
    copies_wanted: int
    problem: str = ""
    not_recorded: tuple[str, ...] = ()

    @classmethod
    def from_proto(cls, recording: "recording_pb2.Recording") -> "RecordingInfo":
        """Return the description of a recording."""
        return cls(
            name=recording.name,
            size_bytes=recording.size_bytes,
            update_time=to_datetime(recording.update_time),
            copies=recording.redundancy.reachable,
            copies_wanted=recording.redundancy.wanted,
            problem=recording.problem,
            not_recorded=tuple(recording.not_recorded),
        )


@dataclass(frozen=True)
class VolumeInfo:
    """A volume: a named directory that outlives sandboxes.

    Attributes:
        name: Unique name.
        size_bytes: Limit for the files.
        used_bytes: Disk space that the files use, or None if it is currently unknown.
        node: Name of the node that has the files. Empty until the first sandbox uses the volume.
        sandboxes: Names of the sandboxes that use the volume, at most 100.
        create_time: When the volume was created.
        copies: Number of replicas on reachable nodes.
        copies_wanted: Target number of replicas; 0 if the volume is on network storage or is empty.
    """

    name: str
    size_bytes: int
    node: str
    sandboxes: tuple[str, ...]
    create_time: datetime
    used_bytes: int | None = None
    copies: int = 0
    copies_wanted: int = 0

    @classmethod
    def from_proto(cls, volume: "volume_pb2.Volume") -> "VolumeInfo":
        """Return the description of a volume."""
        return cls(
            name=volume.name,
            size_bytes=volume.size_bytes,
            node=volume.node_name,
            sandboxes=tuple(volume.sandboxes),
            create_time=to_datetime(volume.create_time),
            used_bytes=volume.used_bytes if volume.HasField("used_bytes") else None,
            copies=volume.redundancy.reachable,
            copies_wanted=volume.redundancy.wanted,
        )


@dataclass(frozen=True)
class SecretInfo:
    """A secret of a project, without its value.

    Attributes:
        name: Unique name.
        update_time: When the value was stored.
        hosts: The only hosts that receive the secret. If there are any, sandboxes see only a
            placeholder.
        header: Header in which the secret is sent to the hosts; empty means that the secret
            replaces the placeholder that a program sends.
    """

    name: str
    update_time: datetime
    hosts: tuple[str, ...] = ()
    header: str = ""

    @classmethod
    def from_proto(cls, secret: "secret_pb2.Secret") -> "SecretInfo":
        """Return the description of a secret."""
        return cls(
            name=secret.name,
            update_time=to_datetime(secret.update_time),
            hosts=tuple(secret.hosts),
            header=secret.header,
        )


@dataclass(frozen=True)
class SnapshotInfo:
    """A saved disk of a sandbox.

    Attributes:
        name: Unique name. `create(snapshot=name)` starts a sandbox from it.
        image: Image of the sandbox.
        size_bytes: Space that its data takes on each node that has it.
        sandbox: Name of the sandbox.
        create_time: When it was created.
        nodes: Names of the nodes that have it.
        copies: Number of replicas on reachable nodes.
        copies_wanted: Target number of replicas. If `copies` is lower, the snapshot is
            under-replicated.
        has_memory: Whether it includes a checkpoint of the running processes, which continue in
            each new sandbox.
        labels: The labels that it was saved with.
        expire_time: When the snapshot will be deleted, or None if it does not expire.
    """

    name: str
    image: str
    size_bytes: int
    sandbox: str
    create_time: datetime
    nodes: tuple[str, ...]
    copies: int = 0
    copies_wanted: int = 0
    has_memory: bool = False
    labels: Mapping[str, str] = field(default_factory=dict, hash=False)
    expire_time: datetime | None = None

    @classmethod
    def from_proto(cls, snapshot: "snapshot_pb2.Snapshot") -> "SnapshotInfo":
        """Return the description of a snapshot."""
        return cls(
            name=snapshot.name,
            image=snapshot.image,
            size_bytes=snapshot.data_bytes,
            sandbox=snapshot.sandbox_name,
            create_time=to_datetime(snapshot.create_time),
            nodes=tuple(each.node_name for each in snapshot.copies),
            copies=snapshot.redundancy.reachable,
            copies_wanted=snapshot.redundancy.wanted,
            has_memory=bool(snapshot.memory_format),
            labels=dict(snapshot.labels),
            expire_time=to_datetime(snapshot.expire_time)
            if snapshot.HasField("expire_time")
            else None,
        )


@dataclass(frozen=True)
class ImageInfo:
    """An image on the nodes of a cluster.

    Attributes:
        digest: Its id: "sha256:…".
        references: Its names, such as "docker.io/library/python:3.12-slim".
        size_bytes: Size of its files.
        nodes: Names of the nodes that have it.
        copies: Number of complete replicas on reachable nodes.
        copies_wanted: Target number of replicas. Both numbers are 0 for an image that was only
            pulled.
    """

    digest: str
    references: tuple[str, ...]
    size_bytes: int
    nodes: tuple[str, ...]
    copies: int = 0
    copies_wanted: int = 0

    @classmethod
    def from_proto(cls, image: "image_pb2.Image") -> "ImageInfo":
        """Return the description of an image."""
        return cls(
            digest=image.digest,
            references=tuple(image.references),
            size_bytes=image.size_bytes,
            nodes=tuple(each.node_name for each in image.copies),
            copies=image.redundancy.reachable,
            copies_wanted=image.redundancy.wanted,
        )


@dataclass(frozen=True)
class WarmedImage:
    """The result of `images.warm` for one image.

    Attributes:
        reference: The image, as it was given.
        node: Name of the node that has the complete image; empty if it is not ready.
        digest: Its id; empty if it is not ready.
        size_bytes: Size of its files; 0 if that is not known.
        reason: Why it is not ready: NO_ROOM, or the reason of an error, such as IMAGE_NOT_FOUND.
            Empty if it is ready.
        message: A human-readable explanation of `reason`. For an image that is ready, it is empty
            or says why the check for a newer version in the registry failed.
    """

    reference: str
    node: str = ""
    digest: str = ""
    size_bytes: int = 0
    reason: str = ""
    message: str = ""


@dataclass(frozen=True)
class FileInfo:
    """A file or directory in a sandbox.

    Attributes:
        path: Absolute path.
        type: "file", "directory", "symlink" or "other", such as a socket.
        size_bytes: Size in bytes.
        mode: Permission bits, such as 0o644.
        modify_time: When the contents last changed.
        link_target: Target of a symbolic link. Empty for other types.
    """

    path: str
    type: Literal["file", "directory", "symlink", "other"]
    size_bytes: int
    mode: int
    modify_time: datetime
    link_target: str

    @property
    def name(self) -> str:
        """The last part of the path."""
        return self.path.rpartition("/")[2]

    @classmethod
    def from_proto(cls, info: pb.FileInfo) -> "FileInfo":
        """Return the description of a file."""
        return cls(
            path=info.path,
            type=_file_type(info.type),
            size_bytes=info.size_bytes,
            mode=info.mode,
            modify_time=to_datetime(info.modify_time),
            link_target=info.link_target,
        )


@lru_cache
def _file_type(number: int) -> Any:
    kind = enum_name(pb.FileType.DESCRIPTOR, number).lower()
    return "file" if kind == "regular" else kind


@dataclass(frozen=True)
class FileEvent:
    """A change in a watched directory.

    Attributes:
        type: "created": it is new at `path`, or was moved there from outside. "modified": its
            contents or attributes changed; repeated while a program writes. "removed": it was
            removed, or moved to a place outside. "moved": it was moved from `old_path`. "overflow":
            there were too many changes, so list the watched directory again.
        path: Absolute path of the file or directory.
        old_path: Its previous path, if it was moved. Otherwise empty.
        is_directory: Whether it is a directory.
    """

    type: Literal["created", "modified", "removed", "moved", "overflow"]
    path: str
    old_path: str = ""
    is_directory: bool = False

    @classmethod
    def from_proto(cls, event: pb.FileEvent) -> "FileEvent":
        """Return the description of a change."""
        kind: Any = enum_name(pb.FileEventType.DESCRIPTOR, event.type).lower()
        return cls(kind, event.path, event.old_path, event.is_directory)


def to_datetime(time: "Timestamp") -> datetime:
    """Return a time with the time zone UTC."""
    return time.ToDatetime(tzinfo=timezone.utc)
