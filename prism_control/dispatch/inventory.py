"""Tracks the inventory of a node, so that only the differences get into the log."""

from collections.abc import Iterable
from typing import Final

from prism.agent.v1 import agent_pb2

from prism_contract.limits import (
    INVENTORY_OBJECTS_MAX,
    INVENTORY_REFERENCE_LENGTH_MAX,
    INVENTORY_SIZES_MAX,
)
from prism_control.state.nodes import Inventory, ReportedObject

#: An inventory lists objects, and sizes.
_ENTRIES_MAX: Final = INVENTORY_OBJECTS_MAX + INVENTORY_SIZES_MAX
#: A longer digest from a node is truncated before it gets into the log.
_DIGEST_LENGTH_MAX: Final = 140


class InventoryTracker:
    """The objects that an agent has reported. Objects beyond the limits are only counted."""

    def __init__(self) -> None:
        self._objects: dict[str, ReportedObject] = {}
        #: Two counts of complete objects: omitted by the agent, and refused by this tracker.
        self._unlisted = self._refused = 0
        #: An ordered set of the references for which the replicated state may be outdated.
        self._changed: dict[str, None] = {}

    def update(self, message: agent_pb2.Inventory, gone: Iterable[str] = ()) -> None:
        """Apply a message of the agent."""
        for reference in gone:
            if self._objects.pop(reference, None) is not None:
                self._changed[reference] = None
        self._unlisted = message.unlisted
        self._refused += len(message.listed[_ENTRIES_MAX:])
        for each in message.listed[:_ENTRIES_MAX]:
            reference = each.reference
            has_room = len(self._objects) < _ENTRIES_MAX or reference in self._objects
            if (
                has_room
                and len(reference) <= INVENTORY_REFERENCE_LENGTH_MAX
                and reference.isprintable()
            ):
                size_bytes = max(0, each.size_bytes) if each.HasField("size_bytes") else None
                digest = each.digest[:_DIGEST_LENGTH_MAX] if each.digest.isascii() else ""
                self._objects[reference] = ReportedObject(
                    reference, each.is_partial, size_bytes, each.is_only_size, digest
                )
                self._changed[reference] = None
            elif not (each.is_partial or each.is_only_size):
                self._refused += 1

    def take_changes(self) -> tuple[Inventory, tuple[str, ...]]:
        """Return the objects added and removed since the last call, for `SetNodeImages`."""
        changed = self._changed
        self._changed = {}
        listed = tuple(filter(None, map(self._objects.get, changed)))
        gone = tuple(each for each in changed if each not in self._objects)
        return Inventory(listed, self._unlisted + self._refused), gone

    def put_back(self, inventory: Inventory, gone: Iterable[str]) -> None:
        """Undo `take_changes`, because its result may not have been committed."""
        self._changed |= dict.fromkeys((*(each.reference for each in inventory.listed), *gone))
