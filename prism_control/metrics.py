"""Counters and histograms of a control node. `prism_control/node/gauges.py` has the gauges."""

from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from prism_daemon_base.grpc_server.call_guard import CallMetrics

#: Seconds; from a commit on a RAM disk to one on a hard disk under load.
_FSYNC_BUCKETS: Final = (
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
)  # fmt: skip
#: Number of items in a batch.
_SIZE_BUCKETS: Final = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000)
#: Seconds until a new sandbox is READY.
_READY_BUCKETS: Final = (
    0.005, 0.01, 0.02, 0.03, 0.05, 0.1, 0.2, 0.5, 1.0, 2.5, 5.0, 10.0, 20.0, 40.0, 80.0, 160.0,
    320.0, 640.0,
)  # fmt: skip


class RaftMetrics:
    """Metrics of the Raft driver and its log."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.proposals = Counter(
            "prism_raft_proposals_total",
            "Log entries proposed by this node, by result: committed, dropped, lost or unknown.",
            ("result",),
            registry=registry,
        )
        self.commit_seconds = Histogram(
            "prism_raft_commit_seconds",
            "Time from the proposal of a log entry until the leader has applied it.",
            buckets=_FSYNC_BUCKETS,
            registry=registry,
        )
        self.fsync_seconds = Histogram(
            "prism_raft_fsync_seconds",
            "Time to write log entries to disk and sync them.",
            buckets=_FSYNC_BUCKETS,
            registry=registry,
        )
        for result in ("committed", "dropped", "lost", "unknown"):
            self.proposals.labels(result)


class SnapshotMetrics:
    """Metrics of snapshots that are sent to other members."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.transfers = Counter(
            "prism_raft_snapshot_transfers_total",
            "Snapshot transfers to other members, by result: sent or failed.",
            ("result",),
            registry=registry,
        )
        self.sent_bytes = Counter(
            "prism_raft_snapshot_sent_bytes_total",
            "Snapshot bytes sent to other members.",
            registry=registry,
        )
        self.resumed_bytes = Counter(
            "prism_raft_snapshot_resumed_bytes_total",
            "Snapshot bytes that were not sent again because a broken transfer was resumed.",
            registry=registry,
        )
        for result in ("sent", "failed"):
            self.transfers.labels(result)


class BatcherMetrics:
    """Metrics of the batcher. The label `op` is create, delete or other."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.batch_size = Histogram(
            "prism_batcher_batch_size",
            "Requests in one log entry.",
            ("op",),
            buckets=_SIZE_BUCKETS,
            registry=registry,
        )
        self.group_size = Histogram(
            "prism_batcher_group_size",
            "Single creates or deletes from workers and followers that the leader served together.",
            buckets=_SIZE_BUCKETS,
            registry=registry,
        )
        self.rejected = Counter(
            "prism_batcher_rejected_total",
            "Requests refused because their queue or the leader's disk was full.",
            ("op",),
            registry=registry,
        )

    def totals(self) -> tuple[int, int]:
        """Return the number of all proposed requests, and that of their log entries."""
        samples = [each for family in self.batch_size.collect() for each in family.samples]
        requests = sum(each.value for each in samples if each.name.endswith("_sum"))
        entries = sum(each.value for each in samples if each.name.endswith("_count"))
        return int(requests), int(entries)


class LeaderMetrics:
    """Metrics that change only on the leader."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.placements = Counter(
            "prism_scheduler_placements_total",
            "Placements decided by the scheduler, by result: committed, or refused because the "
            "node or the sandbox had changed, or the sandbox was not created.",
            ("result",),
            registry=registry,
        )
        self.dispatch_size = Histogram(
            "prism_dispatch_batch_size",
            "Sandbox assignments in one message to an agent.",
            buckets=_SIZE_BUCKETS,
            registry=registry,
        )
        self.ready_seconds = Histogram(
            "prism_sandbox_ready_seconds",
            "Time from the creation of a sandbox until it is READY.",
            buckets=_READY_BUCKETS,
            registry=registry,
        )
        self.moves = Counter(
            "prism_moves_total",
            "Moves of volumes and stopped sandboxes to other nodes, by result: made, failed or "
            "cancelled.",
            ("result",),
            registry=registry,
        )
        self.copies = Counter(
            "prism_copies_total",
            "Copies of snapshots and saved images that the leader has ordered, by result: made or "
            "failed.",
            ("result",),
            registry=registry,
        )
        self.copies_missing = Gauge(
            "prism_copies_missing",
            "Replicas that are missing, on nodes and in the object store; 0 on a follower.",
            registry=registry,
        )
        self.copies_missing_age = Gauge(
            "prism_copies_missing_seconds",
            "For how long an object or a finished log has lacked a replica; 0 on a follower.",
            registry=registry,
        )
        self.history_lag = Gauge(
            "prism_history_lag_seconds",
            "For how long the replicas of steps have lagged by over 10 s; 0 on a follower.",
            registry=registry,
        )
        self.logs_without_store = Gauge(
            "prism_logs_without_store",
            "Logs of histories that the object store fails to take; 0 on a follower.",
            registry=registry,
        )
        self.uploads = Counter(
            "prism_object_store_uploads_total",
            "Copies in the object store that the leader has ordered, by result: made or failed.",
            ("result",),
            registry=registry,
        )
        for result in ("made", "failed"):
            self.uploads.labels(result)
            self.copies.labels(result)
        for result in ("committed", "refused"):
            self.placements.labels(result)


class AccessMetrics:
    """Metrics of the checks of tokens."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.wrong_tokens = Counter(
            "prism_wrong_tokens_total",
            "Calls with a wrong token, by answer: at_once, or late (throttled after many failures "
            "from the same address).",
            ("answer",),
            registry=registry,
        )
        for answer in ("at_once", "late"):
            self.wrong_tokens.labels(answer)


class ControlMetrics:
    """All metrics of one control node, with their registry."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.calls = CallMetrics(self.registry)
        self.raft = RaftMetrics(self.registry)
        self.snapshots = SnapshotMetrics(self.registry)
        self.batcher = BatcherMetrics(self.registry)
        self.leader = LeaderMetrics(self.registry)
        self.access = AccessMetrics(self.registry)
