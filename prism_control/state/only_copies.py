"""Finds the data that would be lost with a node.

Messages written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence
from typing import Final

from prism_contract.downloads import parse_version
from prism_contract.image_names import OTHER_DATA, SHARED, SNAPSHOT, is_cache_volume, split_owner
from prism_control.state.catalogue import Status
from prism_control.state.logs import LogRow
from prism_control.state.model import SandboxState
from prism_control.state.node_groups import InstanceState
from prism_control.state.nodes import NodeRow, NodeState, ReportedObject, object_store_of
from prism_control.state.objects import Kind
from prism_control.state.specs import plain_name
from prism_control.state.tables import Tables
from prism_control.state.volumes import VolumeRow
from prism_daemon_base.objects import unknown_name

#: Maximum number of items that a message names for one node. The others are only counted.
_NAMED_MAX: Final = 10
#: Machines in these states will be stopped, whatever data they have.
_TERMINATING_STATES: Final = (InstanceState.STOPPING, InstanceState.ENDING)


class OnlyCopies:
    """Finds the data that only one node has. Create a new instance after each state change.

    A replica on another node counts only if that node is READY, and is not drained or stopping.
    """

    def __init__(self, tables: Tables) -> None:
        self._catalogue = tables.catalogue
        self._nodes = tables.nodes
        self._logs = tables.histories.logs
        self._tables = tables
        self._unreported = tables.catalogue.unreported()
        #: The local volumes, by the id of their node.
        self._volumes: dict[str, list[VolumeRow]] = {}
        for row in tables.volumes.values():
            if row.node_id and not row.directory and not is_build_cache(row):
                self._volumes.setdefault(row.node_id, []).append(row)
        #: Ids of the nodes whose copies count.
        self._staying: set[str] = set()
        #: The object stores whose copies count. Their data stays, even if the last node that uses a
        #: store is removed.
        self._stores = {object_store_of(node) for node in tables.nodes.values()} - {""}
        for node in tables.nodes.values():
            instance = tables.instances.get(node.name)
            is_leaving = node.drain_ms or (
                instance is not None and instance.state in _TERMINATING_STATES
            )
            if node.state is NodeState.READY and not is_leaving:
                self._staying.add(node.id)

    def on(self, node: NodeRow) -> list[str]:
        """Describe the data that would be lost with a node, such as "volume data"."""
        losses = sorted(map(_describe_volume, self._volumes.get(node.id, ())))
        reported = [*self._catalogue.reported(node.id).values()]
        reported += (
            ReportedObject(it.reference) for it in self._unreported if it.node_id == node.id
        )
        losses += sorted(text for each in reported if (text := self._describe_loss(node.id, each)))
        owners = {log.owner for log in self._logs.held_by(node.id) if self._needs(log, node)}
        losses += sorted(f"histories{of_project(each.rpartition('.')[0])}" for each in owners)
        more = len(losses[_NAMED_MAX:]) + self._catalogue.unlisted(node.id)
        return [*losses[:_NAMED_MAX], f"{more} more"] if more else losses

    def _needs(self, log: LogRow, node: NodeRow) -> bool:
        """Return whether steps of a log would be lost with one of its holders."""
        if not log.is_in_use:
            return False
        if log.is_damaged:
            return True
        if not log.is_complete and log.writer == node.id and node.state is not NodeState.LOST:
            return True
        if node.id not in log.behind:
            log = log.in_sync
        return log.store not in self._stores and self._staying.isdisjoint(
            {*log.holders} - {node.id}
        )

    def _describe_loss(self, node_id: str, item: ReportedObject) -> str | None:
        """Describe a reported object if it would be lost with the node; otherwise return None."""
        if item.reference.startswith(OTHER_DATA):
            return item.reference.removeprefix(OTHER_DATA)
        catalogue = self._catalogue
        status = self._catalogue.status(item.reference)
        if item.is_partial or status is Status.TOMBSTONE:
            return None
        if status is Status.LEASED:
            return "data that is being saved"
        if status is Status.UNKNOWN:
            return f"{_describe(unknown_name(item.reference))} (not in the catalogue)"
        row = catalogue.rows[item.reference]
        if row.kind is Kind.STEP:  # its log has the data
            return None
        others = [each for each in catalogue.holders(row) if each != node_id]
        # Each replica of a snapshot has its base too. So a base counts only while a node loads it.
        is_covered = row.kind is Kind.BASE and not (
            catalogue.is_pinned(row)
            and self._pinning_nodes.get(row.reference, set()) - {node_id, *others}
        )
        is_stored = catalogue.store_of(row) in self._stores
        is_spare = (row.is_cache or is_covered) and not catalogue.is_needed(row)
        if is_stored or is_spare or not self._staying.isdisjoint(others):
            return None
        text = _describe(row.name) + ("" if row.is_named else " (still in use)")
        return text + (_why_not_counted(self._nodes[others[0]]) if others else "")

    @functools.cached_property
    def _pinning_nodes(self) -> dict[str, set[str]]:
        """By reference: the ids of the nodes whose sandboxes pin it. Their reports can be late."""
        users: dict[str, set[str]] = {}
        tables = self._tables
        # Stopped sandboxes without a node can be very many. Their histories keep their images.
        keys = (it for state, it in enumerate(tables.by_state) if state != SandboxState.STOPPED)
        for key in itertools.chain(*keys, *tables.placed.by_node.values()):
            if (row := tables.sandboxes[key]).pin:
                users.setdefault(row.pin, set()).add(row.node_id)
        return users

    def exclude_node(self, node: NodeRow) -> None:
        """Stop counting the replicas on a node, because the node was chosen for removal."""
        self._staying.discard(node.id)


def has_last_log(tables: Tables, node: NodeRow) -> bool:
    """Return whether a LOST node has a log of which no replica that is in sync can be reached."""
    alive = {key for key, each in tables.nodes.items() if each.state is not NodeState.LOST}
    logs = (it.in_sync for it in tables.histories.logs.held_by(node.id) if it.is_in_use)
    return any(not log.store and alive.isdisjoint(log.holders) for log in logs)


def is_build_cache(volume: VolumeRow) -> bool:
    """Return whether a volume is a build cache, which builds can fill again."""
    return is_cache_volume(plain_name(volume.name))


def only_copy_of(items: Sequence[str]) -> str:
    """Return a result of `OnlyCopies.on` as a part of a sentence."""
    return f"the only copy of {', '.join(items)}"


def _why_not_counted(node: NodeRow) -> str:
    why = "is drained" if node.drain_ms else "leaves"
    if node.state is not NodeState.READY:
        why = f"is {node.state.name}"
    return f" (node {node.name} has it too, but {why})"


def _describe_volume(row: VolumeRow) -> str:
    project, _, name = row.name.rpartition("/")
    return f"volume {name}{of_project(project)}"


def _describe(owned_name: str) -> str:
    owner, name = split_owner(owned_name)
    kind = "snapshot" if name.startswith(SNAPSHOT) else "image"
    if recording := parse_version(name)[0]:
        kind = "recording"
        name = recording
    if owner == SHARED:
        return f"shared {kind} {name}"
    return f"{kind} {name.removeprefix(SNAPSHOT)}{of_project(owner.rpartition('.')[0])}"


def of_project(project: str) -> str:
    """Return the suffix " of project NAME" for messages; empty for the default project."""
    return f" of project {project}" if project else ""
