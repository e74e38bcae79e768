"""The configurations in the log, and the one in force.

A member uses the latest configuration in its log *as soon as it is appended*, committed or not (§6,
thesis 4.1). This follows the paper; etcd instead waits until the configuration is applied.
Advantages: joint consensus is proven for this rule; a leader need not wait for the state machines
of its followers; and the configuration in force depends only on the log, so a restart finds it by
reading the log. The disadvantage is that truncating the log can undo a configuration.
`ConfigurationHistory` exists for this case.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from prism_control.raft import entry_codec
from prism_control.raft.types import NO_MEMBER, Entry, EntryKind, HardState

#: Maximum number of members. Callers of `propose_configuration` must enforce it.
VOTERS_MAX: Final = 9

if TYPE_CHECKING:
    from collections.abc import Iterable

    from prism_control.raft.types import Configuration, SnapshotMeta


def bootstrap(configuration: Configuration) -> tuple[HardState, Entry]:
    """Return the hard state and the entry that each initial member writes to its empty disk.

    They look as if a leader of term 1 had committed `configuration` at index 1, so a member that
    joins later receives it like any other entry. All initial members must write the same.
    """
    data = entry_codec.encode_configuration(configuration)
    return HardState(term=1, vote=NO_MEMBER, commit=1), Entry(1, 1, EntryKind.CONFIGURATION, data)


class ConfigurationHistory:
    """The configurations in the log, each with the index from which it is in force; never empty."""

    def __init__(self, snapshot: SnapshotMeta) -> None:
        #: (index, configuration), ascending. The first one is in force for all indexes before the
        #: second.
        self._history: list[tuple[int, Configuration]] = [(snapshot.index, snapshot.configuration)]
        #: The configuration in force: the last one of the history.
        self.current: Configuration = snapshot.configuration

    def append(self, entries: Iterable[Entry]) -> None:
        """Add the configurations among entries that were appended to the log.

        Raises:
            CorruptEntryError: A CONFIGURATION entry does not contain a valid configuration.
        """
        for entry in entries:
            if entry.kind is EntryKind.CONFIGURATION:
                self.current = entry_codec.decode_configuration(entry)
                self._history.append((entry.index, self.current))

    def truncate(self, index: int) -> None:
        """Remove the configurations from `index` on. The previous one is in force again."""
        while len(self._history) > 1 and self._history[-1][0] >= index:
            self._history.pop()
        self.current = self._history[-1][1]

    def compact(self, index: int) -> None:
        """Remove the configurations that were replaced at or before `index`."""
        while len(self._history) > 1 and self._history[1][0] <= index:
            self._history.pop(0)

    @property
    def current_index(self) -> int:
        """Index of the entry, or of the snapshot, that contains `current`."""
        return self._history[-1][0]

    def since(self, index: int) -> list[Configuration]:
        """Return the configuration in force at `index`, and all later ones."""
        return [self.at(index), *(c for i, c in self._history if i > index)]

    def at(self, index: int) -> Configuration:
        """Return the configuration in force at `index`, which must not be compacted."""
        return next(c for i, c in reversed(self._history) if i <= index)
