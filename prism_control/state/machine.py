"""The replicated state machine: the same log gives the same state and results on every member.

Texts count, too. The messages in rows and in `Refused` are part of the replicated state, and
members of different releases apply the same log. So a new message that is written during `apply`
needs a new command version (docs/adr/0023).
"""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from prism_common.errors import AmbiguousError, NotFoundError
from prism_common.limits import PAGE_SIZE_MAX
from prism_common.regions import matches
from prism_control.state import (
    commands,
    node_group_handlers,
    node_handlers,
    placement_handlers,
    project_handlers,
    region_handlers,
    sandbox_handlers,
    secret_handlers,
    volume_handlers,
)
from prism_control.state.commands import Command, Proposal
from prism_control.state.events import Event
from prism_control.state.model import (
    NodeRow,
    RegistryLogin,
    ResourceAmounts,
    SandboxRow,
    SandboxState,
    Spec,
)
from prism_control.state.node_groups import (
    ChangeInstances,
    InstanceCounts,
    InstanceRow,
    NodeGroupRow,
    PutNodeGroup,
    RemoveNodeGroup,
)
from prism_control.state.projects import (
    NO_QUOTA,
    WEIGHT_DEFAULT,
    CreateProject,
    DeleteProject,
    ProjectAmounts,
    ProjectRow,
    Quota,
    UpdateProject,
    count_devices,
)
from prism_control.state.regions import (
    LeaveRegions,
    PassOn,
    PutRegions,
    RegionAccess,
    RegionRow,
    SetRegionUse,
)
from prism_control.state.results import (
    Created,
    GroupOk,
    Ok,
    RefusalKind,
    Refused,
    RequestRow,
    Result,
)
from prism_control.state.search import ALL_SANDBOXES, SandboxFilter
from prism_control.state.secrets import (
    TICKET_KEY,
    PutSecret,
    ReencryptSecret,
    RemoveSecret,
    SecretRow,
)
from prism_control.state.snapshot import SnapshotView, decode_snapshot, encode_snapshot
from prism_control.state.tables import Tables
from prism_control.state.tokens import PutToken, RemoveToken, TokenTable
from prism_control.state.usage import RecordUsage, UsageTable
from prism_control.state.volumes import CreateVolume, RemoveVolume, VolumeRow

_Handler = Callable[[Tables, Any], Result]

#: Commands of users. A repeated request id returns the first result. Append new commands at the
#: end, because `_KIND_BYTES` depends on the order.
_USER_HANDLERS: Final[dict[type, Callable[[Tables, Any], Ok | Refused]]] = {
    commands.CreateSandbox: sandbox_handlers.create,
    commands.DeleteSandbox: sandbox_handlers.delete,
    commands.StopSandbox: sandbox_handlers.stop,
    commands.StartSandbox: sandbox_handlers.start,
    commands.UpdateSandbox: sandbox_handlers.update,
    commands.PauseSandbox: sandbox_handlers.pause,
    commands.ResumeSandbox: sandbox_handlers.resume,
    PassOn: region_handlers.pass_on,
}
#: Appended to the fingerprint of a request, so that it differs between types of commands.
_KIND_BYTES: Final = {kind: bytes([number]) for number, kind in enumerate(_USER_HANDLERS)}
_KIND_BYTES[PassOn] = _KIND_BYTES[commands.CreateSandbox]  # both answer the same request
#: Refusals that are not stored for a request id.
_TEMPORARY: Final = frozenset({RefusalKind.QUOTA_EXCEEDED, RefusalKind.NO_CAPACITY})
#: Commands without a request id. Repeating them is harmless.
_OTHER_HANDLERS: Final[dict[type, _Handler]] = {
    commands.AssignSandboxes: placement_handlers.assign,
    commands.ExpireSandboxes: sandbox_handlers.expire,
    commands.ReportSandboxes: node_handlers.report,
    commands.RegisterNode: node_handlers.register,
    commands.SuspectNode: node_handlers.suspect,
    commands.LoseNode: node_handlers.lose,
    commands.ReviveNode: node_handlers.revive,
    commands.CordonNode: node_handlers.cordon,
    commands.DrainNode: node_handlers.drain,
    commands.RemoveNode: node_handlers.forget,
    commands.MoveSandboxes: node_handlers.move,
    commands.RaiseVersion: node_handlers.raise_version,
    commands.SetNodeImages: node_handlers.set_images,
    commands.SetRegistryLogin: secret_handlers.set_login,
    commands.RemoveRegistryLogin: secret_handlers.remove_login,
    PutToken: project_handlers.put_token,
    RemoveToken: lambda tables, item: tables.tokens.remove(item),
    CreateProject: project_handlers.create_project,
    UpdateProject: project_handlers.update_project,
    DeleteProject: project_handlers.delete_project,
    PutNodeGroup: node_group_handlers.put,
    RemoveNodeGroup: node_group_handlers.remove,
    ChangeInstances: node_group_handlers.change,
    PutRegions: region_handlers.put,
    RegionAccess: region_handlers.set_access,
    SetRegionUse: region_handlers.set_use,
    LeaveRegions: region_handlers.leave,
    CreateVolume: volume_handlers.create,
    RemoveVolume: volume_handlers.remove,
    PutSecret: secret_handlers.put,
    RemoveSecret: secret_handlers.remove,
    ReencryptSecret: secret_handlers.reencrypt,
    RecordUsage: lambda tables, item: tables.usage.record(item, tables.now_ms),
}
#: The lists of clients that these commands change.
_LISTS: Final[dict[type, str]] = {
    commands.RegisterNode: "images",
    commands.LoseNode: "images",
    commands.ReviveNode: "images",
    commands.SetNodeImages: "images",
    PutToken: "tokens",
    RemoveToken: "tokens",
    CreateProject: "projects",
    UpdateProject: "projects",
    DeleteProject: "projects",
    PutRegions: "projects",
    RegionAccess: "projects",
    LeaveRegions: "projects",
    CreateVolume: "volumes",
    RemoveVolume: "volumes",
}
#: Stop counting the sandboxes that match a prefix at this number.
_MATCHES_MAX: Final = 1000
#: Number of old rows that one `apply` may remove in addition to twice the number that it adds, so
#: that old rows are removed in small steps.
_COMPACT_MIN: Final = 64


class Machine:
    """The replicated state: sandboxes, nodes and answered request ids.

    Not thread-safe: read it only in the event loop that applies entries. Other threads may use the
    result of `snapshot_view`.
    """

    def __init__(self) -> None:
        #: Index of the last applied entry.
        self.applied_index = 0
        #: By the name of a list: the index of the last entry that has changed it. It is not part of
        #: the replicated state, so a machine from a snapshot begins with none.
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
        results = tuple([self._execute(item) for item in proposal.items])
        tables.ring.extend(events)
        tables.compact(_COMPACT_MIN + 2 * (len(events) + len(results)))
        return results, events

    def advance(self, index: int) -> None:
        """Record that an entry without commands is applied, such as a NOOP or a configuration."""
        if index <= self.applied_index:
            raise ValueError(f"entry {index} comes after entry {self.applied_index}")
        self.applied_index = index

    def _execute(self, item: Command) -> Result:
        tables, kind = self._tables, type(item)
        handler = _USER_HANDLERS.get(kind)
        if isinstance(item, commands.CreateGroup):
            return self._create_group(item)
        if handler is None:
            if kind in _LISTS:
                self.list_changes[_LISTS[kind]] = self.applied_index
            return _OTHER_HANDLERS[kind](tables, item)
        request_id: str = item.request_id  # type: ignore[union-attr]  # all of _USERS have one
        if not request_id:
            return handler(tables, item)
        key = request_id
        project: str = item.project  # type: ignore[union-attr]  # all of _USERS have one
        if project:
            index = tables.project_indexes.get(project)
            if index is None:
                return handler(tables, item)  # refuses it
            key = index.request_prefix + request_id
        # A stop and a delete of the same sandbox have equal fingerprints, so the command type is
        # appended.
        fingerprint: bytes = item.fingerprint + _KIND_BYTES[kind]  # type: ignore[union-attr]
        known = tables.requests.get(key)
        if known is None:
            result = handler(tables, item)
            if isinstance(result, Refused) and result.kind in _TEMPORARY:
                return result  # a repeated request may succeed when something was deleted
            answer: Ok | Refused | Created = result
            if kind is commands.CreateSandbox and isinstance(result, Ok):
                answer = Created.of(result.sandbox)
            tables.add_request(RequestRow(key, fingerprint, tables.now_ms, answer))
            return result
        if known.fingerprint == fingerprint:
            return known.result
        return Refused(
            RefusalKind.REQUEST_ID_REUSED,
            f"the request_id {request_id!r} was used before for another request: make a new one "
            "for each request, and repeat one only with the same contents",
            "request_id",
        )

    def _create_group(self, item: commands.CreateGroup) -> GroupOk | Refused:
        creates = item.creates
        results: Sequence[Result]
        repeated = [each for each in creates if self.is_answered(each.request_id, item.project)]
        if repeated or len({each.request_id for each in creates}) < len(creates):
            results = [self._execute(each) for each in repeated]
            if len(repeated) < len(creates):
                text = "each sandbox of a group needs a new request_id, unless all are repeated"
                results = [*results, Refused(RefusalKind.REQUEST_ID_REUSED, text, "request_id")]
        else:
            results = sandbox_handlers.create_all(self._tables, creates)
            for create, result in zip(creates, results, strict=False):
                if isinstance(result, Ok):
                    self._remember(create, result)
        refused = next((each for each in results if isinstance(each, Refused)), None)
        return refused or GroupOk(tuple(each.sandbox for each in results if isinstance(each, Ok)))

    def _remember(self, create: commands.CreateSandbox, result: Ok) -> None:
        """Keep the answer to a create for a client that repeats it."""
        prefix = self._tables.project_indexes[create.project].request_prefix
        fingerprint = create.fingerprint + _KIND_BYTES[commands.CreateSandbox]
        answer = Created.of(result.sandbox)
        self._tables.add_request(
            RequestRow(prefix + create.request_id, fingerprint, self._tables.now_ms, answer)
        )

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
        """Number of sandboxes by state. DELETED counts the tombstones that are still kept."""
        return {state: len(self._tables.by_state[state]) for state in SandboxState}

    def sandbox(self, reference: str, project: str = "") -> SandboxRow | None:
        """Return a sandbox of a project by id (also if DELETED), or by exact name if it is not."""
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
        """Return the weight of a project; that of an unknown one is the default."""
        row = self._tables.projects.get(project)
        return WEIGHT_DEFAULT if row is None else row.weight

    @property
    def has_other_projects(self) -> bool:
        """Whether there are projects besides the default one."""
        return len(self._tables.project_indexes) > 1

    def has_project(self, name: str) -> bool:
        """Whether there is a project with this name; always true for the default project."""
        return name in self._tables.project_indexes

    def project_revision(self, name: str) -> int:
        """Return the revision at which a project was created; 0 for the default project."""
        row = self._tables.projects.get(name)
        return row.create_revision if row is not None and name else 0

    def image_owner(self, project: str) -> str:
        """Return the owner of the images, snapshots and logins of a project, for `add_owner`.

        It has the revision of the project, because a later project of the same name may belong to
        other people. An unknown project has no images.
        """
        return f"{project}.{self.project_revision(project)}" if project else ""

    def creates_per_second(self, project: str) -> int:
        """Return how many sandboxes a project may create per second; 0: no limit."""
        index = self._tables.project_indexes.get(project)
        return 0 if index is None else index.quota.creates_per_second

    def project_amounts(self, count_max: int) -> list[tuple[str, ProjectAmounts, Quota]]:
        """Return what the projects use, and their quotas. Any thread may call this.

        Above `count_max` projects, the youngest ones are summed up, with the name "(others)".
        """
        return project_handlers.sum_projects(self._tables, count_max)

    def quota_refusal(
        self, project: str, spec: Spec, others: Iterable[Spec] = (), *, in_use: bool = True
    ) -> Refused | None:
        """Return why the quota of a project has no room for a sandbox now; None if it has.

        Args:
            project: Name of the project.
            spec: The sandbox's spec.
            others: Sandboxes that will exist before this one.
            in_use: Whether to count the sandboxes that exist.
        """
        index = self._tables.project_indexes.get(project)
        if index is None or index.quota is NO_QUOTA:
            return None
        used = self._tables.used_everywhere(project) if in_use else ProjectAmounts()
        for other in others:
            used = ProjectAmounts(
                used.sandboxes + 1,
                used.cpu_millicores + other.cpu_millicores,
                used.memory_bytes + other.memory_bytes,
                used.disk_bytes + other.disk_bytes,
                used.devices + count_devices(other),
            )
        refused = project_handlers.check_quota(index.quota, used, project, spec, None)
        if refused is None and in_use and spec.volumes:
            refused = volume_handlers.check_missing(self._tables, index, project, spec)
        return refused

    def used_by_project(self, name: str) -> ProjectAmounts:
        """Return what a project uses of its quota in this region."""
        index = self._tables.project_indexes.get(name)
        return ProjectAmounts() if index is None else index.used

    def used_elsewhere(self, name: str) -> ProjectAmounts:
        """Return what a project uses of its quota in the other regions."""
        return self._tables.used_elsewhere.get(name, ProjectAmounts())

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
        found = self._tables.with_prefix(reference, project, _MATCHES_MAX)
        return self._tables.sandboxes[_single_match("sandbox", reference, found)]

    def find_node(self, reference: str) -> NodeRow:
        """Return a node by id, name, or a unique prefix of either.

        Raises:
            NotFoundError: No node matches.
            AmbiguousError: Several nodes match.
        """
        node = self._tables.node(reference)
        if node is not None:
            return node
        found = {
            row.id
            for row in self._tables.nodes.values()
            if row.name.startswith(reference) or row.id.startswith(reference)
        }
        return self._tables.nodes[_single_match("node", reference, found)]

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
            wanted: Which sandboxes. DELETED ones are left out, unless the filter has this state.
            newest_first: Whether to return them in the opposite order.

        Returns:
            The rows, and `after` for the next page; 0 if this is the last page.
        """
        limit = max(1, min(limit, PAGE_SIZE_MAX))
        return self._tables.page(after, limit, wanted, newest_first=newest_first)

    def nodes(self) -> list[NodeRow]:
        """Return all nodes, ordered by name."""
        return [self._tables.nodes[key] for _, key in sorted(self._tables.node_names.items())]

    def sandboxes_on(self, node_id: str) -> list[SandboxRow]:
        """Return the sandboxes that are placed on a node, in the order of creation."""
        return self._tables.placed_on(node_id)

    def allocated(self, node_id: str) -> ResourceAmounts:
        """Return the resources that are allocated to the sandboxes of a node."""
        return self._tables.allocated(node_id)

    def in_private_networks(self) -> list[SandboxRow]:
        """Return the placed sandboxes that have a private network."""
        networks = self._tables.private_networks.values()
        return [self._tables.sandboxes[key] for members in networks for key in members]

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

    @property
    def waiting_count(self) -> int:
        """Number of the sandboxes that wait for a place on a node."""
        by_state = self._tables.by_state
        return len(by_state[SandboxState.PENDING]) + len(by_state[SandboxState.QUEUED])

    def pending(self) -> list[SandboxRow]:
        """Return the sandboxes that wait for a place on a node.

        They are ordered by priority (highest first), then by arrival.
        """
        return sorted(self.waiting(), key=_queue_order)

    def giving_way(self) -> list[SandboxRow]:
        """Return the sandboxes that are ending because others take their places."""
        tables = self._tables
        ending = (*tables.by_state[SandboxState.STOPPING], *tables.by_state[SandboxState.DELETING])
        return [row for key in ending if (row := tables.sandboxes[key]).displaced_by]

    def sandboxes(self) -> Iterator[SandboxRow]:
        """Return an iterator over all sandboxes, including tombstones, in the order of creation."""
        return iter(self._tables.sandboxes.values())

    def registry_logins(self, project: str = "") -> list[RegistryLogin]:
        """Return a project's own credentials for image registries, ordered by their addresses.

        Args:
            project: Its name; empty: the credentials of the cluster.
        """
        logins = sorted(self._tables.registry_logins.items())
        return [login for (owner, _), login in logins if owner == project]

    def logins_by_project(self) -> dict[str, list[RegistryLogin]]:
        """Return the credentials for image registries of all projects that have some.

        Those of the cluster have the name "".
        """
        found: dict[str, list[RegistryLogin]] = {}
        for (project, _), login in sorted(self._tables.registry_logins.items()):
            found.setdefault(project, []).append(login)
        return found

    def is_answered(self, request_id: str, project: str) -> bool:
        """Return whether a request of a project has its answer, which a repeated one gets too."""
        return self.answer_to(request_id, project) is not None

    def answer_to(self, request_id: str, project: str) -> Ok | Refused | None:
        """Return the first answer to a request of a project; None if it has none."""
        index = self._tables.project_indexes.get(project)
        known = index and self._tables.requests.get(index.request_prefix + request_id)
        return known.result if known else None

    @property
    def tokens(self) -> TokenTable:
        """The tokens. Only commands may change them."""
        return self._tables.tokens

    def node_groups(self) -> list[NodeGroupRow]:
        """Return all node groups, ordered by name."""
        return [row for _, row in sorted(self._tables.node_groups.items())]

    def regions(self) -> list[RegionRow]:
        """Return the regions, also this one, ordered by name."""
        rows = (row for row in self._tables.regions.values() if not row.is_gone)
        return sorted(rows, key=lambda row: row.name)

    def region(self, name: str) -> RegionRow | None:
        """Return a region by its name."""
        return next((row for row in self.regions() if row.name == name), None)

    def region_of(self, cluster_id: str) -> RegionRow | None:
        """Return the region that a cluster is; None if it is none, or has left."""
        row = self._tables.regions.get(cluster_id)
        return None if row is None or row.is_gone else row

    def namesakes(self, project: str) -> list[str]:
        """Return the other regions that have settings of their own for a project."""
        row, copies = self._tables.projects.get(project), self._tables.region_access
        return [
            region.name
            for region in self.regions()
            if region.cluster_id in copies
            and (row is None or region.cluster_id != row.region)
            and (not project or any(p.name == project for p in copies[region.cluster_id].projects))
        ]

    def may_be_in(self, project: str, region: str) -> bool:
        """Return whether the sandboxes and the data of a project may be in a region."""
        row = self._tables.projects.get(project)
        return row is None or matches(region, row.regions)

    def all_regions(self) -> tuple[RegionRow, ...]:
        """Return the rows of all regions, also of those that have left."""
        return tuple(self._tables.regions.values())

    def region_access(self, cluster_id: str) -> RegionAccess | None:
        """Return what is accepted of another region."""
        return self._tables.region_access.get(cluster_id)

    def instance_counts(self) -> dict[str, InstanceCounts]:
        """Return the numbers of nodes of each node group."""
        return node_group_handlers.count_instances(self._tables)

    def instances(self) -> list[InstanceRow]:
        """Return the machines of the node groups, ordered by name."""
        return [row for _, row in sorted(self._tables.instances.items())]

    def volumes(self) -> list[VolumeRow]:
        """Return all volumes, ordered by name."""
        return [row for _, row in sorted(self._tables.volumes.items())]

    def volume(self, name: str) -> VolumeRow | None:
        """Return a volume by its name."""
        return self._tables.volumes.get(name)

    def secrets(self) -> list[SecretRow]:
        """Return all secrets, ordered by name. Only agents may get their values."""
        return [row for _, row in sorted(self._tables.secrets.items())]

    def secret(self, name: str) -> SecretRow | None:
        """Return a secret by its name."""
        return self._tables.secrets.get(name)

    @property
    def ticket_key(self) -> bytes:
        """The key for tickets; empty until the first one is created, and after a restore."""
        row = self._tables.secrets.get(TICKET_KEY)
        return b"" if row is None else row.value.encode()

    @property
    def usage(self) -> UsageTable:
        """What the sandboxes of projects have used. Only commands may change it."""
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
        """Return all rows at this moment. Rows are immutable, so this takes only milliseconds.

        The rows are in tuples instead of lists. Python's garbage collector examines such a tuple
        once, which takes about 10 ms for 100,000 rows, and then ignores it, because it cannot be
        part of a cycle.
        """
        tables = self._tables
        return SnapshotView(
            self.applied_index,
            tables.revision,
            tables.now_ms,
            tuple(tables.sandboxes.values()),
            tuple(tables.nodes.values()),
            tuple(tables.requests.values()),
            tables.command_version,
            tuple(tables.registry_logins.values()),
            access=tables.tokens.save(),
            projects=tuple(tables.projects.values()),
            volumes=tuple(tables.volumes.values()),
            secrets=tuple(tables.secrets.values()),
            usage=tables.usage.rows(),
            node_totals=tuple(tables.usage.totals.values()),
            node_groups=tuple(tables.node_groups.values()),
            instances=tuple(tables.instances.values()),
            regions=tuple(tables.regions.values()),
            region_access=tuple(tables.region_access.values()),
        )

    @classmethod
    def from_snapshot(cls, chunks: Iterable[bytes]) -> Machine:
        """Restore a machine from a snapshot.

        Raises:
            SnapshotError: The data is incomplete, corrupt, or has a newer format.
        """
        view = decode_snapshot(chunks)
        machine = cls()
        machine.applied_index = view.index
        machine._tables = Tables(view.revision, view.now_ms, view.command_version)
        machine._tables.load(view)
        return machine

    def digest(self) -> str:
        """Return a digest of the replicated state; it is equal on members at the same index."""
        digest = hashlib.blake2b(digest_size=16)
        for chunk in encode_snapshot(self.snapshot_view()):
            digest.update(chunk)
        return digest.hexdigest()


def _queue_order(row: SandboxRow) -> tuple[int, int]:
    return -row.spec.priority, row.create_revision


def _single_match(noun: str, reference: str, found: set[str]) -> str:
    """Return the only id in `found`.

    Raises:
        NotFoundError: `found` is empty.
        AmbiguousError: `found` has several ids.
    """
    if not found or not reference:
        raise NotFoundError(f"no {noun} {reference!r}", field=noun)
    if len(found) > 1:
        count = (
            f"{len(found)} match" if len(found) < _MATCHES_MAX else f"{_MATCHES_MAX} or more match"
        )
        raise AmbiguousError(f"{reference!r} is the prefix of more than one {noun}: {count}")
    return found.pop()
