"""The reconciler's view of a sandbox: the desired state and the current phase."""

from enum import StrEnum
from operator import attrgetter
from typing import Final

import msgspec
from msgspec.structs import replace


class Desired(StrEnum):
    """The state that the leader wants a sandbox to have."""

    RUNNING = "running"
    STOPPED = "stopped"
    DELETED = "deleted"
    PAUSED = "paused"
    SAVED = "saved"


class Departure(StrEnum):
    """When a sandbox stops to go on elsewhere; see prism.agent.v1.Departure."""

    WHEN_IDLE = "when idle"
    NOW = "now"


class Phase(StrEnum):
    """The current phase of a sandbox on this node."""

    QUEUED = "queued"
    #: The node fetches its image. It has no processes.
    PULLING = "pulling"
    STARTING = "starting"
    READY = "ready"
    PAUSING = "pausing"
    PAUSED = "paused"
    RESUMING = "resuming"
    #: The sandbox's memory is being saved. Afterwards the sandbox is STOPPED, with `has_memory`.
    SAVING = "saving"
    #: Its programs and files are being removed. Then it starts from the snapshot in its pin.
    RESTORING = "restoring"
    STOPPING = "stopping"
    STOPPED = "stopped"
    FAILED = "failed"
    DELETING = "deleting"
    DELETED = "deleted"


#: An action is in progress. Its handler will call the reconciler with the outcome.
BUSY: Final = frozenset(
    {
        Phase.STARTING,
        Phase.PAUSING,
        Phase.RESUMING,
        Phase.SAVING,
        Phase.RESTORING,
        Phase.STOPPING,
        Phase.DELETING,
    }
)
#: The sandbox has started and is not ending: it has processes, running or frozen.
UP: Final = frozenset({Phase.READY, Phase.PAUSING, Phase.PAUSED, Phase.RESUMING, Phase.SAVING})
#: From the beginning of a pause to the end of the resume.
PAUSE_PHASES: Final = frozenset({Phase.PAUSING, Phase.PAUSED, Phase.RESUMING})
#: The sandbox may have processes.
LIVE: Final = UP | {Phase.STARTING, Phase.RESTORING, Phase.STOPPING}
#: Reason of a running sandbox whose new limits are not set yet.
LIMITS_NOT_HELD: Final = "LIMITS_NOT_HELD"
#: Reason of a sandbox whose image is being fetched. The message is the progress.
PULLING_IMAGE: Final = "PULLING_IMAGE"
#: Reason of a sandbox that has ended with the lease of its node, because it was not frozen in time.
LEASE_EXPIRED: Final = "LEASE_EXPIRED"
#: Reason of a sandbox that was paused, stopped or deleted because nobody used it.
IDLE_TIMEOUT: Final = "IDLE_TIMEOUT"


class WantedRestore(msgspec.Struct, frozen=True):
    """The `pin` and the `spec` that a sandbox has after a restore."""

    pin: str
    spec: bytes


class Recovery(msgspec.Struct, frozen=True):
    """How a sandbox was restored from its history; see prism.agent.v1.Recovery."""

    step: int
    cause: str
    message: str
    count: int
    calls: bytes = b""


class Stream(msgspec.Struct, frozen=True, omit_defaults=True):
    """Where the steps of a sandbox go; see prism.agent.v1.Stream."""

    id: str = ""
    log: str = ""
    base_layers: tuple[str, ...] = ()
    is_leaving: bool = False
    quota_bytes: int = 0
    log_epoch: int = 0
    earlier_layers: tuple[str, ...] = ()


class WantedSandbox(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state that the leader wants one sandbox to have.

    `spec` is a serialized SandboxSpec, which the reconciler only compares. `expire_time_s` is a
    wall clock time, and 0 means never. If `reschedules` is set, the leader starts the sandbox on
    another node when this node is lost. `project` only decides in which order sandboxes start. If
    `resumes` is set, the start resumes the saved memory. Otherwise the saved memory is discarded.
    `pin` is the object from which the sandbox starts, if any. If `restore` is set, the start with
    `epoch` is a restore that has not taken effect yet. The fields from `next_step` on are
    described in prism.agent.v1.Assignment.
    """

    sandbox_id: str
    placed_epoch: int
    desired: Desired
    epoch: int = 1
    name: str = ""
    spec: bytes = b""
    expire_time_s: float = 0.0
    grace_s: float = 5.0
    reschedules: bool = False
    project: str = ""
    resumes: bool = False
    pin: str = ""
    restore: WantedRestore | None = None
    next_step: int = 0
    recovery: Recovery | None = None
    mounted: tuple[str, ...] = ()
    stream: Stream | None = None
    departure: Departure | None = None
    is_evicted: bool = False
    resume_count: int = 0

    @property
    def is_recovering(self) -> bool:
        """Whether the start with `epoch` goes on from a step of the sandbox's history."""
        return self.recovery is not None and self.epoch == self.placed_epoch and not self.resumes

    def restored(self) -> "WantedSandbox":
        """Return a copy in which the restore has taken effect."""
        if self.restore is None:
            return self
        return replace(self, pin=self.restore.pin, spec=self.restore.spec, restore=None)

    def deleted(self, grace_s: float) -> "WantedSandbox":
        """Return a copy whose desired state is DELETED."""
        return replace(self, desired=Desired.DELETED, grace_s=grace_s)

    def with_spec_of(self, old: "WantedSandbox") -> "WantedSandbox":
        """Return a copy with the spec of an older assignment.

        The leader sends the spec only in assignments that can start a sandbox.
        """
        return replace(
            self,
            name=old.name,
            spec=old.spec,
            reschedules=old.reschedules,
            project=old.project,
            pin=old.pin,
            recovery=old.recovery,
            mounted=old.mounted,
            stream=self.stream or old.stream,
        )


class RecordedState(msgspec.Struct):
    """The part of a sandbox's state that the journal stores."""

    #: The latest assignment that was applied.
    wanted: WantedSandbox
    phase: Phase
    #: The `epoch` of the last start that has begun, or -1 if no start has begun.
    epoch: int = -1
    reason: str = ""
    message: str = ""
    #: The format of its saved memory, which a node must support to resume it; empty means that it
    #: cannot be saved.
    memory_format: str = ""
    #: The sandbox's disk holds a memory snapshot.
    has_memory: bool = False
    #: The `epoch` of the last restore that has taken effect, or 0 if there was none.
    restored_epoch: int = 0
    #: Why the restore in `wanted` has failed; empty means that it has not failed.
    restore_failure: str = ""
    #: Its last pause was not requested: the node had no lease.
    is_paused_by_node: bool = False
    #: It is pausing or paused because nobody used it, and the leader has not resumed it since.
    is_paused_as_idle: bool = False

    @property
    def is_asleep(self) -> bool:
        """Whether its idle timeout pauses or stops it, or has done so."""
        if self.phase in (Phase.STOPPING, Phase.STOPPED):
            return self.reason == IDLE_TIMEOUT and self.wanted.desired is not Desired.DELETED
        return self.is_paused_as_idle and self.phase in PAUSE_PHASES

    @property
    def is_frozen(self) -> bool:
        """Whether it is paused only for lack of a lease. To the leader, it is still READY."""
        return self.is_paused_by_node and self.phase in PAUSE_PHASES

    @property
    def stop_is_failure(self) -> bool:
        """Whether the reason for its stop, such as an expired lease, makes the sandbox FAILED."""
        return self.reason not in ("", IDLE_TIMEOUT)

    @property
    def sandbox_id(self) -> str:
        """The ID of the sandbox."""
        return self.wanted.sandbox_id

    @property
    def placed_epoch(self) -> int:
        """The epoch in which the sandbox was placed."""
        return self.wanted.placed_epoch

    @property
    def is_first_start(self) -> bool:
        """Whether the sandbox had no disk before its last start."""
        return self.epoch <= self.wanted.placed_epoch

    def update(self, new: "RecordedState") -> bool:
        """Copy the state from another object; return whether anything has changed."""
        values = _recorded_values(new)
        if values == _recorded_values(self):
            return False
        for name, value in zip(RecordedState.__struct_fields__, values, strict=True):
            setattr(self, name, value)
        return True


_recorded_values = attrgetter(*RecordedState.__struct_fields__)


class Sandbox(RecordedState):
    """One sandbox of this node."""

    runtime: str = ""
    #: An assignment of a later placement. It is applied when this placement is deleted.
    successor: WantedSandbox | None = None
    #: The limits have changed during the start, so they must be set after it.
    resize_due: bool = False
    #: The `epoch` of the last `PrepareRestore` of this process.
    preparing_epoch: int = 0

    @property
    def awaits_restore(self) -> bool:
        """Whether the leader wants a restore that has neither taken effect nor failed."""
        return self.wanted.restore is not None and self.wanted.epoch > self.epoch

    @property
    def can_depart(self) -> bool:
        """Whether the sandbox is to leave this node, and only its calls can delay that."""
        is_up = self.phase in (Phase.READY, Phase.PAUSED) and not self.is_frozen
        return is_up and self.wanted.departure is not None

    @property
    def must_be_deleted(self) -> bool:
        """Whether the sandbox must be deleted, for the leader or for a later placement."""
        return self.wanted.desired is Desired.DELETED or self.successor is not None
