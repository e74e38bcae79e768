"""Reads the assignments that the leader sends."""

import logging
from typing import Final

from google.protobuf import duration_pb2, timestamp_pb2
from prism.agent.v1 import agent_pb2
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.reconciler.model import (
    Departure,
    Desired,
    Recovery,
    Stream,
    WantedRestore,
    WantedSandbox,
)
from prism_agent.storage.journal import is_safe_id
from prism_contract import limits
from prism_contract.names import shorten

logger = logging.getLogger(__name__)

_DESIRED: Final = {
    agent_pb2.DESIRED_STATE_RUNNING: Desired.RUNNING,
    agent_pb2.DESIRED_STATE_STOPPED: Desired.STOPPED,
    agent_pb2.DESIRED_STATE_DELETED: Desired.DELETED,
    agent_pb2.DESIRED_STATE_PAUSED: Desired.PAUSED,
    agent_pb2.DESIRED_STATE_SAVED: Desired.SAVED,
}
_DEPARTURES: Final = {
    agent_pb2.DEPARTURE_WHEN_IDLE: Departure.WHEN_IDLE,
    agent_pb2.DEPARTURE_NOW: Departure.NOW,
}


def read_assignments(batch: agent_pb2.AssignmentBatch) -> list[WantedSandbox]:
    """Return the assignments in a batch, without those whose sandbox ID is invalid."""
    return [to_wanted(each) for each in batch.assignments if _is_valid_id(each.sandbox_id)]


def _is_valid_id(sandbox_id: str) -> bool:
    """Return whether an ID is safe to use as the name of a directory and of a cgroup."""
    if is_safe_id(sandbox_id):
        return True
    logger.error(
        "ignored an assignment with an invalid sandbox ID", extra={"sandbox": shorten(sandbox_id)}
    )
    return False


def _seconds_of(time_or_span: timestamp_pb2.Timestamp | duration_pb2.Duration) -> float:
    return time_or_span.seconds + time_or_span.nanos / 1e9


def to_wanted(message: agent_pb2.Assignment) -> WantedSandbox:
    """Convert one assignment. The caller must validate its sandbox ID."""
    grace_s = limits.GRACE_S_DEFAULT
    if message.HasField("grace_period"):
        grace_s = _seconds_of(message.grace_period)
    # Read the field once: each access to a message field creates an object.
    spec = message.spec if message.HasField("spec") else None
    return WantedSandbox(
        sandbox_id=message.sandbox_id,
        placed_epoch=message.placed_epoch,
        desired=_DESIRED.get(message.desired, Desired.STOPPED),
        epoch=message.epoch,
        name=message.name,
        # Deterministic: the reconciler compares the bytes to detect changes of the spec.
        spec=b"" if spec is None else spec.SerializeToString(deterministic=True),
        expire_time_s=_seconds_of(message.expire_time) if message.HasField("expire_time") else 0.0,
        grace_s=min(max(grace_s, 0.0), limits.GRACE_S_MAX),
        reschedules=spec is not None and spec.on_node_loss >= sandbox_pb2.ON_NODE_LOSS_RESCHEDULE,
        project=message.project,
        resumes=message.resumes,
        pin=message.pin,
        restore=_to_restore(message) if spec is not None and message.HasField("restore") else None,
        next_step=message.next_step,
        recovery=_to_recovery(message.recovery) if message.HasField("recovery") else None,
        mounted=tuple(message.mounted),
        stream=_to_stream(message.stream) if message.HasField("stream") else None,
        departure=_DEPARTURES.get(message.departure),
        is_evicted=message.is_evicted,
        resume_count=message.resume_count,
    )


def _to_stream(message: agent_pb2.Stream) -> Stream:
    return Stream(
        id=message.id,
        log=message.log,
        base_layers=tuple(message.base_layers),
        is_leaving=message.is_leaving,
        quota_bytes=message.quota_bytes,
        log_epoch=message.log_epoch,
        earlier_layers=tuple(message.earlier_layers),
    )


def _to_recovery(message: agent_pb2.Recovery) -> Recovery:
    return Recovery(message.step, message.cause, message.message, message.count, message.calls)


def _to_restore(message: agent_pb2.Assignment) -> WantedRestore:
    """Return the pin and the spec that the leader will send after the restore."""
    spec = sandbox_pb2.SandboxSpec()
    spec.CopyFrom(message.spec)
    spec.image = message.restore.image
    spec.without_memory = True
    return WantedRestore(message.restore.pin, spec.SerializeToString(deterministic=True))
