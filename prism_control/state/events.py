"""The changes of the state, and the buffer from which watches can resume."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final, TypeAlias

from msgspec import Struct

from prism_contract.errors import CompactedError
from prism_contract.limits import MIB
from prism_control.state.model import SandboxRow, SandboxState
from prism_control.state.moves import MoveRow
from prism_control.state.nodes import NodeRow
from prism_control.state.projects import ProjectRow
from prism_control.state.sizes import spec_bytes
from prism_control.state.specs import Spec
from prism_control.state.volumes import VolumeRow

#: Number of changes that are kept, at about 300 bytes each. This is enough for a watcher that is
#: behind by most of a burst of 10,000 sandboxes with four changes each, or by minutes of normal
#: load.
EVENTS_MAX: Final = 32_768
#: Size of the new specs in these changes. With large ones, fewer changes are kept.
EVENTS_BYTES_MAX: Final = 128 * MIB


class SandboxChanged(Struct, frozen=True, gc=False):
    """A sandbox was created or changed.

    Attributes:
        previous: The row before the change; None means that the sandbox was created.
    """

    row: SandboxRow
    previous: SandboxRow | None

    @property
    def revision(self) -> int:
        """The revision of the state after this change. Each event has its own."""
        return self.row.revision

    @property
    def previous_state(self) -> SandboxState | None:
        """The state before the change; None means that the sandbox was created."""
        return None if self.previous is None else self.previous.state


class NodeChanged(Struct, frozen=True, gc=False):
    """A node was added or changed.

    Attributes:
        previous: The row before the change; None means that the node registered for the first time.
    """

    row: NodeRow
    previous: NodeRow | None

    @property
    def revision(self) -> int:
        """The revision of the state after this change."""
        return self.row.revision


class NodeRemoved(Struct, frozen=True, gc=False):
    """A LOST node was removed from the state.

    Attributes:
        row: The last row of the node.
    """

    row: NodeRow
    revision: int


class RegistryLoginsChanged(Struct, frozen=True, gc=False):
    """Credentials for an image registry were stored or removed.

    Attributes:
        project: The project whose credentials they are; empty means the cluster's.
    """

    revision: int
    project: str = ""


class SecretChanged(Struct, frozen=True, gc=False):
    """A secret was stored or removed.

    Attributes:
        name: As in `SecretRow`.
    """

    name: str
    revision: int


class ProjectChanged(Struct, frozen=True, gc=False):
    """A project was created or changed."""

    row: ProjectRow

    @property
    def revision(self) -> int:
        """The revision of the state after this change."""
        return self.row.revision


class ProjectRemoved(Struct, frozen=True, gc=False):
    """A project was deleted."""

    name: str
    revision: int


class VolumeChanged(Struct, frozen=True, gc=False):
    """A volume was created, or was bound to a node, or has changed its node."""

    row: VolumeRow
    revision: int


class VolumeRemoved(Struct, frozen=True, gc=False):
    """A volume was removed.

    Attributes:
        row: Its last row.
    """

    row: VolumeRow
    revision: int


class MoveChanged(Struct, frozen=True, gc=False):
    """A move has begun or ended.

    Attributes:
        is_cancelled: Whether the move was cancelled, so that the data stays on the source node.
    """

    row: MoveRow
    revision: int
    is_cancelled: bool = False


class NodeGroupsChanged(Struct, frozen=True, gc=False):
    """A node group was created, changed or removed, or what its nodes offer has changed."""

    revision: int


Event: TypeAlias = (
    SandboxChanged
    | NodeChanged
    | NodeRemoved
    | RegistryLoginsChanged
    | SecretChanged
    | ProjectChanged
    | ProjectRemoved
    | VolumeChanged
    | VolumeRemoved
    | MoveChanged
    | NodeGroupsChanged
)


class EventRing:
    """The latest changes, one for each revision.

    It is not part of the replicated state. A member that was restored from a snapshot starts with
    an empty one; a watcher that needs older changes gets a COMPACTED error.
    """

    def __init__(self, revision: int, capacity: int = EVENTS_MAX) -> None:
        #: Events after this revision are kept, as far as the capacity allows.
        self._begin = revision
        #: Revision of the latest event; `_begin` if there is none.
        self._end = revision
        #: The event of revision r is at position r modulo the capacity.
        self._slots: list[Event | None] = [None] * capacity
        #: (revision, size) of the kept events that have brought a new spec, and the sum of sizes.
        self._sizes: deque[tuple[int, int]] = deque()
        self._bytes = 0

    @property
    def compacted(self) -> int:
        """Changes are available only after this revision."""
        return max(self._begin, self._end - len(self._slots))

    def extend(self, events: Sequence[Event]) -> None:
        """Add the events of the next revisions, in order."""
        end = self._end + len(events)
        if events and events[-1].revision != end:
            raise ValueError(f"the events end at revision {events[-1].revision}, not {end}")
        slots = self._slots
        size = len(self._slots)
        first = (self._end + 1) % size
        if first + len(events) <= size:
            slots[first : first + len(events)] = events
        else:
            for revision, event in enumerate(events, self._end + 1):
                slots[revision % size] = event
        self._end = end
        self._limit_size(events)

    def _limit_size(self, events: Sequence[Event]) -> None:
        """Count the specs of new events, and drop the oldest events if all are too large."""
        latest: Spec | None = None
        for event in events:
            if not isinstance(event, SandboxChanged) or event.row.spec is latest:
                continue
            if event.previous is None or event.previous.spec is not event.row.spec:
                latest = event.row.spec
                size = spec_bytes(latest)
                self._sizes.append((event.revision, size))
                self._bytes += size
        kept_after = self.compacted
        while self._sizes and (self._sizes[0][0] <= kept_after or self._bytes > EVENTS_BYTES_MAX):
            revision, size = self._sizes.popleft()
            self._bytes -= size
            for dropped in range(kept_after + 1, revision + 1):
                self._slots[dropped % len(self._slots)] = None
            self._begin = kept_after = max(kept_after, revision)

    def since(self, revision: int, limit: int) -> list[Event]:
        """Return the first `limit` changes after `revision`; empty if there are none yet.

        Raises:
            CompactedError: Some of these changes are no longer kept.
        """
        if revision < self.compacted:
            raise CompactedError(
                f"changes after revision {revision} are no longer available, only those after "
                f"{self.compacted}: list again, and watch from the list's revision"
            )
        size = len(self._slots)
        last = min(self._end, revision + limit)
        events = (self._slots[number % size] for number in range(revision + 1, last + 1))
        return [event for event in events if event is not None]
