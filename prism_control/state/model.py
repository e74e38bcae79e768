"""The row of a sandbox and its states, and the rules for all rows of the replicated state.

Rows are immutable, and equal on all members.

A name that ends in `_ms` is a wall time in milliseconds since 1970, by the clock of the leader that
proposed the change, or a duration if the name says so (ttl, timeout, grace, lease). 0 means "none"
or "not yet". Rows are stored as arrays: add new fields at the end, with a default.

`gc=False`: rows contain only strings, numbers, tuples and other rows, so there are no cycles, and
the garbage collector need not examine hundreds of thousands of rows.
"""

from __future__ import annotations

import enum
from typing import Final

from msgspec import Struct

from prism_control.state.specs import (
    NO_RESOURCES,
    ResourceAmounts,
    Spec,
    mounted_by,
    needed_resources,
)

#: Maximum number of nodes in one explanation, to keep it readable and the rows small.
REFUSALS_MAX: Final = 16


class SandboxState(enum.IntEnum):
    """The state of a sandbox. Up to SAVED, the numbers are those of prism.sandbox.v1.SandboxState.

    The states after SAVED are internal. They say what follows a stop, and clients see STOPPING.
    """

    #: Created, but not placed on a node.
    PENDING = 1
    #: Placed on a node, which has not started it yet.
    SCHEDULED = 2
    #: The node is starting it.
    STARTING = 3
    #: Running; it accepts execs.
    READY = 4
    #: Its processes are frozen.
    PAUSED = 5
    #: Its processes are being stopped, and it will be STOPPED.
    STOPPING = 6
    #: No process runs; the files are kept.
    STOPPED = 7
    #: Ended without a request; `reason` gives the cause.
    FAILED = 8
    #: Its node is LOST, or returned without it.
    LOST = 9
    #: Its node is deleting it.
    DELETING = 10
    #: Deleted; the row is kept for a while as a tombstone.
    DELETED = 11
    #: It has files on its node, and starts there when the node has room and is not cordoned.
    QUEUED = 12
    #: Paused to disk: no process runs; the files and the memory are kept.
    SAVED = 13
    #: It was preempted or drained. It is being stopped, and will be QUEUED with its files.
    STOPPING_TO_QUEUE = 14
    #: It was preempted or drained. Its processes are being stopped, and it will be PENDING.
    STOPPING_TO_RESCHEDULE = 15
    #: Its memory is being saved, and it will be SAVED.
    SAVING = 16
    #: Its memory is being saved, and it will be QUEUED: it resumes as soon as a node has room.
    SAVING_TO_QUEUE = 17

    @property
    def public(self) -> SandboxState:
        """The state that clients see: in the API, in messages and in metrics."""
        return SandboxState.STOPPING if self in STOPPING_STATES else self


#: States in which the node must save the memory of the sandbox.
SAVING_STATES: Final = frozenset({SandboxState.SAVING, SandboxState.SAVING_TO_QUEUE})
#: States in which the sandbox is stopping, and afterwards starts again without a request.
RESTARTING_STATES: Final = frozenset(
    {
        SandboxState.STOPPING_TO_QUEUE,
        SandboxState.STOPPING_TO_RESCHEDULE,
        SandboxState.SAVING_TO_QUEUE,
    }
)
#: All states that clients see as STOPPING.
STOPPING_STATES: Final = SAVING_STATES | RESTARTING_STATES | {SandboxState.STOPPING}


class DesiredState(enum.IntEnum):
    """The state that the node must establish; same numbers as prism.agent.v1.DesiredState."""

    RUNNING = 1
    STOPPED = 2
    DELETED = 3
    PAUSED = 4
    SAVED = 5


class ObservedState(enum.IntEnum):
    """The state that an agent reports; same numbers as prism.agent.v1.ObservedState."""

    STARTING = 1
    READY = 2
    STOPPING = 3
    STOPPED = 4
    FAILED = 5
    DELETED = 6
    PAUSED = 7
    SAVED = 8


class PlacementRefusal(Struct, frozen=True, array_like=True, gc=False):
    """The reason why a node does not accept a PENDING sandbox."""

    node_id: str
    node_name: str
    reason: str


#: Wait reason of a PENDING sandbox that cannot run on any existing node, not even if the nodes were
#: empty. Clients get it as the reason of the sandbox.
NO_SUITABLE_NODE: Final = "NO_SUITABLE_NODE"
#: Wait reason of a sandbox that needs a new node of a node group which cannot grow.
NODE_GROUP_CANNOT_GROW: Final = "NODE_GROUP_CANNOT_GROW"
#: Reason of a sandbox whose node does not have its image or snapshot yet.
PULLING_IMAGE: Final = "PULLING_IMAGE"
#: Reason of a running sandbox whose new limits the node cannot enforce yet.
LIMITS_NOT_HELD: Final = "LIMITS_NOT_HELD"
#: Reason of a running sandbox while reads of its image fail.
DATA_UNAVAILABLE: Final = "DATA_UNAVAILABLE"
#: Reasons of a sandbox whose pause or resume failed. Its state did not change.
PAUSE_FAILURES: Final = frozenset({"PAUSE_FAILED", "RESUME_FAILED"})
#: Reason of a sandbox that its node has stopped, because the node had no contact with a leader and
#: the sandbox may be started on another node.
LEASE_EXPIRED: Final = "LEASE_EXPIRED"
#: Reason of a sandbox that its node has paused, stopped or deleted, because nobody used it.
IDLE_TIMEOUT: Final = "IDLE_TIMEOUT"
#: Reason of a sandbox that was stopped because its node is drained, or leaves its node group.
NODE_DRAINED: Final = "NODE_DRAINED"
#: Reason of a sandbox whose node is lost.
NODE_LOST: Final = "NODE_LOST"
#: Reason of a sandbox that was preempted by a sandbox with a higher priority.
PREEMPTED: Final = "PREEMPTED"
#: Reason of a sandbox that waits only for the sandboxes that it has preempted to stop.
PREEMPTING: Final = "PREEMPTING"


class SavedMemory(Struct, frozen=True, array_like=True, gc=False):
    """The checkpoint of a sandbox that is paused to disk: its saved memory.

    Attributes:
        copy: Reference of a snapshot with the same disk and memory; empty if there is none yet.
        may_have_run: Whether a node may have resumed the sandbox since the save. Then the copy must
            not be resumed, because the programs would run twice.
        name: The name under which users find the copy.
    """

    copy: str = ""
    may_have_run: bool = False
    name: str = ""


class Restore(Struct, frozen=True, array_like=True, gc=False):
    """A requested restore: the snapshot whose files the latest start must use.

    Attributes:
        epoch: The epoch of that start. It identifies the restore.
        pin: The reference of the snapshot.
        image: The name of the snapshot, as in `Spec.image`.
    """

    epoch: int
    pin: str
    image: str


class FailedRestore(Struct, frozen=True, array_like=True, gc=False):
    """Why a restore failed. `epoch` is the `Restore.epoch` of that restore."""

    epoch: int
    message: str


class Recovery(Struct, frozen=True, array_like=True, gc=False):
    """The step of its history from which a sandbox has recovered (docs/adr/0200).

    Attributes:
        cause: The reason code for which the sandbox has left its node.
        message: The same reason as a message for users.
        pin: The snapshot of that step. Empty if the sandbox started from its first image again,
            or its owner has restored other files since.
        count: The number of recoveries whose step is chosen.
        calls: An encoded prism.agent.v1.Calls, which only nodes read (docs/adr/0251).
        needs_root: It was on a node with root, whose files other nodes cannot always use.
        image: What `spec.image` would be without recoveries. Clients see this name, because they
            read the image's settings by it.
    """

    step: int = 0
    cause: str = ""
    message: str = ""
    pin: str = ""
    count: int = 0
    calls: bytes = b""
    needs_root: bool = False
    image: str = ""


class Detached(Struct, frozen=True, array_like=True, gc=False):
    """How a stopped restorable sandbox has left its node. It starts from its history.

    Attributes:
        cause: As in `Recovery`, like `message` and `needs_root`. Empty if there was no fault.
        may_return: Its lost node has its disk, and gets it back if it returns before a start.
        lease_end_ms: Until when it may still answer calls on a node that was removed by force.
    """

    cause: str
    message: str
    needs_root: bool = False
    may_return: bool = False
    lease_end_ms: int = 0


class Source(enum.IntEnum):
    """Where a sandbox gets its files from when it starts on another node."""

    IMAGE = 1
    HISTORY = 2
    SAVED_COPY = 3


class Transition(Struct, frozen=True, array_like=True, gc=False):
    """The way of a sandbox to another node (docs/adr/0252).

    Attributes:
        lets_calls_finish: The old node still serves calls, and stops the sandbox when none runs.
        stays_paused: Its owner had paused it, so it is paused again after the start.
        lease_left_ms: For how long the old node may still have a lease, if it was removed by force.
        failed_nodes: The ids of the nodes that could not start it, the latest last.
        failed_starts: How many of these failures were not caused by missing data.
        was_stopped: It was STOPPED, and is so again if the start fails.
    """

    source: Source
    lets_calls_finish: bool = False
    stays_paused: bool = False
    lease_left_ms: int = 0
    failed_nodes: tuple[str, ...] = ()
    failed_starts: int = 0
    was_stopped: bool = False


#: The states of a sandbox with a `Transition`. Any other state ends the transition.
TRANSITION_STATES: Final = frozenset(
    {
        SandboxState.STOPPING_TO_RESCHEDULE,
        SandboxState.PENDING,
        SandboxState.SCHEDULED,
        SandboxState.STARTING,
    }
)


class SandboxRow(Struct, frozen=True, array_like=True, gc=False):
    """One sandbox.

    Attributes:
        state: The last reported state, or the one that a command has set since.
        desired: The state that the node must establish.
        reason: Stable code that explains FAILED, LOST, STOPPED or DELETED.
        node_id: The node on which the sandbox is placed. Empty if it is PENDING, if it is FAILED
            and no node has its data, if it is SAVED and only its copy is left, or if it is
            `detached`. LOST and DELETED sandboxes keep the id only for information.
        epoch: Names one run of the sandbox. It rises with each start, on any node. A PENDING
            sandbox already has the epoch of its next start.
        placed_epoch: The epoch in which it was last placed. All later epochs use the disk of that
            placement, and a node deletes a disk from an earlier one.
        grace_ms: Time between SIGTERM and SIGKILL for the requested stop or delete.
        revision: Revision of the last change; unique among all rows.
        create_revision: Revision of the creation. It determines the order of lists and of arrival.
        end_ms: When it became STOPPED, FAILED, LOST or DELETED; 0 before that.
        acknowledged: Whether the node has reported this placement at least once.
        placement: Why it is PENDING; at most REFUSALS_MAX nodes.
        project: Name of its project; empty means the default project.
        preemption: A message for users: which sandboxes it has preempted, or which sandbox has
            preempted it.
        displaced_by: Id of the sandbox that has preempted it; empty when it is placed again.
        claimed_node_id: With the reason PREEMPTING: the node on which a place is freed for it.
        interrupted_by: The reason for which it last had to leave a node.
        memory_format: The format that a node must support to resume its saved memory; empty means
            that the memory cannot be saved.
        saved: Set from the time its memory is saved until it runs again.
        state_before_loss: Set while it is LOST, for the case that its node returns with it.
        pin: The object that it protects from garbage collection: first `spec.image_object`. For a
            snapshot, this can later change to the image of the snapshot.
        image_digest: The digest of its image, as its node has reported it.
        restore: Set from the restore request until the node reports that the restored sandbox has
            started.
        restored_epoch: The epoch of the last restore that took effect; 0 if there is none.
        failed_restore: The last restore that has failed.
        recovery: Set if it has recovered from a step of its history.
        wait_reason: The code for `message`, if it has one; see `Sandbox.wait_reason` in the API.
        awaits_history: It must not start before the leader has read where its history ends.
        next_step: The number of the first step of this placement.
        transition: Set from the time at which it must leave its node until it runs again.
        has_last_step: It has stopped in this epoch, and its history has exactly its files.
        detached: Set while it is STOPPED without a node.
        resume_count: How often a pause was to end; see `Assignment.resume_count` of agents.
        activity_ms: When it was last used before its pause or stop, by the clock of its node.
    """

    id: str
    name: str
    spec: Spec
    state: SandboxState
    desired: DesiredState
    placed_epoch: int
    revision: int
    create_revision: int
    create_ms: int
    expire_ms: int = 0
    epoch: int = 1
    node_id: str = ""
    node_name: str = ""
    runtime: str = ""
    reason: str = ""
    message: str = ""
    grace_ms: int = 0
    schedule_ms: int = 0
    ready_ms: int = 0
    end_ms: int = 0
    last_seen_ms: int = 0
    acknowledged: bool = False
    placement: tuple[PlacementRefusal, ...] = ()
    project: str = ""
    preemption: str = ""
    displaced_by: str = ""
    claimed_node_id: str = ""
    interrupted_by: str = ""
    memory_format: str = ""
    saved: SavedMemory | None = None
    state_before_loss: SandboxState | None = None
    pin: str = ""
    image_digest: str = ""
    restore: Restore | None = None
    restored_epoch: int = 0
    failed_restore: FailedRestore | None = None
    recovery: Recovery | None = None
    wait_reason: str = ""
    awaits_history: bool = False
    next_step: int = 0
    transition: Transition | None = None
    has_last_step: bool = False
    detached: Detached | None = None
    resume_count: int = 0
    activity_ms: int = 0

    @property
    def is_first_start(self) -> bool:
        """Whether this epoch began with a placement, and not with a disk that the node had."""
        return self.epoch == self.placed_epoch


#: The first epoch of a sandbox.
EPOCH_FIRST: Final = 1


def new_sandbox(
    sandbox_id: str, name: str, spec: Spec, now_ms: int, revision: int, project: str = ""
) -> SandboxRow:
    """Return the row of a sandbox that is created with this revision."""
    return SandboxRow(
        id=sandbox_id,
        name=name,
        spec=spec,
        state=SandboxState.PENDING,
        desired=DesiredState.RUNNING,
        placed_epoch=EPOCH_FIRST,
        revision=revision,
        create_revision=revision,
        create_ms=now_ms,
        expire_ms=now_ms + spec.ttl_ms if spec.ttl_ms else 0,
        project=project,
        pin=spec.image_object,
    )


#: States in which the sandbox is not placed on a node.
_UNPLACED: Final = frozenset({SandboxState.PENDING, SandboxState.LOST, SandboxState.DELETED})
_WAITING: Final = frozenset({SandboxState.PENDING, SandboxState.QUEUED})
_SAVED_OR_QUEUED: Final = frozenset({SandboxState.SAVED, SandboxState.QUEUED})
_STOPPED_OR_STOPPING: Final = STOPPING_STATES | _SAVED_OR_QUEUED | {SandboxState.STOPPED}
_PENDING_OR_STARTING: Final = frozenset(
    {SandboxState.PENDING, SandboxState.SCHEDULED, SandboxState.STARTING}
)


#: By state: whether a sandbox is placed and uses all resources of its limits.
HOLDS_ALL_RESOURCES: Final = (
    # Index 0 is unused, because the numbers of the states start at 1.
    False,
    *(
        state
        in (
            SandboxState.SCHEDULED,
            SandboxState.STARTING,
            SandboxState.READY,
            SandboxState.PAUSED,
            *STOPPING_STATES,
        )
        for state in SandboxState
    ),
)


def is_placed(row: SandboxRow) -> bool:
    """Return whether the sandbox is placed on a node, which then has an assignment for it."""
    return row.state not in _UNPLACED and row.node_id != ""


def starts_from_saved_copy(row: SandboxRow) -> bool:
    """Return whether a sandbox must resume from its copy, because its node was lost."""
    return row.saved is not None and row.is_first_start and row.state in _PENDING_OR_STARTING


def has_saved_memory(row: SandboxRow) -> bool:
    """Return whether the memory of a sandbox is saved, so that its next start resumes it."""
    return row.saved is not None and (
        row.state in _PENDING_OR_STARTING or row.state in _SAVED_OR_QUEUED
    )


def is_saved_or_saving(row: SandboxRow) -> bool:
    """Return whether the memory of a sandbox is saved, or is being saved."""
    return has_saved_memory(row) or row.state in SAVING_STATES


def is_asleep(row: SandboxRow) -> bool:
    """Return whether a sandbox is paused, stopping or stopped, although nobody has asked for it."""
    if row.state is SandboxState.PAUSED:
        return row.desired is DesiredState.RUNNING
    return row.reason == IDLE_TIMEOUT and row.state in (SandboxState.STOPPING, SandboxState.STOPPED)


def image_to_start_from(row: SandboxRow) -> str:
    """Return the image to start from: its object reference if known, otherwise its name."""
    if row.saved is not None and starts_from_saved_copy(row):
        return row.saved.copy
    return row.spec.image_object or row.spec.image


def is_pending_or_starting(row: SandboxRow) -> bool:
    """Return whether a sandbox is PENDING, SCHEDULED or STARTING: it may still need its image."""
    return row.state in _PENDING_OR_STARTING


def has_unresolved_image(row: SandboxRow) -> bool:
    """Return whether a sandbox still needs an image whose name is not resolved to an object."""
    has_image = not row.is_first_start and bool(row.image_digest)
    return (
        is_pending_or_starting(row) and not has_image and image_to_start_from(row) == row.spec.image
    )


def pins_of(row: SandboxRow) -> tuple[str, ...]:
    """Return the references of the objects that a sandbox pins. Each can be empty."""
    if row.state is SandboxState.DELETED:
        return (row.pin,)
    pins = row.pin, row.saved.copy if row.saved else "", row.restore.pin if row.restore else ""
    return pins + mounted_by(row.spec) if row.spec.image_mounts else pins


def is_recovering_from_history(row: SandboxRow) -> bool:
    """Return whether a sandbox is being rescheduled, to start from a step of its history."""
    return row.transition is not None and row.transition.source is Source.HISTORY


def lets_calls_finish(row: SandboxRow) -> bool:
    """Return whether a sandbox must leave its node, but still serves calls there."""
    return row.transition is not None and row.transition.lets_calls_finish


def keeps_files_in_drain(row: SandboxRow) -> bool:
    """Return whether a sandbox is stopped or stopping, and a drain must keep its files."""
    is_leaving = row.state is SandboxState.STOPPING_TO_RESCHEDULE
    return row.state in _STOPPED_OR_STOPPING and not is_leaving


def gang_of(row: SandboxRow) -> str:
    """Return the id of the sandbox's gang, which starts and is preempted as one; or empty."""
    gang = row.spec.gang
    return gang.id if gang is not None and gang.together else ""


def is_waiting(row: SandboxRow) -> bool:
    """Return whether the sandbox waits for a place on a node."""
    return row.state in _WAITING


def holds_all_resources(row: SandboxRow) -> bool:
    """Return whether the sandbox uses all resources of its limits; see `held_resources`.

    This includes a sandbox that is being deleted, until its processes have ended.
    """
    return HOLDS_ALL_RESOURCES[row.state] or (row.state is SandboxState.DELETING and not row.end_ms)


def held_resources(row: SandboxRow) -> ResourceAmounts:
    """Return the resources that the sandbox uses on its node now.

    A sandbox without processes uses only disk space. It gets its other resources back only if the
    node has room, so a change of a row cannot over-commit the node.
    """
    if row.node_id and holds_all_resources(row):
        return needed_resources(row.spec)
    return ResourceAmounts(disk_bytes=row.spec.disk_bytes) if is_placed(row) else NO_RESOURCES
