"""The rows of the state with their indexes, and the only functions that change them.

Indexes are derived from the rows. A member that loads a snapshot rebuilds them, possibly in another
order. So no decision may depend on the order of a set; `placed_on` sorts for this reason.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from prism_contract.image_names import SNAPSHOT
from prism_contract.limits import MIB
from prism_contract.names import HOST_IMAGE
from prism_control.state.catalogue import Catalogue
from prism_control.state.events import (
    Event,
    EventRing,
    MoveChanged,
    NodeChanged,
    NodeGroupsChanged,
    NodeRemoved,
    ProjectChanged,
    ProjectRemoved,
    RegistryLoginsChanged,
    SandboxChanged,
    SecretChanged,
    VolumeChanged,
    VolumeRemoved,
)
from prism_control.state.histories import HistoryTable
from prism_control.state.joining import JoinTable
from prism_control.state.model import (
    HOLDS_ALL_RESOURCES,
    TRANSITION_STATES,
    SandboxRow,
    SandboxState,
    holds_all_resources,
    is_placed,
    is_waiting,
    pins_of,
)
from prism_control.state.moves import MoveRow, is_at_rest
from prism_control.state.node_groups import InstanceRow, NodeGroupRow
from prism_control.state.nodes import EMPTY_INVENTORY, Inventory, NodeRow, NodeState
from prism_control.state.placed import PlacedSandboxes
from prism_control.state.projects import ProjectAmounts, ProjectIndex, ProjectRow
from prism_control.state.regions import RegionAccess, RegionRow
from prism_control.state.requests import RequestTable
from prism_control.state.search import CreationOrder
from prism_control.state.secrets import RegistryLogin, SecretRow
from prism_control.state.sizes import ROW_BYTES, spec_bytes
from prism_control.state.specs import OnNodeLoss, Spec, may_be_rescheduled
from prism_control.state.tokens import OPERATOR, TokenRow, TokenTable
from prism_control.state.usage import UsageTable
from prism_control.state.volumes import VolumeRow

#: A DELETED sandbox is kept for this time, so that users can see why it was deleted.
TOMBSTONE_KEPT_MS: Final = 3600 * 1000
#: Above this number of DELETED sandboxes, the oldest are removed early.
TOMBSTONES_MAX: Final = 20_000
#: The oldest DELETED sandboxes are also removed early above this total size of their specs.
TOMBSTONES_BYTES_MAX: Final = 128 * MIB
#: Equal specs are shared. At this number of different specs, the cache is emptied.
_SPECS_MAX: Final = 4096
#: The cache of shared specs is also emptied at this total size.
SPECS_BYTES_MAX: Final = 32 * MIB

#: States in which a sandbox has its files on its node.
_STARTED: Final = frozenset({SandboxState.READY, SandboxState.PAUSED})


class Tables:
    """The rows and indexes of the state. Only its methods and `load_tables` change them."""

    def __init__(self, revision: int = 0, now_ms: int = 0, command_version: int = 1) -> None:
        # Durable: part of a snapshot.
        #: Number of changes so far. Each change gets the next revision.
        self.revision = revision
        #: The highest wall time in any applied proposal.
        self.now_ms = now_ms
        #: All members know the commands up to this version; never decreases.
        self.command_version = command_version
        #: By id, in the order of creation.
        self.sandboxes: dict[str, SandboxRow] = {}
        #: By id.
        self.nodes: dict[str, NodeRow] = {}
        self.requests = RequestTable()
        #: By project and address of the registry, in the order of the first login.
        self.registry_logins: dict[tuple[str, str], RegistryLogin] = {}
        self.tokens = TokenTable()
        self.joining = JoinTable()
        #: By name. The default project has a row only if it was changed.
        self.projects: dict[str, ProjectRow] = {}
        #: By name, in the order of creation.
        self.volumes: dict[str, VolumeRow] = {}
        self.node_groups: dict[str, NodeGroupRow] = {}
        #: The machines of the node groups, by name.
        self.instances: dict[str, InstanceRow] = {}
        #: All regions, including this region, by the id of the cluster.
        self.regions: dict[str, RegionRow] = {}
        #: The copies of the tokens and projects of other regions, by the id of the cluster.
        self.region_access: dict[str, RegionAccess] = {}
        #: By name, in the order of creation.
        self.secrets: dict[str, SecretRow] = {}
        self.usage = UsageTable()
        self.catalogue = Catalogue()
        self.histories = HistoryTable(self.catalogue, self.nodes, lambda: self.now_ms)
        #: By id, in the order of their beginning.
        self.moves: dict[str, MoveRow] = {}

        # Derived from the rows.
        #: By name of the project; always has the default project.
        self.project_indexes: dict[str, ProjectIndex] = {"": ProjectIndex()}
        #: By id of the project: its total usage in the other regions, if it has any.
        self.used_elsewhere: dict[str, ProjectAmounts] = {}
        #: Ids of the sandboxes in each state.
        self.by_state: list[set[str]] = [set() for _ in range(max(SandboxState) + 1)]
        self.placed = PlacedSandboxes()
        #: Ids of the sandboxes that use each volume and are not DELETED, by the volume's name.
        self.volume_users: dict[str, set[str]] = {}
        #: Ids of the nodes, by name. Names are unique.
        self.node_names: dict[str, str] = {}
        #: Ids of the DELETED sandboxes, in the order of deletion.
        self.tombstones: deque[str] = deque()
        self._tombstone_bytes = 0
        #: Sum of the `row_bytes` of all projects.
        self.row_bytes = 0
        self._order = CreationOrder(self.sandboxes)
        self._specs: dict[Spec, Spec] = {}
        self._specs_bytes = 0

        # Volatile.
        self.ring = EventRing(revision)
        #: Events of the current `apply`.
        self.events: list[Event] = []

    # ── Reading ──────────────────────────────────────────────────────────────────────────────

    def sandbox(self, reference: str, project: str) -> SandboxRow | None:
        """Return a sandbox of a project by id, or by exact name if it is not DELETED."""
        row = self.sandboxes.get(reference)
        if row is None or row.project != project:
            index = self.project_indexes.get(project)
            owner = None if index is None else index.names.get(reference)
            row = None if owner is None else self.sandboxes[owner]
        return row

    def used_everywhere(self, project: str) -> ProjectAmounts:
        """Return a project's usage in all regions, which counts towards its quota."""
        here = self.project_indexes[project].used
        elsewhere = self.used_elsewhere.get(self.project_id(project) or "")
        return here if elsewhere is None else here.plus(elsewhere)

    def project_id(self, name: str) -> str | None:
        """Return the id of a project; empty for the default project, None if there is none."""
        row = self.projects.get(name)
        if row is None:
            return None if name else ""
        return row.id

    def image_owner(self, project: str) -> str:
        """Return the owner of the images of a project; see `Machine.image_owner`."""
        project_id = self.project_id(project) or ""
        return f"{project}.{project_id.removeprefix('pj-')}" if project else ""

    def node(self, reference: str) -> NodeRow | None:
        """Return a node by id or exact name."""
        row = self.nodes.get(reference)
        if row is None:
            owner = self.node_names.get(reference)
            row = None if owner is None else self.nodes[owner]
        return row

    def placed_on(self, node_id: str) -> list[SandboxRow]:
        """Return the sandboxes that are placed on a node, in the order of creation."""
        rows = [self.sandboxes[key] for key in self.placed.by_node.get(node_id, ())]
        rows.sort(key=attrgetter("create_revision"))
        return rows

    # ── Writing ──────────────────────────────────────────────────────────────────────────────

    def intern(self, spec: Spec) -> Spec:
        """Return an equal spec that is shared between rows."""
        shared = self._specs.get(spec)
        if shared is None:
            if len(self._specs) >= _SPECS_MAX or self._specs_bytes >= SPECS_BYTES_MAX:
                self._specs.clear()
                self._specs_bytes = 0
            self._specs_bytes += spec_bytes(spec)
            self._specs[spec] = shared = spec
        return shared

    def with_image_object(self, spec: Spec) -> Spec:
        """Return the interned spec, with its image and mounts resolved to the current objects."""
        if spec.image_mounts:
            spec = self.with_mounted_objects(spec)
        reference = "" if spec.image == HOST_IMAGE else self.catalogue.reference_of(spec.image)
        return self.with_object(spec, reference)

    def with_object(self, spec: Spec, reference: str) -> Spec:
        """Return the interned spec of a sandbox that starts from this object."""
        saved = self.catalogue.rows.get(reference)
        lost = () if saved is None or spec.memory_format else saved.programs
        if reference != spec.image_object or lost != spec.lost_programs:
            spec = replace(spec, image_object=reference, lost_programs=lost)
        return self.intern(spec)

    def with_mounted_objects(self, spec: Spec) -> Spec:
        """Return a spec in which unresolved mounts are resolved to the objects that exist now."""
        mounts = []
        for mount in spec.image_mounts:
            pin = mount.pin or self.catalogue.to_mount(mount.image, mount.digest)
            row = self.catalogue.rows.get(pin)
            mounts.append(replace(mount, pin=pin, digest=mount.digest if row is None else row.id))
        return replace(spec, image_mounts=tuple(mounts))

    def create_sandbox(self, row: SandboxRow, index: ProjectIndex) -> SandboxRow:
        """Add a new row to the table and to the index of its project.

        Its revision and create_revision must be the next revision.
        """
        self._emit(SandboxChanged(row, None))
        self._add(row, index)
        if row.spec.history_ms:
            self.histories.follow(row, self.image_owner(row.project), self.now_ms)
        return row

    def update_sandbox(self, row: SandboxRow, **changes: object) -> SandboxRow:
        """Change fields of a row, and give it the next revision."""
        changes["revision"] = self.revision + 1
        updated = replace(row, **changes)
        if row.wait_reason and updated.message != row.message and "wait_reason" not in changes:
            # The wait reason is valid only together with the scheduler's message.
            updated = replace(updated, wait_reason="")
        if updated.placement and not is_waiting(updated):
            updated = replace(updated, placement=())
        if updated.transition is not None and updated.state not in TRANSITION_STATES:
            updated = replace(updated, transition=None)
        has_other_pins = row.saved or updated.saved or row.restore or updated.restore
        if row.pin or updated.pin or has_other_pins or updated.spec.image_mounts:
            updated = self._update_pins(row, updated)
        self._emit(SandboxChanged(updated, row))
        self.sandboxes[updated.id] = updated
        self._reindex(row, updated)
        if row.spec.history_ms:
            self.histories.follow(updated, self.image_owner(row.project), self.now_ms)
        if row.spec.volumes and is_placed(row) and not is_placed(updated):
            self._release_volumes(row)
        elif row.spec.volumes and row.state is SandboxState.LOST and is_placed(updated):
            self._reclaim_volumes(updated)
        if self.moves:
            for move in [each for each in self.moves.values() if each.concerns(updated)]:
                if not is_at_rest(updated, self.nodes[move.source_id], self.command_version):
                    self.drop_move(move, is_done=False)
        return updated

    def _update_pins(self, row: SandboxRow, updated: SandboxRow) -> SandboxRow:
        """Drop the pins that a sandbox no longer needs, in its row and in the catalogue."""
        state = updated.state
        pin = updated.pin
        before = pins_of(row)
        has_failed = state is SandboxState.FAILED
        if state is SandboxState.DELETED or (has_failed and not updated.image_digest):
            pin = ""
        elif has_failed or self._has_its_snapshot(updated):
            pin = self.catalogue.image_of(pin)
        if pin != updated.pin:
            updated = replace(updated, pin=pin)
        if (after := pins_of(updated)) != before:
            for reference in after:
                self.catalogue.pin(reference)
            for reference in before:
                self.catalogue.unpin(reference)
        return updated

    def _has_its_snapshot(self, row: SandboxRow) -> bool:
        """Return whether a sandbox has started from a snapshot of which its node has all data.

        The node keeps that data for it from then on, whatever happens to the snapshot.
        """
        snapshot = self.catalogue.rows.get(row.pin)
        if snapshot is None or not snapshot.is_snapshot:
            return False
        if may_be_rescheduled(row.spec) and row.spec.on_node_loss is not OnNodeLoss.RESTORE:
            return False
        is_origin_node = snapshot.node_id == row.node_id and row.pin in self.catalogue.awaited
        has_all = is_origin_node or row.node_id in self.catalogue.holders(snapshot)
        return has_all and row.state in _STARTED

    def set_report(
        self, node_id: str, inventory: Inventory, gone: Iterable[str] | None = None
    ) -> None:
        """Update a node's inventory. Its sandboxes unpin the snapshots that it has fully loaded."""
        before = self.catalogue.reported(node_id)
        new = {it.reference for it in inventory.listed if before.get(it.reference) != it}
        self.catalogue.set_report(node_id, inventory, gone)
        if any(each.startswith(SNAPSHOT) for each in new):
            for sandbox_id in sorted(self.placed.by_node.get(node_id, ())):
                row = self.sandboxes[sandbox_id]
                if row.pin in new and self._has_its_snapshot(row):
                    self.update_sandbox(row)

    def _release_volumes(self, row: SandboxRow) -> None:
        """Release the network volumes of a sandbox that was the last one on its node."""
        placed = self.placed.by_node.get(row.node_id, ())
        for mount in row.spec.volumes:
            volume = self.volumes.get(mount.name)
            if volume is None or not volume.directory or volume.node_id != row.node_id:
                continue
            if not any(key in placed for key in self.volume_users.get(mount.name, ())):
                self.put_volume(replace(volume, node_id="", node_name=""))

    def _reclaim_volumes(self, row: SandboxRow) -> None:
        """Give a recovered sandbox its network volumes back, unless one was used meanwhile."""
        if any(self.volumes[mount.name].epoch != mount.epoch for mount in row.spec.volumes):
            return
        for mount in row.spec.volumes:
            volume = self.volumes[mount.name]
            if volume.directory and not volume.node_id:
                self.put_volume(replace(volume, node_id=row.node_id, node_name=row.node_name))

    def put_node(self, row: NodeRow) -> NodeRow:
        """Add or replace a node. The caller must ensure that its name is free."""
        previous = self.nodes.get(row.id)
        updated = replace(row, revision=self.revision + 1)
        if previous is not None:
            del self.node_names[previous.name]
        self._emit(NodeChanged(updated, previous))
        self.nodes[updated.id] = updated
        self.node_names[updated.name] = updated.id
        if updated.state is NodeState.LOST or (previous and previous.cordoned != updated.cordoned):
            self.cancel_moves(updated.id)
        return updated

    def drop_node(self, row: NodeRow) -> None:
        """Remove a node. Sandboxes that refer to it keep its name."""
        self._emit(NodeRemoved(row, self.revision + 1))
        del self.nodes[row.id]
        del self.node_names[row.name]
        self.catalogue.set_report(row.id, EMPTY_INVENTORY)

    def put_registry_login(self, login: RegistryLogin) -> None:
        """Add or replace the credentials for a registry."""
        self._emit(RegistryLoginsChanged(self.revision + 1, login.project))
        self.registry_logins[login.project, login.registry] = login

    def drop_registry_login(self, project: str, registry: str) -> None:
        """Remove the credentials for a registry."""
        self._emit(RegistryLoginsChanged(self.revision + 1, project))
        del self.registry_logins[project, registry]

    def put_secret(self, row: SecretRow) -> None:
        """Add or replace a secret."""
        self._emit(SecretChanged(row.name, self.revision + 1))
        self.secrets[row.name] = row

    def drop_secret(self, name: str) -> None:
        """Remove a secret."""
        self._emit(SecretChanged(name, self.revision + 1))
        del self.secrets[name]

    def put_project(self, row: ProjectRow) -> ProjectRow:
        """Add or replace a project."""
        updated = replace(row, revision=self.revision + 1)
        self._emit(ProjectChanged(updated))
        self._load_project(updated)
        return updated

    def drop_project(self, name: str) -> None:
        """Remove a project without sandboxes, with its tokens, logins and secrets.

        Its tombstones are removed too: a later project of the same name must not see them.
        """
        self.tokens.remove_project(name)
        for owner, registry in [key for key in self.registry_logins if key[0] == name]:
            self.drop_registry_login(owner, registry)
        for secret in [each for each in self.secrets if each.rpartition("/")[0] == name]:
            self.drop_secret(secret)
        self._emit(ProjectRemoved(name, self.revision + 1))
        del self.projects[name], self.project_indexes[name]
        remaining: deque[str] = deque()
        for key in self.tombstones:
            if self.sandboxes[key].project == name:
                self._drop_tombstone(key)
            else:
                remaining.append(key)
        self.tombstones = remaining

    def _load_project(self, row: ProjectRow) -> None:
        self.projects[row.name] = row
        self.tokens.add_project(row.name, row.id)
        self.project_indexes.setdefault(row.name, ProjectIndex()).set_row(row)

    def put_region(self, row: RegionRow) -> None:
        """Add or replace a region. The region authenticates with its secret, like a token."""
        self.regions[row.cluster_id] = row
        token = TokenRow(
            row.cluster_id, f"(region {row.name})", OPERATOR, "", row.digest, row.change_ms
        )
        self.tokens.set_others(f"region {row.cluster_id}", () if row.is_gone else (token,))

    def put_region_access(self, access: RegionAccess) -> None:
        """Accept the tokens of a region, and count what projects use there."""
        before = self.region_access.get(access.cluster_id, RegionAccess(""))
        self.region_access[access.cluster_id] = access
        if (access.tokens, access.is_suspended) != (before.tokens, before.is_suspended):
            key = access.cluster_id
            self.tokens.set_others(key, access.tokens, is_suspended=access.is_suspended)
        for used, sign in ((before.used, -1), (access.used, 1)):
            for project, amounts in used:
                total = self.used_elsewhere.pop(project, ProjectAmounts()).plus(amounts, sign)
                if total != ProjectAmounts():
                    self.used_elsewhere[project] = total

    def put_node_group(self, row: NodeGroupRow) -> None:
        """Add or replace a node group."""
        self.node_groups[row.name] = row
        self._emit(NodeGroupsChanged(self.revision + 1))

    def drop_node_group(self, name: str) -> None:
        """Remove a node group."""
        del self.node_groups[name]
        self._emit(NodeGroupsChanged(self.revision + 1))

    def put_volume(self, row: VolumeRow) -> None:
        """Add or replace a volume."""
        self._emit(VolumeChanged(row, self.revision + 1))
        if row.name not in self.volumes:
            # Count only new volumes, because the size of a volume never changes.
            self._count_volume(row, 1)
        self.volumes[row.name] = row

    def drop_volume(self, row: VolumeRow) -> None:
        """Remove a volume."""
        self._emit(VolumeRemoved(row, self.revision + 1))
        del self.volumes[row.name]
        self._count_volume(row, -1)
        for move in [each for each in self.moves.values() if row.name in each.volumes]:
            self.drop_move(move, is_done=False)

    def put_move(self, row: MoveRow) -> None:
        """Add a move. It is cancelled as soon as anything could change its data."""
        self._emit(MoveChanged(row, self.revision + 1))
        self.moves[row.id] = row

    def drop_move(self, row: MoveRow, *, is_done: bool) -> None:
        """Remove a move."""
        self._emit(MoveChanged(row, self.revision + 1, is_cancelled=not is_done))
        del self.moves[row.id]

    def cancel_moves(self, node_id: str) -> None:
        """Cancel the moves from and to a node."""
        for move in [it for it in self.moves.values() if node_id in (it.source_id, it.target_id)]:
            self.drop_move(move, is_done=False)

    def _count_volume(self, row: VolumeRow, sign: int) -> None:
        self.project_indexes[row.name.rpartition("/")[0]].count_volume(row.size_bytes, sign)

    def compact(self, budget: int) -> None:
        """Remove request ids and tombstones that exceed their limits, up to `budget` of each."""
        self.requests.compact(self.now_ms, budget)
        horizon = self.now_ms - TOMBSTONE_KEPT_MS
        for _ in range(min(budget, len(self.tombstones))):
            key = self.tombstones[0]
            if (
                self.sandboxes[key].end_ms > horizon
                and len(self.tombstones) <= TOMBSTONES_MAX
                and self._tombstone_bytes <= TOMBSTONES_BYTES_MAX
            ):
                break
            self._drop_tombstone(self.tombstones.popleft())
        self._order.compact()

    def _drop_tombstone(self, key: str) -> None:
        self._tombstone_bytes -= spec_bytes(self.sandboxes.pop(key).spec)
        self.by_state[SandboxState.DELETED].remove(key)

    # ── Indexes ──────────────────────────────────────────────────────────────────────────────

    def _emit(self, event: Event) -> None:
        self.events.append(event)
        self.revision += 1

    def _add(self, row: SandboxRow, index: ProjectIndex) -> None:
        """Add a new row to the table and to all indexes."""
        key = row.id
        name = row.name
        state = row.state
        self.sandboxes[key] = row
        self._order.add(row)
        self.by_state[state].add(key)
        if state is not SandboxState.DELETED:
            index.names[name] = key
            index.prefixes.add(name, key)
            self._count(index, row, 1)
            has_pins = row.pin or row.saved or row.restore or row.spec.image_mounts
            for reference in pins_of(row) if has_pins else ():
                self.catalogue.pin(reference)
            for mount in row.spec.volumes:
                self.volume_users.setdefault(mount.name, set()).add(key)
        if is_placed(row):
            self.placed.add(row)

    def _count(self, index: ProjectIndex, row: SandboxRow, sign: int) -> None:
        """Add a sandbox to the sums of its project, or subtract it with sign −1."""
        index.count(row.spec, sign, is_saved=row.state is SandboxState.SAVED)
        size = sign * (ROW_BYTES + spec_bytes(row.spec))
        index.row_bytes += size
        self.row_bytes += size

    def _reindex(self, row: SandboxRow, updated: SandboxRow) -> None:
        """Update the indexes for a changed row. Most changes affect only the state."""
        before = row.state
        state = updated.state
        if before is not state:
            members = self.by_state[before]
            members.remove(row.id)
            if not members:
                # Replace the empty set to release its memory, because a set never shrinks.
                self.by_state[before] = set()
            self.by_state[state].add(row.id)
        if (
            HOLDS_ALL_RESOURCES[before]
            and holds_all_resources(updated)
            and row.node_id == updated.node_id
            and row.spec is updated.spec
        ):
            # This is the usual case: the allocation does not change.
            return
        if row.spec is not updated.spec or SandboxState.SAVED in (before, state):
            index = self.project_indexes[row.project]
            self._count(index, row, -1)
            self._count(index, updated, 1)
        if row.spec is not updated.spec:
            self._order.update(updated)
        if state is SandboxState.DELETED and before is not state:
            self._reindex_deleted(updated)
        if is_placed(row):
            self.placed.remove(row)
        if is_placed(updated):
            self.placed.add(updated)

    def _reindex_deleted(self, row: SandboxRow) -> None:
        """Update the indexes for a sandbox that has become DELETED."""
        index = self.project_indexes[row.project]
        del index.names[row.name]
        index.prefixes.remove(row.name, row.id)
        self._count(index, row, -1)
        self.tombstones.append(row.id)
        self._tombstone_bytes += spec_bytes(row.spec)
        for mount in row.spec.volumes:
            self._drop_volume_user(mount.name, row.id)

    def _drop_volume_user(self, name: str, sandbox_id: str) -> None:
        users = self.volume_users.get(name, set())
        # The id may be gone already, because a sandbox can mount a volume twice.
        users.discard(sandbox_id)
        if not users:
            self.volume_users.pop(name, None)
