"""The actions that the reconciler returns. `prism_agent.sandboxes` performs them."""

from msgspec import Struct

from prism_agent.reconciler.model import WantedRestore


class _SandboxAction(Struct, frozen=True):
    """An action on one sandbox."""

    sandbox_id: str


class _GraceAction(_SandboxAction):
    """An action that kills the processes which are left after a grace period."""

    grace_s: float


class Start(_SandboxAction):
    """Start a new sandbox, or a stopped one with its files."""


class PullImage(_SandboxAction):
    """Fetch the image of the sandbox from its registry."""


class CancelPull(_SandboxAction):
    """The sandbox does not need its image any more."""


class PrepareRestore(_SandboxAction):
    """Get the snapshot of a restore, and check it. Other actions can run meanwhile."""

    start_count: int
    restore: WantedRestore


class Discard(_SandboxAction):
    """Kill the processes and remove the files, for a restore."""


class Stop(_GraceAction):
    """Send SIGTERM, and SIGKILL after the grace period.

    Keep the files, but discard any process checkpoint.
    """


class Pause(_SandboxAction):
    """Freeze the processes."""


class Resume(_SandboxAction):
    """Thaw the processes."""


class Save(_SandboxAction):
    """Checkpoint the processes to disk, then end them without a signal."""

    #: Whether the processes are frozen. They stay frozen if the save fails.
    is_paused: bool = False


class Delete(_GraceAction):
    """Stop the sandbox if it runs, and remove all its files."""


class ShortenGrace(_GraceAction):
    """Shorten the grace period of the `Stop` or `Delete` in progress."""


class UpdateRecord(_SandboxAction):
    """The expiry time or the pins have changed: write the journal record and reset the timer."""


class Resize(_SandboxAction):
    """The limits have changed: write them to the journal, and set them if processes run."""


class Report(_SandboxAction):
    """Report the state of the sandbox to the leader."""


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
