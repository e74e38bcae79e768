"""The transition table of sandboxes. A transition that is not in the table is not possible."""

from __future__ import annotations

import enum
from types import MappingProxyType
from typing import Final

from prism_control.state.model import ObservedState, SandboxState


class Cause(enum.IntEnum):
    """The causes of state transitions."""

    #: The scheduler has placed it on a node.
    PLACE = enum.auto()
    #: A user has requested a stop.
    STOP = enum.auto()
    #: A user has requested a start.
    START = enum.auto()
    #: It must be deleted by its node.
    DELETE = enum.auto()
    #: It must be deleted, and no node has anything of it.
    REMOVE = enum.auto()
    #: Its node is lost, or returned without it.
    LOSE = enum.auto()
    #: Its node is lost or draining, and its policy is RESCHEDULE.
    RESCHEDULE = enum.auto()
    #: The following causes are reports of its agent.
    REPORT_STARTING = enum.auto()
    REPORT_READY = enum.auto()
    REPORT_STOPPING = enum.auto()
    REPORT_STOPPED = enum.auto()
    REPORT_FAILED = enum.auto()
    REPORT_DELETED = enum.auto()
    REPORT_PAUSED = enum.auto()
    REPORT_SAVED = enum.auto()
    #: A user has requested a pause.
    PAUSE = enum.auto()
    #: A user has requested a pause to disk.
    SAVE = enum.auto()
    #: A user has requested a resume.
    RESUME = enum.auto()
    #: A sandbox with a higher priority takes its place.
    PREEMPT = enum.auto()
    #: A user has requested the files of a snapshot.
    RESTORE = enum.auto()


_S = SandboxState
_C = Cause

#: A transition to the same state means that the command or report is valid but changes nothing. A
#: STOPPING or DELETING sandbox ignores reports of its earlier states, because the agent sent them
#: before it received the command. A LOST sandbox can only be deleted, or recovered when its node
#: returns with it.
TRANSITIONS: Final = MappingProxyType(
    {
        (_S.PENDING, _C.PLACE): _S.SCHEDULED,
        (_S.PENDING, _C.REMOVE): _S.DELETED,
        #
        (_S.SCHEDULED, _C.STOP): _S.STOPPING,
        (_S.SCHEDULED, _C.DELETE): _S.DELETING,
        (_S.SCHEDULED, _C.LOSE): _S.LOST,
        (_S.SCHEDULED, _C.RESCHEDULE): _S.PENDING,
        (_S.SCHEDULED, _C.REPORT_STARTING): _S.STARTING,
        (_S.SCHEDULED, _C.REPORT_READY): _S.READY,
        (_S.SCHEDULED, _C.REPORT_PAUSED): _S.PAUSED,
        (_S.SCHEDULED, _C.REPORT_STOPPING): _S.STOPPING,
        (_S.SCHEDULED, _C.REPORT_STOPPED): _S.STOPPED,
        (_S.SCHEDULED, _C.REPORT_SAVED): _S.SAVED,
        (_S.SCHEDULED, _C.REPORT_FAILED): _S.FAILED,
        (_S.SCHEDULED, _C.REPORT_DELETED): _S.DELETED,
        (_S.SCHEDULED, _C.PREEMPT): _S.STOPPING,
        #
        (_S.STARTING, _C.PREEMPT): _S.STOPPING,
        (_S.STARTING, _C.STOP): _S.STOPPING,
        (_S.STARTING, _C.DELETE): _S.DELETING,
        (_S.STARTING, _C.LOSE): _S.LOST,
        (_S.STARTING, _C.RESCHEDULE): _S.PENDING,
        (_S.STARTING, _C.REPORT_STARTING): _S.STARTING,
        (_S.STARTING, _C.REPORT_READY): _S.READY,
        (_S.STARTING, _C.REPORT_PAUSED): _S.PAUSED,
        (_S.STARTING, _C.REPORT_STOPPING): _S.STOPPING,
        (_S.STARTING, _C.REPORT_STOPPED): _S.STOPPED,
        (_S.STARTING, _C.REPORT_SAVED): _S.SAVED,
        (_S.STARTING, _C.REPORT_FAILED): _S.FAILED,
        (_S.STARTING, _C.REPORT_DELETED): _S.DELETED,
        #
        (_S.READY, _C.PREEMPT): _S.STOPPING,
        (_S.READY, _C.RESTORE): _S.STARTING,
        (_S.READY, _C.STOP): _S.STOPPING,
        (_S.READY, _C.SAVE): _S.STOPPING,
        (_S.READY, _C.DELETE): _S.DELETING,
        (_S.READY, _C.LOSE): _S.LOST,
        (_S.READY, _C.RESCHEDULE): _S.PENDING,
        # The state changes only when the node reports that the processes are frozen or thawed.
        (_S.READY, _C.PAUSE): _S.READY,
        (_S.READY, _C.RESUME): _S.READY,
        (_S.READY, _C.REPORT_READY): _S.READY,
        (_S.READY, _C.REPORT_PAUSED): _S.PAUSED,
        (_S.READY, _C.REPORT_STOPPING): _S.STOPPING,
        (_S.READY, _C.REPORT_STOPPED): _S.STOPPED,
        (_S.READY, _C.REPORT_SAVED): _S.SAVED,
        (_S.READY, _C.REPORT_FAILED): _S.FAILED,
        (_S.READY, _C.REPORT_DELETED): _S.DELETED,
        #
        (_S.PAUSED, _C.PAUSE): _S.PAUSED,
        (_S.PAUSED, _C.RESUME): _S.PAUSED,
        (_S.PAUSED, _C.REPORT_READY): _S.READY,
        (_S.PAUSED, _C.REPORT_PAUSED): _S.PAUSED,
        (_S.PAUSED, _C.PREEMPT): _S.STOPPING,
        (_S.PAUSED, _C.RESTORE): _S.STARTING,
        (_S.PAUSED, _C.STOP): _S.STOPPING,
        (_S.PAUSED, _C.SAVE): _S.STOPPING,
        (_S.PAUSED, _C.DELETE): _S.DELETING,
        (_S.PAUSED, _C.LOSE): _S.LOST,
        (_S.PAUSED, _C.RESCHEDULE): _S.PENDING,
        (_S.PAUSED, _C.REPORT_STOPPING): _S.STOPPING,
        (_S.PAUSED, _C.REPORT_STOPPED): _S.STOPPED,
        (_S.PAUSED, _C.REPORT_SAVED): _S.SAVED,
        (_S.PAUSED, _C.REPORT_FAILED): _S.FAILED,
        (_S.PAUSED, _C.REPORT_DELETED): _S.DELETED,
        #
        (_S.STOPPING, _C.STOP): _S.STOPPING,
        (_S.STOPPING, _C.DELETE): _S.DELETING,
        (_S.STOPPING, _C.LOSE): _S.LOST,
        (_S.STOPPING, _C.REPORT_STOPPING): _S.STOPPING,
        (_S.STOPPING, _C.REPORT_STOPPED): _S.STOPPED,
        (_S.STOPPING, _C.REPORT_SAVED): _S.SAVED,
        (_S.STOPPING, _C.REPORT_FAILED): _S.FAILED,
        (_S.STOPPING, _C.REPORT_DELETED): _S.DELETED,
        #
        (_S.STOPPED, _C.STOP): _S.STOPPED,
        (_S.STOPPED, _C.START): _S.STARTING,
        (_S.STOPPED, _C.RESTORE): _S.STARTING,
        (_S.STOPPED, _C.DELETE): _S.DELETING,
        (_S.STOPPED, _C.LOSE): _S.LOST,
        (_S.STOPPED, _C.REPORT_STOPPED): _S.STOPPED,
        (_S.STOPPED, _C.REPORT_FAILED): _S.FAILED,
        (_S.STOPPED, _C.REPORT_DELETED): _S.DELETED,
        #
        (_S.QUEUED, _C.PLACE): _S.STARTING,
        (_S.QUEUED, _C.START): _S.QUEUED,
        (_S.QUEUED, _C.STOP): _S.STOPPED,
        (_S.QUEUED, _C.DELETE): _S.DELETING,
        (_S.QUEUED, _C.LOSE): _S.LOST,
        (_S.QUEUED, _C.RESCHEDULE): _S.PENDING,
        (_S.QUEUED, _C.REPORT_STOPPED): _S.QUEUED,
        (_S.QUEUED, _C.REPORT_SAVED): _S.QUEUED,
        (_S.QUEUED, _C.REPORT_FAILED): _S.FAILED,
        (_S.QUEUED, _C.REPORT_DELETED): _S.DELETED,
        #
        (_S.SAVED, _C.SAVE): _S.SAVED,
        (_S.SAVED, _C.START): _S.STARTING,
        (_S.SAVED, _C.STOP): _S.STOPPED,
        (_S.SAVED, _C.RESTORE): _S.STARTING,
        (_S.SAVED, _C.DELETE): _S.DELETING,
        (_S.SAVED, _C.REMOVE): _S.DELETED,
        (_S.SAVED, _C.LOSE): _S.LOST,
        (_S.SAVED, _C.REPORT_SAVED): _S.SAVED,
        (_S.SAVED, _C.REPORT_STOPPED): _S.STOPPED,
        (_S.SAVED, _C.REPORT_FAILED): _S.FAILED,
        (_S.SAVED, _C.REPORT_DELETED): _S.DELETED,
        #
        (_S.FAILED, _C.DELETE): _S.DELETING,
        (_S.FAILED, _C.REMOVE): _S.DELETED,
        (_S.FAILED, _C.LOSE): _S.FAILED,
        (_S.FAILED, _C.REPORT_FAILED): _S.FAILED,
        (_S.FAILED, _C.REPORT_DELETED): _S.DELETED,
        #
        (_S.LOST, _C.REMOVE): _S.DELETED,
        (_S.LOST, _C.REPORT_STARTING): _S.STARTING,
        (_S.LOST, _C.REPORT_READY): _S.READY,
        (_S.LOST, _C.REPORT_PAUSED): _S.PAUSED,
        (_S.LOST, _C.REPORT_STOPPING): _S.STOPPING,
        (_S.LOST, _C.REPORT_STOPPED): _S.STOPPED,
        (_S.LOST, _C.REPORT_SAVED): _S.SAVED,
        (_S.LOST, _C.REPORT_FAILED): _S.FAILED,
        (_S.LOST, _C.REPORT_DELETED): _S.DELETED,
        #
        (_S.DELETING, _C.DELETE): _S.DELETING,
        (_S.DELETING, _C.LOSE): _S.DELETED,
        (_S.DELETING, _C.REPORT_DELETED): _S.DELETED,
    }
)


CAUSE_OF_REPORT: Final[dict[ObservedState, Cause]] = {
    ObservedState.STARTING: Cause.REPORT_STARTING,
    ObservedState.READY: Cause.REPORT_READY,
    ObservedState.STOPPING: Cause.REPORT_STOPPING,
    ObservedState.STOPPED: Cause.REPORT_STOPPED,
    ObservedState.FAILED: Cause.REPORT_FAILED,
    ObservedState.DELETED: Cause.REPORT_DELETED,
    ObservedState.PAUSED: Cause.REPORT_PAUSED,
    ObservedState.SAVED: Cause.REPORT_SAVED,
}


def next_state(state: SandboxState, cause: Cause) -> SandboxState | None:
    """Return the state after a transition; None if the table does not have it."""
    return TRANSITIONS.get((state, cause))
