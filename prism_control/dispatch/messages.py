"""Converts the messages of sessions to commands and back."""

import itertools
import re
from collections.abc import Iterable
from typing import Final

from prism.agent.v1 import agent_pb2

from prism_contract import limits
from prism_control.dispatch.session import LeaderContext
from prism_control.encoding.rows import MEMORY_FORMAT_LENGTH_MAX, duration, sanitize_agent_text
from prism_control.state.commands import Report
from prism_control.state.model import ObservedState

#: Characters that are kept of the reason and the runtime in a report. Both are replicated.
_REASON_LENGTH_MAX: Final = 64
#: Characters that are kept of a free text in a report. It is replicated and shown to users.
_MESSAGE_LENGTH_MAX: Final = 1024
_OBSERVED_STATES: Final = {int(state): state for state in ObservedState}


def welcome(
    context: LeaderContext,
    leadership: tuple[str, int],
    heartbeat_ms: int,
    lease_ms: int,
    lease_token: str,
) -> agent_pb2.SessionResponse:
    """Return the first message to an agent."""
    return agent_pb2.SessionResponse(
        welcome=agent_pb2.Welcome(
            term=context.term,
            heartbeat_interval=duration(heartbeat_ms),
            lease=duration(lease_ms),
            lease_token=lease_token,
            cluster_id=context.cluster_id,
            control_addresses=context.control_addresses(),
            leadership_id=leadership[0],
            start_index=leadership[1],
        )
    )


_DIGEST: Final = re.compile("sha256:[0-9a-f]{64}")


def parse_images(message: agent_pb2.NodeImages) -> tuple[str, ...]:
    """Return the images of a node, truncated to the limits."""
    images = message.images[: limits.NODE_IMAGES_MAX]
    ends = itertools.accumulate(map(len, images))
    return tuple(
        image
        for image, end in zip(images, ends, strict=True)
        if end <= limits.NODE_IMAGES_BYTES_MAX and image.isprintable()
    )


def _activity_ms(proto: agent_pb2.SandboxReport) -> int:
    """Return the time of a sandbox's last use; 0 if the report has no valid one."""
    if not proto.HasField("last_activity_time"):
        return 0
    time = proto.last_activity_time
    is_valid = 0 < time.seconds < 1 << 33 and 0 <= time.nanos < 10**9
    return time.ToMilliseconds() if is_valid else 0


def parse_reports(protos: Iterable[agent_pb2.SandboxReport]) -> tuple[Report, ...]:
    """Convert reports and truncate their texts. Skip those with an invalid state or id."""
    reports: list[Report] = []
    for proto in protos:
        state = _OBSERVED_STATES.get(proto.state)
        if state is not None and len(proto.sandbox_id) <= _REASON_LENGTH_MAX:
            reports.append(
                Report(
                    sandbox_id=proto.sandbox_id,
                    placed_epoch=proto.placed_epoch,
                    state=state,
                    reason=sanitize_agent_text(proto.reason, _REASON_LENGTH_MAX),
                    message=sanitize_agent_text(proto.message, _MESSAGE_LENGTH_MAX),
                    runtime=sanitize_agent_text(proto.runtime, _REASON_LENGTH_MAX),
                    epoch=proto.epoch,
                    memory_format=sanitize_agent_text(
                        proto.memory_format, MEMORY_FORMAT_LENGTH_MAX
                    ),
                    image_digest=(
                        digest
                        if (digest := proto.image_digest) and _DIGEST.fullmatch(digest)
                        else ""
                    ),
                    restored_epoch=proto.restored_epoch,
                    restore_failure=sanitize_agent_text(proto.restore_failure, _MESSAGE_LENGTH_MAX),
                    activity_ms=_activity_ms(proto),
                )
            )
    return tuple(reports)


def read_vitals(vitals: agent_pb2.Vitals) -> agent_pb2.Vitals | None:
    """Return a copy that is safe to keep and to show; None if no honest node sends the message."""
    if vitals.ByteSize() > 256 or not re.fullmatch("[a-z_]{1,32}", vitals.limit):
        return None
    ratios = vitals.cpu_busy, vitals.limit_ratio, vitals.disk_used_bytes / max(1, vitals.disk_bytes)
    is_valid = all(0 <= it <= 1 for it in ratios)  # NaN fails too
    is_valid &= all(0 <= it < 1e12 for _, it in vitals.work.ListFields())
    return agent_pb2.Vitals.FromString(vitals.SerializeToString()) if is_valid else None
