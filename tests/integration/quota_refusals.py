"""Lets a control node refuse at once what exceeds the quota of images or snapshots.

Before it refuses, it waits for reports of nodes that might free space. The control nodes of tests
wait for ten seconds, so that a busy machine changes no result.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from tests.rigs.control_node import ControlNode

_MARKER: Final = "refuse-at-once"
#: For control nodes.
REFUSALS: Final = f"""
import pathlib, sys
from prism_control.data.quota import StoredQuota
data = next(it for it in sys.argv if it.startswith("--data-dir=")).partition("=")[2]
marker = pathlib.Path(data).with_name({_MARKER!r})
check_soon = StoredQuota._check_soon
async def check_now_or_soon(self, check):
    return check() if marker.exists() else await check_soon(self, check)
StoredQuota._check_soon = check_now_or_soon
"""


@contextmanager
def refusing_at_once(control: ControlNode) -> Iterator[None]:
    """During the block, a control node with the prelude `REFUSALS` waits for no more reports."""
    marker = control.data.with_name(_MARKER)
    marker.touch()
    try:
        yield
    finally:
        marker.unlink()
