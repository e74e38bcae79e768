"""Assignments, and a reconciler with a sandbox that is ready."""

from prism_agent.reconciler.core import Reconciler
from prism_agent.reconciler.model import Desired, WantedSandbox


def assignment(
    sandbox_id: str = "a", desired: Desired = Desired.RUNNING, placed_epoch: int = 1, start: int = 1
) -> WantedSandbox:
    spec = b"spec" if desired is Desired.RUNNING else b""
    return WantedSandbox(sandbox_id, placed_epoch, desired, start, sandbox_id, spec)


def ready(wanted: WantedSandbox | None = None) -> Reconciler:
    """Return a reconciler whose sandbox `a` is READY."""
    reconciler = Reconciler(4)
    reconciler.assign(1, [wanted or assignment()], complete=False)
    reconciler.started("a", "r")
    return reconciler
