"""The commands for the copies of saved sandboxes.

See `state.commands` before you change one.
"""

from __future__ import annotations

from msgspec import Struct

from prism_control.state.objects import FinishSave


class PutCopy(Struct, frozen=True, array_like=True, gc=False, tag=120):
    """Adds a snapshot as the copy of a saved sandbox.

    The command is refused if `epoch` has changed: the sandbox may have run.

    Result: Applied, or Refused.
    """

    sandbox_id: str
    epoch: int
    snapshot: FinishSave


class DistrustCopies(Struct, frozen=True, array_like=True, gc=False, tag=121):
    """Marks each saved sandbox as `may_have_run` after writes were lost. Result: Applied."""
