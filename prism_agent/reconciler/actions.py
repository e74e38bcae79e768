"""The actions that the reconciler returns. `prism_agent.sandboxes` performs them."""

from dataclasses import dataclass

from prism_agent.reconciler.model import WantedRestore


@dataclass(frozen=True, slots=True)
class _SandboxAction:
    """An action on one sandbox."""

    sandbox_id: str


@dataclass(frozen=True, slots=True)
class _GraceAction(_SandboxAction):
    """An action that kills the processes which are left after a grace period."""

    grace_s: float


@dataclass(frozen=True, slots=True)
class Start(_SandboxAction):
    """Start a new sandbox, or a stopped one with its files."""


@dataclass(frozen=True, slots=True)
class PullImage(_SandboxAction):
    """Fetch the image of the sandbox from its registry."""


@dataclass(frozen=True, slots=True)
class CancelPull(_SandboxAction):
    """The sandbox does not need its image any more."""


@dataclass(frozen=True, slots=True)
class PrepareRestore(_SandboxAction):
    """Get the snapshot of a restore, and check it. Other actions can run meanwhile."""

    start_count: int
    restore: WantedRestore


@dataclass(frozen=True, slots=True)
class Discard(_SandboxAction):
    """Kill the processes and remove the files, for a restore."""


@dataclass(frozen=True, slots=True)
class Stop(_GraceAction):
    """Send SIGTERM, and SIGKILL after the grace period.

    Keep the files, but discard any process checkpoint.
    """


@dataclass(frozen=True, slots=True)
class Pause(_SandboxAction):
    """Freeze the processes."""


@dataclass(frozen=True, slots=True)
class Resume(_SandboxAction):
    """Thaw the processes."""


@dataclass(frozen=True, slots=True)
class Save(_SandboxAction):
    """Checkpoint the processes to disk, then end them without a signal."""

    #: Whether the processes are frozen. They stay frozen if the save fails.
    is_paused: bool = False


@dataclass(frozen=True, slots=True)
class Delete(_GraceAction):
    """Stop the sandbox if it runs, and remove all its files."""


@dataclass(frozen=True, slots=True)
class ShortenGrace(_GraceAction):
    """Shorten the grace period of the `Stop` or `Delete` in progress."""


@dataclass(frozen=True, slots=True)
class UpdateRecord(_SandboxAction):
    """The expiry time or the pins have changed: write the journal record and reset the timer."""


@dataclass(frozen=True, slots=True)
class Resize(_SandboxAction):
    """The limits have changed: write them to the journal, and set them if processes run."""


@dataclass(frozen=True, slots=True)
class Report(_SandboxAction):
    """Report the state of the sandbox to the leader."""


@dataclass(frozen=True, slots=True)
class Forget(_SandboxAction):
    """Remove the journal record: the leader knows that the sandbox is deleted."""


Action = (
    Start
    | PullImage
    | CancelPull
    | PrepareRestore
    | Discard
    | Stop
    | Pause
    | Resume
    | Save
    | Delete
    | ShortenGrace
    | UpdateRecord
    | Resize
    | Report
    | Forget
)
