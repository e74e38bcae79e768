"""The replicated state machine: the same log gives the same state and results on every member.

The messages in rows and in `Refused` are part of the replicated state, and members of different
releases apply the same log. So a new message that is written during `apply` needs a new command
version.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator
from typing import Final

from prism_contract.limits import PAGE_SIZE_MAX
from prism_contract.regions import matches
from prism_control.state import (
    commands,
    listing,
    node_group_handlers,
    project_handlers,
    volume_handlers,
)
from prism_control.state.catalogue import Catalogue
from prism_control.state.commands import Proposal
from prism_control.state.events import Event
from prism_control.state.execution import CHANGED_LIST_BY_TYPE, execute, find_request
from prism_control.state.histories import HistoryTable
from prism_control.state.joining import JoinTable
from prism_control.state.limit_uses import limit_uses
from prism_control.state.model import STOPPING_STATES, SandboxRow, SandboxState
from prism_control.state.moves import MoveRow
from prism_control.state.node_groups import (
    InstanceCounts,
    InstanceRow,
    NodeGroupRow,
)
from prism_control.state.nodes import NodeRow
from prism_control.state.only_copies import OnlyCopies
from prism_control.state.prefixes import MATCHES_MAX, single_match
from prism_control.state.projects import (
    NO_QUOTA,
    WEIGHT_DEFAULT,
    ProjectAmounts,
    ProjectRow,
    Quota,
    count_devices,
)
from prism_control.state.regions import (
    RegionAccess,
    RegionRow,
)
from prism_control.state.results import (
    Ok,
    Refused,
    Result,
)
from prism_control.state.search import ALL_SANDBOXES, SandboxFilter
from prism_control.state.secrets import (
    RegistryLogin,
    SecretRow,
)
from prism_control.state.snapshot import SnapshotView, decode_snapshot
from prism_control.state.specs import ResourceAmounts, Spec
from prism_control.state.table_snapshots import load_tables, view_of
from prism_control.state.tables import Tables
from prism_control.state.tokens import TokenTable
from prism_control.state.usage import UsageTable
from prism_control.state.volumes import VolumeRow
from prism_daemon_base.limit_use import LimitUse

#: Each `apply` removes at most this many old rows, plus two for each row that it adds. So old rows
#: are removed in small steps.
_COMPACT_MIN: Final = 64


class Machine:
    """The replicated state: sandboxes, nodes and answered request ids.

    Not thread-safe: read it only in the event loop that applies entries. Other threads may use the
    result of `snapshot_view`.
    """

    def __init__(self) -> None:
        #: Index of the last applied entry.
        self.applied_index = 0
        #: Maps a resource type, such as "images", to the log index of the last change of its list.
        #: This is not part of the replicated state, so it is empty after a snapshot is loaded.
        self.list_changes: dict[str, int] = {}
        self._tables = Tables()

    # ── Writing ──────────────────────────────────────────────────────────────────────────────

    def apply(
        self, index: int, proposal: Proposal | bytes
    ) -> tuple[tuple[Result, ...], list[Event]]:
        """Apply one entry of the log.

        Args:
            index: Index of the entry; higher than all applied before.
            proposal: The data of the entry, or the decoded proposal.

        Returns:
            One result for each command, in order, and the changes in the order of their revisions.

        Raises:
            UnknownCommandError: The log is corrupt, or a newer release has written the entry. The
                member must stop.
            ValueError: The index is not higher than the last one.
        """
        if isinstance(proposal, bytes):
            proposal = commands.decode(proposal)
        self.advance(index)
        tables = self._tables
        tables.now_ms = max(tables.now_ms, proposal.at_ms)
        events: list[Event] = []
        tables.events = events
        results = tuple([execute(tables, item) for item in proposal.items])
        kinds: set[type] = {*map(type, proposal.items), *map(type, events)}
        if commands.Once in kinds:
            kinds.update(type(commands.inner(it)) for it in proposal.items)
        for kind in kinds & CHANGED_LIST_BY_TYPE.keys():
            self.list_changes[CHANGED_LIST_BY_TYPE[kind]] = index
        tables.ring.extend(events)
        tables.compact(_COMPACT_MIN + 2 * (len(events) + len(results)))
        return results, events

    def advance(self, index: int) -> None:
        """Record that an entry without commands is applied, such as a NOOP or a configuration."""
        if index <= self.applied_index:
            raise ValueError(f"entry {index} comes after entry {self.applied_index}")
        self.applied_index = index

    # ── Reading ──────────────────────────────────────────────────────────────────────────────

    @property
    def revision(self) -> int:
        """Number of changes so far; equal to the revision of the latest event."""
        return self._tables.revision

    @property
    def now_ms(self) -> int:
        """The highest wall time in any applied proposal."""
        return self._tables.now_ms

    @property
    def command_version(self) -> int:
        """All members know the commands up to this version."""
        return self._tables.command_version

    @property
    def sandbox_count(self) -> int:
        """Number of sandboxes that are not DELETED."""
        return len(self._tables.sandboxes) - len(self._tables.by_state[SandboxState.DELETED])

    @property
    def counts(self) -> dict[SandboxState, int]:
        """Number of sandboxes by public state. DELETED counts the tombstones that are kept."""
        by_state = {state.public: 0 for state in SandboxState}
        for state in SandboxState:
            by_state[state.public] += len(self._tables.by_state[state])
        return by_state

    def sandbox(self, reference: str, project: str = "") -> SandboxRow | None:
        """Return a sandbox of a project by id or exact name. Only an id finds a DELETED one."""
        return self._tables.sandbox(reference, project)

    def sandbox_by_id(self, sandbox_id: str) -> SandboxRow | None:
        """Return a sandbox of any project. Never pass an id that a client has given."""
        return self._tables.sandboxes.get(sandbox_id)

    def projects(self) -> list[ProjectRow]:
        """Return the rows of all projects, ordered by name.

        The default project comes first. It has a row only if it was changed.
        """
        return [row for _, row in sorted(self._tables.projects.items())]

    def project(self, name: str) -> ProjectRow | None:
        """Return the row of a project; see `projects`."""
        return self._tables.projects.get(name)

    def weight(self, project: str) -> int:
        """Return the weight of a project, or the default weight if the project is unknown."""
        row = self._tables.projects.get(project)
        return WEIGHT_DEFAULT if row is None else row.weight

    @property
    def has_other_projects(self) -> bool:
        """Whether there are projects besides the default one."""
        return len(self._tables.project_indexes) > 1

    def has_project(self, name: str) -> bool:
        """Whether there is a project with this name; always true for the default project."""
        return name in self._tables.project_indexes

    def project_id(self, name: str) -> str:
        """Return the id of a project; empty for the default project, and for an unknown one."""
        return self._tables.project_id(name) or ""

    def project_revision(self, name: str) -> int:
        """Return the revision at which a project was created; 0 for the default project."""
        row = self._tables.projects.get(name)
        return row.create_revision if row is not None and name else 0

    def image_owner(self, project: str) -> str:
        """Return the owner of the images, snapshots and logins of a project, for `add_owner`.

        The owner includes the project id, because other people can reuse a project name, even in
        another cluster that shares the registry. An unknown project has no images.
        """
        return self._tables.image_owner(project)

    def creates_per_second(self, project: str) -> int:
        """Return how many sandboxes a project may create per second; 0 means no limit."""
        index = self._tables.project_indexes.get(project)
        return 0 if index is None else index.quota.creates_per_second

    def project_amounts(self, count_max: int) -> list[tuple[str, ProjectAmounts, Quota]]:
        """Return the resource usage and the quota of each project. Any thread may call this.

        If there are more than `count_max` projects, the newest are summed up as "(others)".
        """
        return project_handlers.sum_projects(self._tables, count_max)

    def limit_uses(self) -> Iterator[LimitUse]:
        """Yield how near the state is to each of its limits."""
        return limit_uses(self._tables)

    def quota_refusal(
        self, project: str, spec: Spec, others: Iterable[Spec] = (), *, count_existing: bool = True
    ) -> Refused | None:
        """Return why the quota of a project has no room for a sandbox now; None if it has.

        Args:
            project: Name of the project.
            spec: The sandbox's spec.
            others: Sandboxes that will exist before this one.
            count_existing: Whether to count the sandboxes and volumes that exist.
        """
        index = self._tables.project_indexes.get(project)
        if index is None or index.quota is NO_QUOTA:
            return None
        used = self._tables.used_everywhere(project) if count_existing else ProjectAmounts()
        for other in others:
            used = ProjectAmounts(
                used.sandboxes + 1,
                used.cpu_millicores + other.cpu_millicores,
                used.memory_bytes + other.memory_bytes,
                used.disk_bytes + other.disk_bytes,
                used.devices + count_devices(other),
            )
        refused = project_handlers.check_quota(index.quota, used, project, spec, None)
        if refused is None and spec.volumes:
            refused = volume_handlers.check_quota_for_new_volumes(
                self._tables, index, project, spec, count_existing=count_existing
            )
        return refused

    def used_by_project(self, name: str) -> ProjectAmounts:
        """Return a project's resource usage in this region."""
        index = self._tables.project_indexes.get(name)
        return ProjectAmounts() if index is None else index.used

    def used_elsewhere(self, name: str) -> ProjectAmounts:
        """Return a project's resource usage in the other regions."""
        return self._tables.used_elsewhere.get(self.project_id(name), ProjectAmounts())

    def node(self, reference: str) -> NodeRow | None:
        """Return a node by id or exact name."""
        return self._tables.node(reference)

    def find_sandbox(self, reference: str, project: str = "") -> SandboxRow:
        """Return a sandbox of a project by id, name, or a unique prefix of either.

        Raises:
            NotFoundError: No sandbox matches.
            AmbiguousError: Several sandboxes match.
        """
        row = self._tables.sandbox(reference, project)
        if row is not None:
            return row
        matching_ids = listing.with_prefix(self._tables, reference, project, MATCHES_MAX)
        return self._tables.sandboxes[single_match("sandbox", reference, matching_ids)]

    def find_node(self, reference: str) -> NodeRow:
        """Return a node by id, name, or a unique prefix of either.

        Raises:
            NotFoundError: No node matches.
            AmbiguousError: Several nodes match.
        """
        node = self._tables.node(reference)
        if node is not None:
            return node
        matching_ids = {
            row.id
            for row in self._tables.nodes.values()
            if row.name.startswith(reference) or row.id.startswith(reference)
        }
        return self._tables.nodes[single_match("node", reference, matching_ids)]

    def list_page(
        self,
        after: int,
        limit: int,
        wanted: SandboxFilter = ALL_SANDBOXES,
        *,
        newest_first: bool = False,
    ) -> tuple[list[SandboxRow], int]:
        """Return one page of sandboxes in the order of creation.

        Args:
            after: 0 for the first page, otherwise the second result of the previous call. Page
                tokens contain it.
            limit: 1 to 1,000. A page can have fewer rows, or none, if the filter rejects many.
            wanted: The filter. DELETED sandboxes are left out, unless the filter has this state.
            newest_first: Whether to return them in the opposite order.

        Returns:
            The rows, and `after` for the next page; 0 if this is the last page.
        """
        limit = max(1, min(limit, PAGE_SIZE_MAX))
        return listing.page(self._tables, after, limit, wanted, newest_first=newest_first)

    def nodes(self) -> list[NodeRow]:
        """Return all nodes, ordered by name."""
        return [self._tables.nodes[key] for _, key in sorted(self._tables.node_names.items())]

    def sandboxes_on(self, node_id: str) -> list[SandboxRow]:
        """Return the sandboxes that are placed on a node, in the order of creation."""
        return self._tables.placed_on(node_id)

    def lost_on(self, node_id: str) -> list[SandboxRow]:
        """Return the LOST sandboxes that continue if a node returns with them, in any order."""
        rows = (self._tables.sandboxes[key] for key in self._tables.by_state[SandboxState.LOST])
        return [row for row in rows if row.node_id == node_id]

    def allocated(self, node_id: str) -> ResourceAmounts:
        """Return the resources that are allocated to the sandboxes of a node."""
        return self._tables.placed.allocated(node_id)

    def deleted_since(self, at_ms: int, limit: int) -> list[SandboxRow]:
        """Return the sandboxes that were deleted after a time: up to `limit`, the latest first."""
        rows = (self._tables.sandboxes[key] for key in reversed(self._tables.tombstones))
        recent = itertools.takewhile(lambda row: row.end_ms > at_ms, rows)
        return list(itertools.islice(recent, limit))

    def waiting(self) -> Iterator[SandboxRow]:
        """Return an iterator over the sandboxes that wait for a place on a node, in any order."""
        for state in (SandboxState.PENDING, SandboxState.QUEUED):
            for key in self._tables.by_state[state]:
                yield self._tables.sandboxes[key]

    def in_state(self, state: SandboxState) -> list[SandboxRow]:
        """Return the sandboxes that are in a state, in any order."""
        return [self._tables.sandboxes[key] for key in self._tables.by_state[state]]

    @property
    def waiting_count(self) -> int:
        """Number of the sandboxes that wait for a place on a node."""
        by_state = self._tables.by_state
        return len(by_state[SandboxState.PENDING]) + len(by_state[SandboxState.QUEUED])

    def pending(self) -> list[SandboxRow]:
        """Return the sandboxes that wait for a place on a node.

        They are ordered by priority (highest first), then by arrival.
        """
        return sorted(self.waiting(), key=lambda row: (-row.spec.priority, row.create_revision))

    def being_preempted(self) -> list[SandboxRow]:
        """Return the sandboxes that are being stopped or deleted because they were preempted."""
        ending = (*STOPPING_STATES, SandboxState.DELETING)
        return [row for state in ending for row in self.in_state(state) if row.displaced_by]

    def sandboxes(self) -> Iterator[SandboxRow]:
        """Return an iterator over all sandboxes, including tombstones, in the order of creation."""
        return iter(self._tables.sandboxes.values())

    def registry_logins(self, project: str = "") -> list[RegistryLogin]:
        """Return a project's own credentials for image registries, ordered by their addresses.

        Args:
            project: The name of the project; empty for the credentials of the cluster.
        """
        logins = sorted(self._tables.registry_logins.items())
        return [login for (owner, _), login in logins if owner == project]

    def logins_by_project(self) -> dict[str, list[RegistryLogin]]:
        """Return the credentials for image registries of all projects that have some.

        The credentials of the cluster are under the key "".
        """
        by_project: dict[str, list[RegistryLogin]] = {}
        for (project, _), login in sorted(self._tables.registry_logins.items()):
            by_project.setdefault(project, []).append(login)
        return by_project

    def is_answered(self, request_id: str, project: str) -> bool:
        """Return whether a result is stored for a request id of a project."""
        return self.answer_to(request_id, project) is not None

    def answer_to(self, request_id: str, project: str) -> Ok | Refused | None:
        """Return the first answer to a request of a project; None if it has none."""
        known = find_request(self._tables, request_id, project)
        return None if known is None else known.result

    def recorded_fingerprint(self, key: str) -> bytes | None:
        """Return the fingerprint of the applied `Once` with this key; None if there is none."""
        known = self._tables.requests.rows.get(key)
        return None if known is None else known.fingerprint

    @property
    def tokens(self) -> TokenTable:
        """The tokens. Only commands may change them."""
        return self._tables.tokens

    @property
    def joining(self) -> JoinTable:
        """The join tokens and the admissions of agents. Only commands may change them."""
        return self._tables.joining

    def admits(self, name: str, admission: str) -> bool:
        """Return whether a certificate for a node is still valid; see `JoinTable.admits`."""
        tables = self._tables
        return tables.joining.admits(name, admission, tables.instances, tables.now_ms)

    def node_groups(self) -> list[NodeGroupRow]:
        """Return all node groups, ordered by name."""
        return [row for _, row in sorted(self._tables.node_groups.items())]

    def regions(self) -> list[RegionRow]:
        """Return all regions, including this region, ordered by name."""
        rows = (row for row in self._tables.regions.values() if not row.is_gone)
        return sorted(rows, key=lambda row: row.name)

    def region(self, name: str) -> RegionRow | None:
        """Return a region by its name."""
        return next((row for row in self.regions() if row.name == name), None)

    def region_of(self, cluster_id: str) -> RegionRow | None:
        """Return the region with this cluster id; None if there is none, or if it has left."""
        row = self._tables.regions.get(cluster_id)
        return None if row is None or row.is_gone else row

    def regions_with_project_settings(self, project: str) -> list[str]:
        """Return the other regions that have settings of their own for a project."""
        row = self._tables.projects.get(project)
        return [
            region.name
            for region in self.regions()
            if region.cluster_id in self._tables.region_access
            and (row is None or region.cluster_id != row.region)
            and (
                not project
                or self._project_id_in_region(region, project) == self.project_id(project)
            )
        ]

    def has_project_name_conflict(self, region: RegionRow, name: str) -> bool:
        """Return whether the name of a project belongs to another project in a region."""
        return bool(name) and self._project_id_in_region(region, name) not in (
            None,
            self.project_id(name),
        )

    def _project_id_in_region(self, region: RegionRow, project: str) -> str | None:
        """Return the id of the project with this name in `region`; None if there is none."""
        access = self._tables.region_access.get(region.cluster_id)
        return next((p.id for p in access.projects if p.name == project), None) if access else None

    def isolation(self, project: str) -> str:
        """Return the weakest runtime that the sandboxes of a project may have; empty means any."""
        row = self._tables.projects.get(project)
        return "" if row is None else row.isolation

    def allows_region(self, project: str, region: str) -> bool:
        """Return whether a project allows its sandboxes and data in a region."""
        row = self._tables.projects.get(project)
        return row is None or matches(region, row.regions)

    def all_regions(self) -> tuple[RegionRow, ...]:
        """Return the rows of all regions, including regions that have left."""
        return tuple(self._tables.regions.values())

    def region_access(self, cluster_id: str) -> RegionAccess | None:
        """Return this region's copy of the tokens and projects of another region."""
        return self._tables.region_access.get(cluster_id)

    def instance_counts(self) -> dict[str, InstanceCounts]:
        """Return the numbers of nodes of each node group."""
        return node_group_handlers.count_instances(self._tables)

    def instances(self) -> list[InstanceRow]:
        """Return the machines of the node groups, ordered by name."""
        return [row for _, row in sorted(self._tables.instances.items())]

    def instance(self, name: str) -> InstanceRow | None:
        """Return a machine of a node group by its name."""
        return self._tables.instances.get(name)

    @property
    def catalogue(self) -> Catalogue:
        """The saved images and the snapshots, with their copies. Only commands may change them."""
        return self._tables.catalogue

    def only_copies(self) -> OnlyCopies:
        """Return an index of the data that only one node has. Examines all nodes and volumes."""
        return OnlyCopies(self._tables)

    @property
    def histories(self) -> HistoryTable:
        """The histories of sandboxes, and their logs. Only commands may change them."""
        return self._tables.histories

    def volumes(self) -> list[VolumeRow]:
        """Return all volumes, ordered by name."""
        return [row for _, row in sorted(self._tables.volumes.items())]

    def volume(self, name: str) -> VolumeRow | None:
        """Return a volume by its name."""
        return self._tables.volumes.get(name)

    def moves(self) -> list[MoveRow]:
        """Return the moves that have begun and not ended."""
        return list(self._tables.moves.values())

    def move(self, move_id: str) -> MoveRow | None:
        """Return one of `moves` by its id."""
        return self._tables.moves.get(move_id)

    def secrets(self) -> list[SecretRow]:
        """Return all secrets, ordered by name. Only agents may get their values."""
        return [row for _, row in sorted(self._tables.secrets.items())]

    def secret(self, name: str) -> SecretRow | None:
        """Return a secret by its name."""
        return self._tables.secrets.get(name)

    @property
    def usage(self) -> UsageTable:
        """The resource usage of each project. Only commands may change it."""
        return self._tables.usage

    def sandboxes_with(self, volume: str) -> list[SandboxRow]:
        """Return the sandboxes that use a volume and are not DELETED, in the order of creation."""
        return volume_handlers.users(self._tables, volume)

    def changes_since(self, revision: int, limit: int = PAGE_SIZE_MAX) -> list[Event]:
        """Return the first `limit` changes after a revision, in order; empty if there are none yet.

        To continue, pass the revision of the last change.

        Raises:
            CompactedError: These changes are no longer kept; list the sandboxes again.
        """
        return self._tables.ring.since(revision, limit)

    # ── Snapshots ────────────────────────────────────────────────────────────────────────────

    def snapshot_view(self) -> SnapshotView:
        """Return all rows at this moment. Rows are immutable, so this takes only milliseconds."""
        return view_of(self._tables, self.applied_index)

    @classmethod
    def from_snapshot(cls, chunks: Iterable[bytes]) -> Machine:
        """Restore a machine from a snapshot.

        Raises:
            SnapshotError: The data is incomplete, corrupt, or has a newer format.
        """
        view = decode_snapshot(chunks)
        machine = cls()
        machine.applied_index = view.index
        machine._tables = load_tables(view)
        return machine
