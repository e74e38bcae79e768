"""Recovery of a cluster from one surviving member after the permanent loss of a majority.

This is not part of Raft, and it is not safe:

- Entries that the other members had committed, but the survivor had not received, are lost, even
  though they were acknowledged.
- Entries on the survivor that were not known to be committed become committed, even if the cluster
  had committed other entries instead.
- If another member still runs, or restarts with its old disk, there are two clusters.

Therefore an operator runs the recovery offline, only if a majority of the voters will never return,
and on the survivor with the latest log (compare the term first, then the index: `Recovery.last`).
Afterwards the operator must wipe all other disks and add their members again under new ids. The
survivor refuses messages from the members that it has removed.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from prism_contract.limits import RECOVERY_TERMS
from prism_control.raft import entry_codec
from prism_control.raft.errors import InvalidRequestError
from prism_control.raft.membership.configuration import ConfigurationHistory
from prism_control.raft.types import NO_MEMBER, Configuration, Entry, EntryKind, HardState

if TYPE_CHECKING:
    from collections.abc import Sequence

    from prism_control.raft.types import MemberId, SnapshotMeta


@dataclass(frozen=True, slots=True)
class Recovery:
    """The changes to write in one transaction, and a summary for the operator.

    Attributes:
        hard_state: Replaces the stored hard state.
        entries: Entries to append to the stored log. The log is not truncated.
        before: The configuration before the recovery.
        after: The configuration after the recovery, with this member as the only voter.
        last: Term and index of the last stored entry. Recover the survivor with the greatest value.
        uncommitted_entries: Number of stored entries that were not known to be committed. The
            recovery commits them.
    """

    hard_state: HardState
    entries: tuple[Entry, ...]
    before: Configuration
    after: Configuration
    last: tuple[int, int]
    uncommitted_entries: int


def recover(
    hard_state: HardState, snapshot: SnapshotMeta, entries: Sequence[Entry], member: MemberId
) -> Recovery:
    """Return the changes that make `member` the only voter.

    The log is kept, and a configuration entry of a new term is appended. After the next start, the
    member is the only voter, so it becomes leader and commits the whole log immediately.

    Args:
        hard_state: The stored hard state.
        snapshot: The latest stored snapshot, or `SnapshotMeta()`.
        entries: All stored entries, ascending, decoded and therefore verified.
        member: The member id on this disk.

    Raises:
        InvalidRequestError: The disk is empty, or `member` is not in its configuration.
        CorruptEntryError: A CONFIGURATION entry does not contain a valid configuration.
    """
    history = ConfigurationHistory(snapshot)
    history.append(entry for entry in entries if entry.index > snapshot.index)
    before = history.current
    if member not in before.ids():
        raise InvalidRequestError(f"member {member:016x} is not in the configuration on its disk")
    last_term = snapshot.term
    last_index = snapshot.index
    if entries and entries[-1].index > last_index:
        last_term = entries[-1].term
        last_index = entries[-1].index
    after = Configuration(
        voters=(member,), members=tuple(m for m in before.members if m.id == member)
    )
    # The new term must be higher than every term in which this member has voted, so that it can
    # vote again. It must also be higher than the terms of leaders that the member did not hear
    # from, because agents refuse leaders of a lower term.
    term = max(hard_state.term, last_term) + RECOVERY_TERMS
    commit = max(hard_state.commit, snapshot.index)
    data = entry_codec.encode_configuration(after)
    return Recovery(
        hard_state=HardState(term, NO_MEMBER, commit),
        entries=(Entry(last_index + 1, term, EntryKind.CONFIGURATION, data),),
        before=before,
        after=after,
        last=(last_term, last_index),
        uncommitted_entries=last_index - commit,
    )
