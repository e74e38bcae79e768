"""Descriptions of histories."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime

from prism.history.v1 import history_pb2

from prism_client.aio.models import ProtectionLag, to_datetime


@dataclass(frozen=True)
class StepReference:
    """One step in the history of a sandbox.

    Attributes:
        sandbox_id: Id of the sandbox.
        step: Number of the step.
    """

    sandbox_id: str
    step: int


@dataclass(frozen=True)
class HistoryInfo:
    """The history of a sandbox, without its steps.

    Attributes:
        sandbox_id: Id of the sandbox.
        sandbox_name: The sandbox's name.
        labels: The sandbox's labels.
        image: The sandbox's image.
        create_time: When it was created.
        expire_time: When the history is removed; None while the sandbox exists.
        last_step: Number of the last step.
        commands: How many steps are commands.
        failed_commands: How many commands did not exit with status 0.
        last_exit_code: Exit status of the last command, if it has one.
        gaps: How many steps have no files, or are lost.
        size_bytes: Size of the history's data. Much of it can be shared with other histories and
            snapshots.
        is_replicated: Whether the whole history is replicated, so that it survives the loss of a
            node.
        protection_lag: Which steps are not replicated, and why; None if `is_replicated`.
        warning: Why the numbers may be too low, such as an unreachable node. Otherwise empty.
        scores: The numbers that `annotate` has set, such as "reward".
        metadata: The texts that `annotate` has set, such as "task".
        cpu_s: CPU time of its commands, in seconds.
        duration_s: Time from the creation to the last step, in seconds.
        peak_memory_bytes: The highest memory usage during a command.
        parent: The step from which a branch or a grader comes; otherwise None.
        cluster_fault: The fault of the cluster that has ended the sandbox or a command, such as
            NODE_LOST. Empty if there was none, or if the sandbox was restored from its history.
        recoveries: How often the sandbox was restored from its history.
        noticed_recoveries: How many of these have failed a call, and were not resumed.
        resumed_recoveries: After how many an agent has continued its session. All other recoveries
            were hidden.
        turns: How many steps are requests to the sandbox's `model`.
    """

    sandbox_id: str
    sandbox_name: str
    labels: Mapping[str, str]
    image: str
    create_time: datetime
    expire_time: datetime | None
    last_step: int
    commands: int
    failed_commands: int
    last_exit_code: int | None
    gaps: int
    size_bytes: int
    is_replicated: bool
    protection_lag: ProtectionLag | None
    warning: str
    scores: Mapping[str, float]
    metadata: Mapping[str, str]
    cpu_s: float
    duration_s: float
    peak_memory_bytes: int
    parent: StepReference | None
    cluster_fault: str
    recoveries: int
    noticed_recoveries: int
    resumed_recoveries: int
    turns: int

    @classmethod
    def from_proto(cls, history: history_pb2.History) -> "HistoryInfo":
        """Return the description of a history."""
        expires = history.HasField("expire_time")
        lags = history.HasField("protection_lag")
        parent = history.parent
        return cls(
            sandbox_id=history.sandbox_id,
            sandbox_name=history.sandbox_name,
            labels=dict(history.labels),
            image=history.image,
            create_time=to_datetime(history.create_time),
            expire_time=to_datetime(history.expire_time) if expires else None,
            last_step=history.last_step,
            commands=history.commands,
            failed_commands=history.failed_commands,
            last_exit_code=history.last_exit_code if history.HasField("last_exit_code") else None,
            gaps=history.gaps,
            size_bytes=history.data_bytes,
            is_replicated=history.is_replicated,
            protection_lag=ProtectionLag.from_proto(history.protection_lag) if lags else None,
            warning=history.warning,
            scores=dict(history.scores),
            metadata=dict(history.metadata),
            cpu_s=history.cpu_s,
            duration_s=history.duration_s,
            peak_memory_bytes=history.peak_memory_bytes,
            parent=StepReference(parent.sandbox_id, parent.step) if parent.sandbox_id else None,
            cluster_fault=history.cluster_fault,
            recoveries=history.recoveries,
            noticed_recoveries=history.noticed_recoveries,
            resumed_recoveries=history.resumed_recoveries,
            turns=history.turns,
        )


class HistoryList(list[HistoryInfo]):
    """The histories that a search has found.

    Attributes:
        total_size: How many histories match, including those beyond the `limit`.
        warning: In the `result` of an `IncompleteListError`: why histories may be missing.
    """

    total_size: int = 0
    warning: str = ""
