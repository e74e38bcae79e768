"""`prismd restore` and `prismd recover`: both work on the data directory of a stopped node."""

import secrets
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from prism_contract.errors import StartupError
from prism_control.node.formation import new_cluster_id
from prism_control.raft.errors import CorruptEntryError, InvalidRequestError
from prism_control.raft.membership import recovery
from prism_control.raft.types import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Member,
    SnapshotMeta,
)
from prism_control.state.commands import VERSION, Proposal, encode
from prism_control.state.machine import Machine
from prism_control.state.saved_copies import DistrustCopies
from prism_control.state.snapshot import SnapshotError, encode_snapshot
from prism_control.storage.directory import DataDirectory
from prism_control.storage.errors import DiskFullError, StorageError
from prism_control.storage.log import LogStore
from prism_control.storage.records import Identity
from prism_control.storage.snapshots import SnapshotStore, read_records
from prism_daemon_base.format_file import check_format

#: Term of the restored snapshot. The restored member starts its first election in the next term.
_TERM: Final = 1
#: The first entry after writes may have been lost. Its time is 0, so it does not change the clock
#: of the state.
_WRITES_LOST: Final = encode(Proposal(0, (DistrustCopies(),)))


@dataclass(frozen=True, slots=True)
class RestoreResult:
    """The new cluster's id, and how many sandboxes, nodes and rows of the catalogue it has."""

    cluster_id: str
    sandboxes: int
    nodes: int
    saved: int


@contextmanager
def open_data(
    path: Path, record_fsync: Callable[[float], None] = lambda _: None
) -> Iterator[tuple[DataDirectory, LogStore]]:
    """Lock a data directory and open its log for the block.

    Raises:
        StartupError: The directory is in use, damaged or full, or has a newer format.
    """
    check_format(path, VERSION)  # before the lock file is created
    try:
        with (
            closing(DataDirectory(path)) as directory,
            closing(LogStore(directory.path / "log", record_fsync)) as store,
        ):
            yield directory, store
    except (DiskFullError, StorageError) as error:
        raise StartupError(f"--data-dir: {error}") from None


def restore(
    backup: Path, data_dir: Path, name: str, raft_address: str, api_address: str
) -> RestoreResult:
    """Create a new cluster with one member from a backup.

    The cluster gets a new id, so that members and agents of the old cluster cannot join it by
    mistake. Agents need a new --data-dir to join it.

    Args:
        backup: The backup file.
        data_dir: Data directory of the new member; must belong to no cluster.
        name: Name of the new member.
        raft_address: host:port at which other members will reach it.
        api_address: host:port of its API.

    Raises:
        StartupError: The backup is damaged or has a newer format, or the data directory is in use.
    """
    machine = _read_backup(backup)
    with open_data(data_dir) as (directory, store):
        # A start that failed may have left an identity, but it belongs to no cluster.
        if store.identity is not None and store.identity.cluster_id:
            raise StartupError(
                f"--data-dir: {data_dir} belongs to a cluster; use an empty directory"
            )
        index = machine.applied_index + 1
        machine.apply(index, _WRITES_LOST)
        chunks = list(encode_snapshot(machine.snapshot_view()))
        try:
            SnapshotStore(directory.path / "snapshots").write(index, chunks)
        except OSError as error:
            raise StartupError(f"--data-dir: {data_dir}: {error.strerror}") from None
        me = Member(secrets.randbits(63) or 1, name, raft_address, api_address)
        configuration = Configuration(voters=(me.id,), members=(me,))
        cluster_id = new_cluster_id()
        store.restore(
            Identity(me.id, name, cluster_id),
            HardState(term=_TERM, commit=index),
            SnapshotMeta(index, _TERM, configuration),
        )
    return RestoreResult(
        cluster_id,
        machine.sandbox_count,
        len(machine.nodes()),
        sum(row.is_named for row in machine.catalogue.rows.values()),
    )


def _read_backup(backup: Path) -> Machine:
    try:
        with backup.open("rb") as file:
            return Machine.from_snapshot(list(read_records(file, backup.name)))
    except OSError as error:
        raise StartupError(f"--from: {backup}: {error.strerror}") from None
    except SnapshotError as error:
        raise StartupError(f"--from: {backup}: {error}") from None


def recover(data_dir: Path, member: str) -> recovery.Recovery:
    """Make a surviving node the only member of its cluster, after a majority was lost.

    This can lose acknowledged writes; see `prism_control.raft.membership.recovery`.

    Args:
        data_dir: Data directory of the stopped node.
        member: Name of that node, to protect against a wrong `data_dir`.

    Raises:
        StartupError: The directory belongs to another node or to no cluster, or is in use.
    """
    with open_data(data_dir) as (_, store):
        identity = store.identity
        if identity is None or not identity.cluster_id:
            raise StartupError(f"--data-dir: {data_dir} belongs to no cluster")
        if member != identity.name:
            raise StartupError(
                f"--name: {data_dir} belongs to {identity.name!r}, not to {member!r}"
            )
        stored = store.load()
        try:
            result = recovery.recover(
                stored.hard_state, stored.snapshot, stored.entries, identity.member_id
            )
        except (InvalidRequestError, CorruptEntryError) as error:
            raise StartupError(f"--data-dir: {data_dir}: {error}") from None
        last = result.entries[-1]
        notice = Entry(last.index + 1, last.term, EntryKind.NORMAL, _WRITES_LOST)
        lost = {each.id for each in result.before.members} - {identity.member_id}
        # Save this before the new log: from then on, messages of a lost member must be refused.
        given_up = tuple(sorted(lost.union(identity.given_up)))
        store.set_identity(replace(identity, given_up=given_up))
        try:
            store.persist(result.hard_state, None, (*result.entries, notice))
        except DiskFullError:
            store.set_identity(identity)
            raise
        return result
