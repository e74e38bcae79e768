"""The commands of the state machine, and the `Proposal` in which a Raft entry carries them.

A command is named in the imperative and describes the wanted state. The machine returns one result
for each command, and events for all changes. Commands are stored on disk and sent to members that
may run the previous or the next release, so:

- Never reuse a tag. Add new fields at the end, with a default.
- `project` is the project in which a command looks for its sandbox; empty means the default
  project.
- For a new command, a new field, or a new meaning of one, raise `VERSION`. Use it only when
  `Machine.command_version` has reached this version: then all members know it.

A feature checks the version where its request arrives, also on a follower: a leader of the old
release would ignore a new field, and do the rest.
"""

from __future__ import annotations

from typing import Final, TypeAlias, get_args

import msgspec
from msgspec import Struct

from prism_contract.errors import PrismError
from prism_control.state.archive_commands import AnnotateHistory, ArchiverCommand, RemoveHistories
from prism_control.state.histories import DelayHistory, DetachSandboxes, RejectNode, ResumeHistory
from prism_control.state.joining import AdmitAgent, PutJoinToken, RemoveJoinTokens
from prism_control.state.logs import ChangeLog, PinLogImage
from prism_control.state.model import ObservedState, PlacementRefusal
from prism_control.state.moves import BeginMove, CancelMove, FinishMove
from prism_control.state.node_groups import ChangeInstances, PutNodeGroup, RemoveNodeGroup
from prism_control.state.nodes import (
    EMPTY_INVENTORY,
    NO_HOME,
    Home,
    Inventory,
    RecordGenerations,
    RuntimeRow,
)
from prism_control.state.objects import (
    BeginSave,
    EndLeases,
    FinishSave,
    PinMounts,
    PinSandboxes,
    RemoveNames,
)
from prism_control.state.projects import CreateProject, DeleteProject, UpdateProject
from prism_control.state.regions import LeaveRegions, PassOn, PutRegions, RegionAccess, SetRegionUse
from prism_control.state.saved_copies import DistrustCopies, PutCopy
from prism_control.state.secrets import PutSecret, ReencryptSecret, RegistryLogin, RemoveSecret
from prism_control.state.specs import Egress, KeptRoom, Pairs, ResourceAmounts, Spec
from prism_control.state.stored import BeginUpload, FinishUpload, ForgetFolders, HoldFolders
from prism_control.state.tokens import PutToken, RemoveToken
from prism_control.state.usage import RecordUsage
from prism_control.state.volumes import CreateVolume, RemoveVolume

#: Version of the commands that this release can apply.
VERSION: Final = 3
#: The first version with `UpdateSandbox.removes_ttl` and the fields after it.
FULL_UPDATE_VERSION: Final = 3
#: The first command version with `RegisterNode.must_exist`.
MUST_EXIST_VERSION: Final = 3
#: The first command version with `Once`.
ONCE_VERSION: Final = 3
#: The first command version in which a stopped restorable sandbox can be without a node.
DETACHES_VERSION: Final = 3
#: The first version with `on_idle`, and in which `StartSandbox` also resumes.
WAKES_VERSION: Final = 3


class UnknownCommandError(PrismError):
    """This member cannot apply an entry of the log, and must stop."""

    reason = "UNKNOWN_COMMAND"


class CreateSandbox(Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Creates a sandbox. Result: Ok, or Refused with ALREADY_EXISTS or REQUEST_ID_REUSED.

    Attributes:
        request_id: Idempotency key; empty if there is none.
        fingerprint: Digest of the request, at most 32 bytes.
        sandbox_id: Chosen by the API; never used before.
        name: Unique among the sandboxes of the project that are not DELETED.
    """

    request_id: str
    fingerprint: bytes
    sandbox_id: str
    name: str
    spec: Spec
    project: str = ""


class Member(Struct, frozen=True, array_like=True, gc=False):
    """One sandbox of a `CreateGang`; the fields are the same as in `CreateSandbox`."""

    request_id: str
    fingerprint: bytes
    sandbox_id: str
    name: str


class CreateGang(Struct, frozen=True, array_like=True, gc=False, tag=51):
    """Creates equal sandboxes: all or none. Result: GangOk, or Refused as for `CreateSandbox`.

    Attributes:
        snapshot: For forks: adds the snapshot from which they start.
    """

    members: tuple[Member, ...]
    spec: Spec
    project: str = ""
    snapshot: FinishSave | None = None

    @property
    def creates(self) -> list[CreateSandbox]:
        """One command for each sandbox."""
        return [
            CreateSandbox(
                each.request_id,
                each.fingerprint,
                each.sandbox_id,
                each.name,
                self.spec,
                self.project,
            )
            for each in self.members
        ]


class DeleteSandbox(Struct, frozen=True, array_like=True, gc=False, tag=2):
    """Deletes a sandbox in any state. Result: Ok, or Refused with NOT_FOUND.

    Attributes:
        sandbox: Id or exact name.
        grace_ms: Time between SIGTERM and SIGKILL; 0 if `force` is set.
    """

    request_id: str
    fingerprint: bytes
    sandbox: str
    force: bool = False
    grace_ms: int = 0
    project: str = ""


class StopSandbox(Struct, frozen=True, array_like=True, gc=False, tag=3):
    """Stops the processes and keeps the files. Result: Ok, or Refused (NOT_FOUND, WRONG_STATE)."""

    request_id: str
    fingerprint: bytes
    sandbox: str
    grace_ms: int = 0
    project: str = ""


class StartSandbox(Struct, frozen=True, array_like=True, gc=False, tag=4):
    """Makes a sandbox run. Result: Ok, or Refused (NOT_FOUND, WRONG_STATE)."""

    request_id: str
    fingerprint: bytes
    sandbox: str
    project: str = ""
    kept: KeptRoom | None = None
    only_if_idle: bool = False


class RestoreSandbox(Struct, frozen=True, array_like=True, gc=False, tag=140):
    """Starts a sandbox again with the files of a snapshot. Result: Ok, or Refused.

    Attributes:
        pin: The reference of the snapshot.
    """

    request_id: str
    fingerprint: bytes
    sandbox: str
    pin: str
    project: str = ""
    kept: KeptRoom | None = None


class Placement(Struct, frozen=True, array_like=True, gc=False):
    """The scheduler's choice of a node for one sandbox.

    Attributes:
        epoch: The epoch that the scheduler saw. If it has changed, the placement is
            refused.
        must_pull: Whether the node lacks the image or the snapshot of the sandbox.
    """

    sandbox_id: str
    epoch: int
    node_id: str
    must_pull: bool = False


class Explanation(Struct, frozen=True, array_like=True, gc=False):
    """The reason why sandboxes of one shape are still PENDING.

    Attributes:
        sandbox_ids: The sandboxes to which it applies.
        message: A summary for users.
        refusals: The reason of each node; at most REFUSALS_MAX are kept.
        reason: See `SandboxRow.wait_reason`.
    """

    sandbox_ids: tuple[str, ...]
    message: str
    refusals: tuple[PlacementRefusal, ...]
    reason: str = ""


class Preemption(Struct, frozen=True, array_like=True, gc=False):
    """The scheduler's choice of sandboxes to preempt, to make room for a waiting sandbox.

    Attributes:
        sandbox_id: The sandbox that waits.
        epoch: As in `Placement`.
        node_id: The node on which room is freed.
        victims: The ids of the sandboxes to preempt; for a gang, all its members, also on other
            nodes. Victims that do not have a lower priority are ignored. Empty: enough sandboxes
            are being preempted already.
    """

    sandbox_id: str
    epoch: int
    node_id: str
    victims: tuple[str, ...]


class AssignSandboxes(Struct, frozen=True, array_like=True, gc=False, tag=5):
    """Places pending sandboxes, and explains why others remain pending. Result: Assigned.

    Attributes:
        preemptions: Sandboxes to preempt. The sandboxes that wait for their room remain pending.
    """

    placements: tuple[Placement, ...] = ()
    explanations: tuple[Explanation, ...] = ()
    preemptions: tuple[Preemption, ...] = ()


class Report(Struct, frozen=True, array_like=True, gc=False):
    """The state of one sandbox as observed by its agent; same as prism.agent.v1.SandboxReport.

    Attributes:
        epoch: The epoch of the last start that the agent has carried out.
        restored_epoch: The `epoch` of the last restore that the agent has carried out.
        restore_failure: Why the restore of this `epoch` has failed.
        has_last_step: It is stopped and restorable, and its last step has exactly its files.
    """

    sandbox_id: str
    placed_epoch: int
    state: ObservedState
    reason: str = ""
    message: str = ""
    runtime: str = ""
    epoch: int = 1
    memory_format: str = ""
    image_digest: str = ""
    restored_epoch: int = 0
    restore_failure: str = ""
    has_last_step: bool = False
    activity_ms: int = 0


class ReportSandboxes(Struct, frozen=True, array_like=True, gc=False, tag=6):
    """Records reports of an agent. Result: Applied; reports of an old incarnation are ignored."""

    node_id: str
    incarnation: str
    reports: tuple[Report, ...]


class RegisterNode(Struct, frozen=True, array_like=True, gc=False, tag=7):
    """Adds a node, or records its agent's return. Result: NodeOk, or Refused.

    Attributes:
        lease_ms: The lease that the agent receives in the answer to this registration.
        heartbeat_ms: The heartbeat interval that the agent receives.
        reports: All sandboxes that the agent has. A sandbox that it had acknowledged before, but
            does not list here, becomes LOST with reason NODE_FORGOT.
        takes_over: Whether `home` may replace the home of a LOST node.
        generation: That of the data directory. It is 0 before command version 3.
        must_exist: Whether to refuse the command if the node does not exist. A registration can
            wait longer than a removal, and must not undo it. Needs `MUST_EXIST_VERSION`.
    """

    node_id: str
    name: str
    incarnation: str
    address: str
    capacity: ResourceAmounts
    runtimes: tuple[RuntimeRow, ...]
    labels: Pairs
    version: str
    lease_ms: int
    heartbeat_ms: int
    reports: tuple[Report, ...] = ()
    inventory: Inventory = EMPTY_INVENTORY
    log_key: bytes = b""
    home: Home = NO_HOME
    takes_over: bool = False
    generation: int = 0
    must_exist: bool = False


class SuspectNode(Struct, frozen=True, array_like=True, gc=False, tag=8):
    """Marks a READY node as SUSPECT, so that it gets no new sandboxes. Result: Applied."""

    node_id: str
    incarnation: str
    last_seen_ms: int


class LoseNode(Struct, frozen=True, array_like=True, gc=False, tag=9):
    """Marks a node as LOST. Its sandboxes become LOST or PENDING. Result: Applied."""

    node_id: str
    incarnation: str
    last_seen_ms: int


class ReviveNode(Struct, frozen=True, array_like=True, gc=False, tag=10):
    """Marks a SUSPECT node as READY. A LOST node must register again. Result: Applied."""

    node_id: str
    incarnation: str
    last_seen_ms: int


class CordonNode(Struct, frozen=True, array_like=True, gc=False, tag=11):
    """Cordons or uncordons a node. Result: NodeOk, or Refused (NOT_FOUND, WRONG_STATE).

    Attributes:
        node: Id or exact name.
    """

    node: str
    cordoned: bool


class ExpireSandboxes(Struct, frozen=True, array_like=True, gc=False, tag=12):
    """Deletes sandboxes whose TTL has expired, and ignores all others. Result: Applied."""

    sandbox_ids: tuple[str, ...]


class UpdateSandbox(Struct, frozen=True, array_like=True, gc=False, tag=13):
    """Changes the labels, time to live, limits, network rules or other settings of a sandbox.

    Result: Ok, or Refused (NOT_FOUND, WRONG_STATE, INVALID, NO_CAPACITY); then nothing is changed.

    Attributes:
        labels: Labels to set; an empty value removes the label.
        ttl_ms: The time to live from now on; 0 means unchanged.
        cpu_millicores: The new CPU limit; 0 means unchanged. The same applies to the following
            limits.
        egress: The new network rules; None means unchanged.
        reserved_cpu_millicores: The new CPU reservation; 0 means unchanged.
        reserved_memory_bytes: The same for memory.
        added_egress: Network rules to add to the existing ones; None if there is none.
        removes_ttl: Whether the sandbox no longer expires. Needs `FULL_UPDATE_VERSION`.
        for_agent: Fields to replace in `Spec.for_agent`: the number of each, and its encoding with
            the tag. An empty encoding removes the field. Needs `FULL_UPDATE_VERSION`.
        replaces_programs: Whether `for_agent` has the start command.
    """

    request_id: str
    fingerprint: bytes
    sandbox: str
    labels: Pairs = ()
    ttl_ms: int = 0
    cpu_millicores: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    processes_max: int = 0
    project: str = ""
    egress: Egress | None = None
    reserved_cpu_millicores: int = 0
    reserved_memory_bytes: int = 0
    kept: KeptRoom | None = None
    added_egress: Egress | None = None
    removes_ttl: bool = False
    for_agent: tuple[tuple[int, bytes], ...] = ()
    replaces_programs: bool = False

    @property
    def has_limits(self) -> bool:
        """Whether the command changes limits or reservations."""
        return bool(
            self.cpu_millicores
            or self.memory_bytes
            or self.disk_bytes
            or self.processes_max
            or self.reserved_cpu_millicores
            or self.reserved_memory_bytes
        )


class PauseSandbox(Struct, frozen=True, array_like=True, gc=False, tag=14):
    """Freezes or saves the processes of a sandbox. Result: Ok, or Refused."""

    request_id: str
    fingerprint: bytes
    sandbox: str
    project: str = ""
    to_disk: bool = False


class ResumeSandbox(Struct, frozen=True, array_like=True, gc=False, tag=15):
    """Resumes a PAUSED or SAVED sandbox. Result: Ok, or Refused."""

    request_id: str
    fingerprint: bytes
    sandbox: str
    project: str = ""
    kept: KeptRoom | None = None


class DrainNode(Struct, frozen=True, array_like=True, gc=False, tag=16):
    """Cordons a node and moves all its sandboxes away. Result: NodeOk, or Refused (NOT_FOUND).

    Attributes:
        node: Id or exact name.
        deadline_ms: Time from now until the sandboxes that do not start again are stopped.
    """

    node: str
    deadline_ms: int = 0


class RemoveNode(Struct, frozen=True, array_like=True, gc=False, tag=55):
    """Forgets a node, and locks its agent out. Result: Applied, or Refused.

    Attributes:
        force: Remove the node even if it is not LOST, or has the only copy of some data.
    """

    node: str
    force: bool = False


class MoveSandboxes(Struct, frozen=True, array_like=True, gc=False, tag=17):
    """Stops sandboxes of a node that is to be empty, and ignores all others. Result: Applied.

    A sandbox is STOPPING until its node reports that it has ended, and leaves the node only then.
    With `has_time`, the running calls of restorable sandboxes may finish first.
    """

    node_id: str
    sandbox_ids: tuple[str, ...]
    has_time: bool = False


class SetNodeImages(Struct, frozen=True, array_like=True, gc=False, tag=18):
    """Records the images of a node. Result: Applied; an old incarnation is ignored.

    Attributes:
        images: Short references of the images, except `host`.
        gone: References of objects that the node no longer has; None means that `inventory` is the
            complete list, not a difference.
    """

    node_id: str
    incarnation: str
    images: tuple[str, ...]
    inventory: Inventory = EMPTY_INVENTORY
    gone: tuple[str, ...] | None = None


class SetRegistryLogin(Struct, frozen=True, array_like=True, gc=False, tag=19):
    """Stores the credentials for an image registry. Result: Applied, or Refused (INVALID)."""

    login: RegistryLogin


class RemoveRegistryLogin(Struct, frozen=True, array_like=True, gc=False, tag=20):
    """Removes the credentials for an image registry. Result: Applied.

    Attributes:
        project: As in `RegistryLogin`.
    """

    registry: str
    project: str = ""


class RaiseVersion(Struct, frozen=True, array_like=True, gc=False, tag=21):
    """Allows the use of all commands up to a version, because all members know them.

    Result: Applied. A member that does not know the version stops (`UnknownCommandError`).
    """

    version: int


class Once(Struct, frozen=True, array_like=True, gc=False, tag=190):
    """Applies a command, and records its request unless it is refused. Needs `ONCE_VERSION`.

    Result: That of the command; Refused if the request is recorded already. Only a `PutToken` is
    applied again, to replace the secret of the previous attempt.

    Attributes:
        key: "/PROJECT DIGEST". So these records have limits of their own in the `RequestTable`.
        fingerprint: Digest of the request.
    """

    key: str
    fingerprint: bytes
    command: Command


Command: TypeAlias = (
    CreateSandbox
    | CreateGang
    | DeleteSandbox
    | StopSandbox
    | StartSandbox
    | RestoreSandbox
    | AssignSandboxes
    | ReportSandboxes
    | RegisterNode
    | SuspectNode
    | LoseNode
    | ReviveNode
    | CordonNode
    | ExpireSandboxes
    | UpdateSandbox
    | PauseSandbox
    | ResumeSandbox
    | DrainNode
    | RemoveNode
    | MoveSandboxes
    | Once
    | RaiseVersion
    | SetNodeImages
    | RecordGenerations
    | SetRegistryLogin
    | RemoveRegistryLogin
    | PutToken
    | RemoveToken
    | CreateProject
    | UpdateProject
    | DeleteProject
    | CreateVolume
    | RemoveVolume
    | BeginMove
    | FinishMove
    | CancelMove
    | BeginSave
    | FinishSave
    | ChangeLog
    | PinLogImage
    | ResumeHistory
    | DelayHistory
    | RejectNode
    | DetachSandboxes
    | RemoveHistories
    | AnnotateHistory
    | ArchiverCommand
    | EndLeases
    | RemoveNames
    | PinSandboxes
    | PinMounts
    | BeginUpload
    | FinishUpload
    | ForgetFolders
    | HoldFolders
    | PutNodeGroup
    | RemoveNodeGroup
    | ChangeInstances
    | PutRegions
    | RegionAccess
    | LeaveRegions
    | SetRegionUse
    | PassOn
    | PutSecret
    | RemoveSecret
    | ReencryptSecret
    | RecordUsage
    | PutCopy
    | DistrustCopies
    | PutJoinToken
    | RemoveJoinTokens
    | AdmitAgent
)


def inner(command: Command) -> Command:
    """Return the command that a `Once` applies; any other command unchanged."""
    return command.command if type(command) is Once else command


#: Commands that can allocate resources on a node without a placement. The leader fills in their
#: field `kept`.
TakesRoom: TypeAlias = (
    StartSandbox | RestoreSandbox | ResumeSandbox | UpdateSandbox | BeginMove | FinishMove
)

#: Commands of the leader and the agents, not of users. They are small, and most important when
#: something goes wrong.
INTERNAL: Final[frozenset[type]] = frozenset(
    {
        AssignSandboxes,
        ReportSandboxes,
        RegisterNode,
        SuspectNode,
        LoseNode,
        ReviveNode,
        ExpireSandboxes,
        MoveSandboxes,
        BeginMove,
        FinishMove,
        CancelMove,
        RaiseVersion,
        SetNodeImages,
        RecordGenerations,
        EndLeases,
        PinSandboxes,
        PinMounts,
        ChangeLog,
        PinLogImage,
        ResumeHistory,
        DelayHistory,
        RejectNode,
        DetachSandboxes,
        *get_args(ArchiverCommand),
        RecordUsage,
        ChangeInstances,
        PutRegions,
        RegionAccess,
        SetRegionUse,
    }
)


class Proposal(Struct, frozen=True, array_like=True, gc=False):
    """The content of one Raft entry.

    Attributes:
        at_ms: The leader's wall time at the proposal. The machine has no other clock.
        items: The commands, applied in order. Each has its own result.
    """

    at_ms: int
    items: tuple[Command, ...]


_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Proposal)


def encode(proposal: Proposal) -> bytes:
    """Return the data of a Raft entry."""
    return _encoder.encode(proposal)


def decode(data: bytes) -> Proposal:
    """Decode the data of a Raft entry.

    Raises:
        UnknownCommandError: The data is not a proposal, or has a command that this release does not
            know.
    """
    try:
        return _decoder.decode(data)
    except msgspec.DecodeError as error:
        # DecodeError is also the base class of ValidationError.
        raise UnknownCommandError(f"the log has an entry that cannot be read: {error}") from error
