"""Records that `LogStore` reads and writes. Their field names are part of the on-disk format."""

from dataclasses import dataclass

import msgspec

from prism_control.raft.types import Entry, HardState, MemberId, SnapshotMeta


class Identity(msgspec.Struct, frozen=True):
    """Identity of this member, created at the first start.

    Attributes:
        member_id: Random id, unique in the cluster.
        name: Name of the node.
        cluster_id: Empty until the member belongs to a cluster.
        given_up: Members that were lost when this one was recovered. Their logs may differ from
            this member's log, so their messages must be refused.
        host: The host at which other members have reached this member, if no flag sets it.
    """

    member_id: MemberId
    name: str
    cluster_id: str = ""
    given_up: tuple[MemberId, ...] = ()
    host: str = ""


class Formation(msgspec.Struct, frozen=True):
    """A first configuration that this member has accepted, before all members have accepted it.

    Attributes:
        cluster_id: Id of the new cluster.
        configuration: The encoded `Configuration`.
    """

    cluster_id: str
    configuration: bytes


class LogWrite(msgspec.Struct, frozen=True, array_like=True):
    """One write to the log; also the payload of a record in the log's tail.

    Attributes:
        hard_state: The new hard state; None if it is unchanged.
        first: Index of the first entry. The entries replace all existing ones from there on.
        entries: Encoded entries.
    """

    hard_state: HardState | None
    first: int
    entries: list[bytes]


@dataclass(frozen=True, slots=True)
class StoredLog:
    """Everything that a Raft core needs to start: hard state, last snapshot, and entries."""

    hard_state: HardState
    snapshot: SnapshotMeta
    entries: tuple[Entry, ...]
