"""Finds the versions of recordings, and the sandboxes that use them."""

import asyncio
import contextlib
from typing import Final

from prism_contract.downloads import Downloads, Mode
from prism_contract.errors import NotFoundError
from prism_contract.image_names import add_owner
from prism_control.calls.context import (
    ApiContext,
)
from prism_control.state.machine import Machine
from prism_control.state.model import STOPPING_STATES, SandboxRow, SandboxState
from prism_control.state.nodes import NodeState
from prism_control.state.objects import SavedRow
from prism_control.state.recordings import by_recording, heads

_ENDING: Final = STOPPING_STATES | {SandboxState.DELETING}
#: Timeout for sandboxes that are ending. Their nodes may be unreachable.
_SETTLE_TIMEOUT_S: Final = 20.0


def users_of(machine: Machine, downloads: Downloads) -> list[SandboxRow]:
    """Return the sandboxes that record or replay a recording. This looks at all sandboxes."""
    names = (f"{mode}:{downloads.recording}" for mode in (Mode.RECORD, Mode.REPLAY))
    texts = {add_owner(downloads.owner, name) for name in names}
    rows = (row for row in machine.sandboxes() if row.spec.downloads in texts)
    return [row for row in rows if row.state is not SandboxState.DELETED]


async def settle(api: ApiContext, downloads: Downloads) -> Machine:
    """Wait for the sandboxes of a recording that are ending now, and return the latest state.

    Their nodes save the recording first, and clients do not wait for the end of a sandbox.
    """
    ending = [row.id for row in users_of(api.machine(), downloads) if row.state in _ENDING]
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_SETTLE_TIMEOUT_S):
            for sandbox_id in ending:
                while (row := api.machine().sandbox_by_id(sandbox_id)) and row.state in _ENDING:
                    await api.changed.wait_batched()
    return api.machine()


def versions_of(machine: Machine, owner: str, name: str) -> list[SavedRow]:
    """Return all versions of a recording, the oldest first."""
    return by_recording(machine.catalogue.of_owner(owner)).get((owner, name), [])


def find_recording(machine: Machine, owner: str, name: str, field: str) -> list[SavedRow]:
    """Return all versions of a recording, or raise a NotFoundError if there are none."""
    if rows := versions_of(machine, owner, name):
        return rows
    raise NotFoundError(
        f"{field}: no recording is called {name!r}: `prismctl recording ls` shows those that exist",
        field=field,
        reason="RECORDING_NOT_FOUND",
    )


def usable_heads(machine: Machine, versions: list[SavedRow]) -> list[SavedRow]:
    """Return the heads among the versions that were not lost with their nodes."""

    def is_available(row: SavedRow) -> bool:
        # For a moment after the commit, no node has reported the version.
        nodes = map(machine.node, machine.catalogue.holders(row) or [row.node_id])
        is_on_node = any(node is not None and node.state is not NodeState.LOST for node in nodes)
        return is_on_node or bool(machine.catalogue.store_of(row))

    return heads([row for row in versions if is_available(row)])
