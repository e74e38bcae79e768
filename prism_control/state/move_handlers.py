"""Applies the commands for moves to the tables, and finds what must move together.

`Tables` cancels a move whenever a change could modify the data that is being moved. Messages
written here are part of the replicated state; see `machine` before you change one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from prism_control.state.model import SandboxRow, SandboxState
from prism_control.state.moves import (
    KEEPS_FILES_VERSION,
    BeginMove,
    CancelMove,
    FinishMove,
    MoveRow,
    is_at_rest,
    spec_after_move,
)
from prism_control.state.nodes import EGRESS_LABEL, EGRESS_READY, NodeState
from prism_control.state.only_copies import is_build_cache
from prism_control.state.results import Applied, RefusalKind, Refused
from prism_control.state.specs import KeptRoom
from prism_control.state.tables import Tables
from prism_control.state.volumes import VolumeRow
from prism_daemon_base.capabilities import can_resume


class Bundle(NamedTuple):
    """Sandboxes and volumes that must be on the same node. Both are sorted as in `MoveRow`."""

    sandboxes: tuple[SandboxRow, ...]
    volumes: tuple[VolumeRow, ...]

    @property
    def names(self) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """The `sandbox_ids` and the `volumes` of its move."""
        return tuple(row.id for row in self.sandboxes), tuple(row.name for row in self.volumes)

    @property
    def disk_bytes(self) -> int:
        """The disk space that is allocated to the bundle on its node. Volumes do not count."""
        return sum(row.spec.disk_bytes for row in self.sandboxes)

    def why_pinned(self, command_version: int) -> str | None:
        """Return why the bundle cannot leave its node; None if it can."""
        if any(map(is_build_cache, self.volumes)):
            return "sandboxes with a cache of builds do not move"
        used = {
            (it.name, it.epoch) for row in self.sandboxes for it in row.spec.volumes if it.directory
        }
        held = {(row.name, row.epoch) for row in self.volumes if row.directory}
        if (used or held) and command_version < KEEPS_FILES_VERSION:
            return "sandboxes with network volumes move when all control nodes are upgraded"
        return None if used <= held else "another node has used its network volume meanwhile"


def bundles(sandboxes: Iterable[SandboxRow], volumes: Iterable[VolumeRow]) -> list[Bundle]:
    """Group the sandboxes and volumes of one node that a volume or a private network connects."""
    rows = {row.id: row for row in sandboxes}
    by_name = {row.name: row for row in volumes}
    links: dict[tuple[str, str], list[tuple[str, str]]] = {("volume", it): [] for it in by_name}
    for row in rows.values():
        used = [("volume", mount.name) for mount in row.spec.volumes]
        if row.spec.private is not None:
            used.append(("network", row.spec.private.name))
        links["sandbox", row.id] = used
        for each in used:
            links.setdefault(each, []).append(("sandbox", row.id))
    result = []
    for first in list(links):
        members = []
        to_visit = [first]
        while to_visit:
            if (key := to_visit.pop()) in links:
                members.append(key)
                to_visit += links.pop(key)
        if members:
            members.sort()
            sandbox_rows = (rows[name] for kind, name in members if kind == "sandbox")
            names = (name for kind, name in members if kind == "volume" and name in by_name)
            result.append(Bundle(tuple(sandbox_rows), tuple(map(by_name.__getitem__, names))))
    return result


def begin(tables: Tables, command: BeginMove) -> Applied | Refused:
    """Add a move."""
    move = command.move
    for other in tables.moves.values():
        shared = {*other.sandbox_ids} & {*move.sandbox_ids} or {*other.volumes} & {*move.volumes}
        if shared or other.id == move.id:
            return Refused(RefusalKind.WRONG_STATE, "the data is already being moved")
    if problem := _check(tables, move, command.kept):
        return Refused(RefusalKind.WRONG_STATE, problem)
    tables.put_move(move)
    return Applied()


def finish(tables: Tables, command: FinishMove) -> Applied | Refused:
    """Give all sandboxes and volumes of a move to its target, in one step."""
    move = tables.moves.get(command.move_id)
    if move is None:
        return Refused(RefusalKind.WRONG_STATE, "the move was cancelled")
    problem = _check(tables, move, command.kept)
    tables.drop_move(move, is_done=not problem)
    if problem:
        return Refused(RefusalKind.WRONG_STATE, problem)
    target = tables.nodes[move.target_id]
    for name in move.volumes:
        volume = tables.volumes[name]
        epoch = volume.epoch + 1 if volume.directory else volume.epoch
        tables.put_volume(replace(volume, node_id=target.id, node_name=target.name, epoch=epoch))
    for key in move.sandbox_ids:
        row = tables.sandboxes[key]
        is_queued = row.state is SandboxState.QUEUED
        spec = spec_after_move(row.spec)
        # The placement does not change. So a new placement always replaces the remains of a
        # cancelled move.
        tables.update_sandbox(
            row,
            spec=spec if spec is row.spec else tables.intern(spec),
            node_id=target.id,
            node_name=target.name,
            message=f"waits until its node {target.name!r} has room" if is_queued else row.message,
            placement=(),
            claimed_node_id="",
        )
    return Applied()


def cancel(tables: Tables, command: CancelMove) -> Applied:
    """Cancel a move. The target node deletes the data that it has received."""
    if (move := tables.moves.get(command.move_id)) is not None:
        tables.drop_move(move, is_done=False)
    return Applied()


def _check(tables: Tables, move: MoveRow, kept: KeptRoom | None) -> str | None:
    """Return why a move is not possible now; None if it is."""
    source = tables.nodes.get(move.source_id)
    target = tables.nodes.get(move.target_id)
    if source is None or target is None or source is target:
        return "a move needs two nodes"
    if target.state is not NodeState.READY or target.cordoned or source.state is NodeState.LOST:
        return "one of the nodes is not available"
    volumes = (row for row in tables.volumes.values() if row.node_id == source.id)
    wanted = move.sandbox_ids, move.volumes
    on_source = bundles(tables.placed_on(source.id), volumes)
    bundle = next((each for each in on_source if each.names == wanted), None)
    if bundle is None or bundle.why_pinned(tables.command_version):
        return "these sandboxes and volumes can only move together with others"
    if not all(is_at_rest(row, source, tables.command_version) for row in bundle.sandboxes):
        return "a sandbox is not stopped"
    memory_formats = {each.name: each.memory_format for each in target.runtimes if each.ready}
    saved = (row for row in bundle.sandboxes if row.saved is not None)
    if not all(can_resume(memory_formats.get(row.runtime, ""), row.memory_format) for row in saved):
        return "the target node cannot run the saved programs"
    # A stopped sandbox can get its first network after the planner has chosen the target.
    has_network = any(row.spec.egress is not None or row.spec.model for row in bundle.sandboxes)
    if has_network and (EGRESS_LABEL, EGRESS_READY) not in target.labels:
        return "the target node offers no networks"
    if bundle.disk_bytes > tables.placed.free(target, kept).disk_bytes:
        return "the target node has no room for the disks"
    if not anti_affinity_gangs(bundle.sandboxes).isdisjoint(
        anti_affinity_gangs(tables.placed_on(target.id))
    ):
        return "the target node has another sandbox of the same gang"
    return None


def anti_affinity_gangs(rows: Iterable[SandboxRow]) -> set[str]:
    """Return the ids of these sandboxes' gangs that have anti-affinity."""
    return {gang.id for row in rows if (gang := row.spec.gang) is not None and gang.apart}
