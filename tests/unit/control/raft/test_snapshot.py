"""Snapshots and compaction: §7, figure 13."""

from __future__ import annotations

from random import Random

import pytest

from prism_control.raft.config import CoreConfig
from prism_control.raft.core import Core
from prism_control.raft.errors import InvariantError
from prism_control.raft.progress import Progress, ProgressState
from prism_control.raft.types import (
    AppendReply,
    Entry,
    HardState,
    HeartbeatReply,
    SnapshotMeta,
    SnapshotRequest,
)
from tests.unit.control.raft.harness import (
    THREE,
    accept,
    entry,
    handle_all,
    make_leader,
    sent,
)


def compacted_leader() -> tuple[Core, Progress]:
    """Return a leader whose log starts after entry 3, and its progress for member 3."""
    leader = make_leader((1, 1, 1))
    handle_all(leader)
    accept(leader, 2, 4)
    handle_all(leader)
    leader.snapshot_saved(leader.snapshot_meta(4))
    leader.compact(3)
    leader.propose([b"x"])
    handle_all(leader)
    assert leader.replication is not None
    return leader, leader.replication.progress[3]


def reject(leader: Core, member: int, index: int, hint: int) -> None:
    leader.step(AppendReply(member, 1, leader.term, True, index, hint_index=hint, hint_term=1))


def test_a_failed_snapshot_is_tried_again_after_a_heartbeat() -> None:
    leader, progress = compacted_leader()
    reject(leader, 3, 3, 0)
    handle_all(leader)
    leader.report_snapshot(3, ok=False)
    assert sent(handle_all(leader), SnapshotRequest) == []
    leader.tick()
    leader.step(HeartbeatReply(3, 1, leader.term))
    assert len(sent(handle_all(leader), SnapshotRequest)) == 1
    assert progress.state is ProgressState.SNAPSHOT


def test_a_snapshot_that_arrives_after_more_was_compacted_is_followed_by_another() -> None:
    """Found by the simulator, seed 231: the follower stayed in SNAPSHOT forever."""
    leader, progress = compacted_leader()
    reject(leader, 3, 3, 0)
    handle_all(leader)
    accept(leader, 2, 5)
    handle_all(leader)
    leader.snapshot_saved(leader.snapshot_meta(5))
    leader.compact(5)
    leader.propose([b"more"])
    accept(leader, 3, 4)
    assert [request.meta.index for request in sent(handle_all(leader), SnapshotRequest)] == [5]
    assert progress.pending_snapshot == 5


def restart(snapshot: SnapshotMeta, entries: list[Entry], commit: int = 0) -> Core:
    return Core(CoreConfig(1), Random(1), HardState(3, 0, commit), snapshot, entries)


def test_restart_refuses_a_log_that_does_not_fit_the_snapshot() -> None:
    with pytest.raises(InvariantError, match="entry 2 in the log differs"):
        restart(SnapshotMeta(2, 2, THREE), [entry(1, 1), entry(2, 1)])
    with pytest.raises(InvariantError, match="cannot follow"):
        restart(SnapshotMeta(2, 2, THREE), [entry(4, 2)])
    with pytest.raises(InvariantError, match="commit <= last"):
        restart(SnapshotMeta(2, 2, THREE), [entry(3, 2)], commit=4)


def test_restart_drops_a_log_that_ends_before_the_snapshot() -> None:
    core = restart(SnapshotMeta(9, 2, THREE), [entry(1, 1), entry(2, 1)])
    assert core.log.base_index == 9
    assert core.log.last_index == 9
    assert core.log.last_term == 2
