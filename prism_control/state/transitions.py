"""The transition table of sandboxes. A command or a report that is not in the table is refused.

In a few cases the next state also depends on other fields, and the handler decides: a start without
room on the node (QUEUED), a save that has failed, a saved sandbox that has only its copy left, a
stopped sandbox that has only its history left, and a LOST sandbox that was told to stop or start.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Final

from prism_control.state.model import ObservedState, SandboxState
from prism_control.state.specs import OnPreemption, Spec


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
    #: It must be deleted, and no node has any of its data.
    REMOVE = enum.auto()
    #: Its node is lost, or returned without it.
    LOSE = enum.auto()
    #: Its node is lost, and its policy is RESCHEDULE.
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
    #: A preemption or a drain ends it. It keeps its files, and starts again.
    PREEMPT = enum.auto()
    #: A preemption or a drain ends it, so that it is placed again without its disk.
    EVICT = enum.auto()
    #: A preemption or a drain saves its memory, and it will be resumed.
    EVICT_AND_SAVE = enum.auto()
    #: A preemption or a drain saves its memory, and it stays paused, as a user has requested.
    EVICT_AND_SAVE_PAUSED = enum.auto()
    #: A user has requested the files of a snapshot.
    RESTORE = enum.auto()


_S = SandboxState
_C = Cause

# Groups of transitions that several states share.

#: The sandbox is on a node.
_ON_NODE: Final = {_C.DELETE: _S.DELETING, _C.LOSE: _S.LOST, _C.REPORT_DELETED: _S.DELETED}
#: The node reports that the sandbox has no processes any more.
_ENDS: Final = {
    _C.REPORT_STOPPED: _S.STOPPED,
    _C.REPORT_SAVED: _S.SAVED,
    _C.REPORT_FAILED: _S.FAILED,
}
#: The node reports the end of a sandbox that must start again with its files.
_ENDS_TO_QUEUE: Final = _ENDS | {_C.REPORT_STOPPED: _S.QUEUED, _C.REPORT_SAVED: _S.QUEUED}
#: The node reports that the sandbox has processes.
_RUNS: Final = {
    _C.REPORT_READY: _S.READY,
    _C.REPORT_PAUSED: _S.PAUSED,
    _C.REPORT_STOPPING: _S.STOPPING,
}
#: The sandbox is to run on its node.
_ACTIVE: Final = {
    **_ON_NODE,
    **_RUNS,
    **_ENDS,
    _C.STOP: _S.STOPPING,
    _C.RESCHEDULE: _S.PENDING,
    _C.PREEMPT: _S.STOPPING_TO_QUEUE,
    _C.EVICT: _S.STOPPING_TO_RESCHEDULE,
    _C.EVICT_AND_SAVE: _S.SAVING_TO_QUEUE,
    _C.EVICT_AND_SAVE_PAUSED: _S.SAVING,
}
_STARTED: Final = _ACTIVE | {_C.RESTORE: _S.STARTING, _C.SAVE: _S.SAVING}
#: The node is stopping the sandbox. After a user's stop, it does not start again by itself.
_STOPS: Final = _ON_NODE | _ENDS | {_C.STOP: _S.STOPPING}
_SAVES: Final = _STOPS | {_C.SAVE: _S.SAVING, _C.RESUME: _S.SAVING_TO_QUEUE}

#: The next state, by state and cause. A transition to the same state means that the command or
#: report is valid but changes nothing. A sandbox that is stopping or DELETING ignores reports of
#: its earlier states, because the agent sent them before it received the command. A LOST sandbox
#: can only be deleted, or recovered when its node returns with it.
TRANSITIONS: Final[Mapping[SandboxState, Mapping[Cause, SandboxState]]] = {
    _S.PENDING: {_C.PLACE: _S.SCHEDULED, _C.REMOVE: _S.DELETED},
    _S.SCHEDULED: {**_ACTIVE, _C.REPORT_STARTING: _S.STARTING},
    _S.STARTING: {**_ACTIVE, _C.REPORT_STARTING: _S.STARTING},
    # The state changes only when the node reports that the processes are frozen or thawed.
    _S.READY: {**_STARTED, _C.PAUSE: _S.READY, _C.RESUME: _S.READY},
    _S.PAUSED: {**_STARTED, _C.PAUSE: _S.PAUSED, _C.RESUME: _S.PAUSED},
    _S.STOPPING: {**_STOPS, _C.REPORT_STOPPING: _S.STOPPING},
    _S.STOPPING_TO_QUEUE: {
        **_STOPS,
        **_ENDS_TO_QUEUE,
        _C.REPORT_STOPPING: _S.STOPPING_TO_QUEUE,
        _C.RESCHEDULE: _S.PENDING,
    },
    _S.STOPPING_TO_RESCHEDULE: {
        **_STOPS,
        **dict.fromkeys((*_ENDS, _C.REPORT_DELETED, _C.LOSE), _S.PENDING),
        _C.REPORT_STOPPING: _S.STOPPING_TO_RESCHEDULE,
    },
    _S.SAVING: {**_SAVES, _C.REPORT_STOPPING: _S.SAVING},
    _S.SAVING_TO_QUEUE: {
        **_SAVES,
        **_ENDS_TO_QUEUE,
        _C.REPORT_STOPPING: _S.SAVING_TO_QUEUE,
        _C.RESCHEDULE: _S.PENDING,
    },
    _S.STOPPED: {
        **_ON_NODE,
        _C.STOP: _S.STOPPED,
        _C.START: _S.STARTING,
        _C.RESTORE: _S.STARTING,
        _C.REPORT_STOPPED: _S.STOPPED,
        _C.REPORT_FAILED: _S.FAILED,
        _C.REMOVE: _S.DELETED,
    },
    _S.QUEUED: {
        **_ON_NODE,
        **_ENDS_TO_QUEUE,
        _C.PLACE: _S.STARTING,
        _C.START: _S.QUEUED,
        _C.STOP: _S.STOPPED,
        # The handler allows this only if the sandbox's memory is saved.
        _C.SAVE: _S.SAVED,
        _C.RESCHEDULE: _S.PENDING,
    },
    _S.SAVED: {
        **_ON_NODE,
        **_ENDS,
        _C.SAVE: _S.SAVED,
        _C.START: _S.STARTING,
        _C.STOP: _S.STOPPED,
        _C.RESTORE: _S.STARTING,
        _C.REMOVE: _S.DELETED,
    },
    _S.FAILED: {**_ON_NODE, _C.LOSE: _S.FAILED, _C.REMOVE: _S.DELETED, _C.REPORT_FAILED: _S.FAILED},
    _S.LOST: {
        **_RUNS,
        **_ENDS,
        _C.REPORT_STARTING: _S.STARTING,
        _C.REPORT_DELETED: _S.DELETED,
        _C.REMOVE: _S.DELETED,
    },
    _S.DELETING: {**_ON_NODE, _C.LOSE: _S.DELETED},
    _S.DELETED: {},
}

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
    return TRANSITIONS[state].get(cause)


def state_after_preemption(spec: Spec) -> SandboxState:
    """Return the state of a preempted sandbox while its processes end without being saved."""
    cause = Cause.EVICT if spec.on_preemption is OnPreemption.REQUEUE else Cause.PREEMPT
    return TRANSITIONS[SandboxState.READY][cause]
