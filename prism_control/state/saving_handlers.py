"""What happens to a sandbox whose memory is saved, and to its copy.

Invariant: saved programs run at most once, because two copies would send the same mail twice, and
sign with the same nonce. Only an assignment with a new epoch and `resumes` starts them, and the
same step sets `may_have_run`. If the node is lost without this mark, the sandbox starts from its
copy. With the mark it is LOST. `prismd recover` and `restore` mark all saved sandboxes, because the
write of a resume may be lost. A recovery that loses the write of a move can still repeat saved
programs, if their old node has not heard of that move either.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from prism_control.state import catalogue_handlers
from prism_control.state.model import (
    DesiredState,
    SandboxRow,
    SandboxState,
    SavedMemory,
    is_placed,
    starts_from_saved_copy,
)
from prism_control.state.nodes import NodeRow, NodeState, object_store_of, offers
from prism_control.state.results import Applied, RefusalKind, Refused, Result
from prism_control.state.saved_copies import DistrustCopies, PutCopy
from prism_control.state.tables import Tables
from prism_control.state.transitions import TRANSITIONS, Cause
from prism_daemon_base.capabilities import Capability

#: End of the message of a sandbox that is saved for a drain or a preemption.
BEING_SAVED: Final = "; its programs are being saved"


def begin_save(tables: Tables, row: SandboxRow, cause: Cause, **changes: object) -> SandboxRow:
    """Request that the node of a sandbox saves the sandbox's memory."""
    state = TRANSITIONS[row.state][cause]
    return tables.update_sandbox(row, state=state, desired=DesiredState.SAVED, **changes)


def about_to_run(row: SandboxRow) -> SavedMemory | None:
    """Return `row.saved` with `may_have_run` set, for the change that tells a node to start it."""
    return None if row.saved is None else replace(row.saved, may_have_run=True)


def is_saved_on_node(row: SandboxRow) -> bool:
    """Return whether a sandbox is SAVED or QUEUED, with its saved memory on its node."""
    is_idle = row.state is SandboxState.SAVED or row.state is SandboxState.QUEUED
    return is_idle and row.saved is not None and is_placed(row)


def put_copy(tables: Tables, command: PutCopy) -> Result:
    """Record a snapshot as the copy of a saved sandbox."""
    row = tables.sandboxes.get(command.sandbox_id)
    saved = row.saved if row is not None and is_saved_on_node(row) else None
    if row is None or saved is None or row.epoch != command.epoch:
        return Refused(RefusalKind.WRONG_STATE, "the sandbox is not saved any more")

    def pin() -> Applied:
        copy = command.snapshot.rows[0]
        tables.update_sandbox(row, saved=replace(saved, copy=copy.reference, name=copy.plain_name))
        return Applied()

    return catalogue_handlers.finish_save(tables, command.snapshot, pin)


def distrust(tables: Tables, command: DistrustCopies) -> Applied:
    """Block each copy from running until its node confirms that the sandbox is still saved.

    Also protect the machines of node groups, and the objects, that the state may have forgotten.
    """
    tables.catalogue.forget_leases()
    for group in list(tables.node_groups.values()):
        tables.put_node_group(replace(group, may_lack_machines=True))
    for row in [row for row in tables.sandboxes.values() if row.saved is not None]:
        if row.state is SandboxState.DELETED:
            continue  # a tombstone never changes
        row = tables.update_sandbox(row, saved=about_to_run(row))
        if not row.node_id and row.state in (SandboxState.SAVED, SandboxState.PENDING):
            hint = saved_copy_hint(row)
            text = f"the control plane has lost writes, and it may still be running{hint}"
            tables.update_sandbox(
                row, state=SandboxState.LOST, reason="NODE_LOST", message=text, end_ms=tables.now_ms
            )
    return Applied()


def can_resume_from_copy(tables: Tables, row: SandboxRow) -> bool:
    """Return whether a saved sandbox can go on without its node.

    The old node cannot start the sandbox afterwards, because a saved sandbox starts only when the
    leader orders it.
    """
    if row.saved is None or row.saved.may_have_run or not is_saved_on_node(row):
        return False
    return _has_replica_elsewhere(tables, row.saved.copy, row.node_id)


def _has_replica_elsewhere(tables: Tables, reference: str, node_id: str) -> bool:
    """Return whether a snapshot has a replica on another node, or in an object store."""
    copy = tables.catalogue.rows.get(reference)
    if copy is None:
        return False
    others = [
        node
        for node in tables.nodes.values()
        if node.id != node_id and node.state is not NodeState.LOST
    ]
    holders = tables.catalogue.holders(copy)
    store = tables.catalogue.store_of(copy)
    return bool(store and store in map(object_store_of, tables.nodes.values())) or any(
        node.id in holders for node in others
    )


def saved_copy_hint(row: SandboxRow) -> str:
    """Return the end of the message of a LOST sandbox whose copy must not run by itself."""
    if row.saved is None or not row.saved.copy or not row.saved.may_have_run:
        return ""
    return f"; `prismctl create --snapshot {row.saved.name}` resumes from where it was saved"


def can_be_saved(row: SandboxRow, node: NodeRow) -> bool:
    """Return whether a drain or a preemption can save the memory of a sandbox."""
    # The node must be able to move disks; otherwise the saved memory could not leave it.
    return (
        bool(row.memory_format)
        and not starts_from_saved_copy(row)
        and offers(node, Capability.VOLUMES)
    )
