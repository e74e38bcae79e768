"""Commands with default values, and a state machine that checks its invariants, for tests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from prism.sandbox.v1 import sandbox_pb2

from prism_contract.image_names import SNAPSHOT, split_owner
from prism_control.state import commands as c
from prism_control.state.catalogue import Status
from prism_control.state.events import Event
from prism_control.state.machine import Machine
from prism_control.state.model import (
    REFUSALS_MAX,
    ObservedState,
    PlacementRefusal,
    SandboxRow,
    SandboxState,
    held_resources,
    is_placed,
    pins_of,
)
from prism_control.state.nodes import Inventory, NodeState, ReportedObject, RuntimeRow
from prism_control.state.objects import (
    SANDBOX_OWNED_KINDS,
    BeginSave,
    FinishSave,
    Kind,
    RemoveNames,
    SavedRow,
)
from prism_control.state.projects import NO_QUOTA, CreateProject, ProjectAmounts
from prism_control.state.results import Applied, Result
from prism_control.state.snapshot import encode_snapshot
from prism_control.state.specs import OnPreemption, ResourceAmounts, Spec, counts
from prism_control.state.stored import BeginUpload, FinishUpload, Folder, StoredCopy
from prism_daemon_base.capabilities import Capability
from prism_daemon_base.objects import object_reference

MIB = 1024 * 1024
SERIES = "0123456789ab"
#: The runtimes of a node that can mount volumes.
WITH_VOLUMES = (RuntimeRow("fake", True, capabilities=(Capability.VOLUMES.value,)),)


def spec(**changes: Any) -> Spec:
    values: dict[str, Any] = {
        "image": "host",
        "cpu_millicores": 500,
        "memory_bytes": 256 * MIB,
        "disk_bytes": 256 * MIB,
        "processes_max": 128,
    }
    return Spec(**(values | changes))


def refused_by_all_nodes(keys: Iterable[str]) -> c.AssignSandboxes:
    """Return the explanation that waiting sandboxes get in a large cluster that is full."""
    reason = "needs 1024 MiB of memory, but only 512 MiB of 65536 MiB are free"
    refusal = PlacementRefusal("nd-0123456789abcdef", "workers-01234567", reason)
    explanation = c.Explanation(tuple(keys), "waiting for a node", (refusal,) * REFUSALS_MAX)
    return c.AssignSandboxes(explanations=(explanation,))


def with_env(size: int, name: str = "A") -> bytes:
    """Return `Spec.for_agent` with an environment variable of this size."""
    return sandbox_pb2.SandboxSpec(env={name: "x" * size}).SerializeToString()


def register(node_id: str = "n1", **changes: Any) -> c.RegisterNode:
    values: dict[str, Any] = {
        "node_id": node_id,
        "name": f"name-{node_id}",
        "incarnation": "i1",
        "address": f"{node_id}.example:7117",
        "capacity": ResourceAmounts(4000, 2048 * MIB, 4096 * MIB, 8),
        "runtimes": (RuntimeRow("fake", True, capabilities=(Capability.DEVICES.value,)),),
        "labels": (),
        "version": "0.1.0",
        "lease_ms": 15_000,
        "heartbeat_ms": 1000,
    }
    return c.RegisterNode(**(values | changes))


def create(sandbox_id: str = "s1", request_id: str = "", **changes: Any) -> c.CreateSandbox:
    name = changes.pop("name", f"name-{sandbox_id}")
    project = changes.pop("project", "")
    return c.CreateSandbox(request_id, b"f", sandbox_id, name, spec(**changes), project)


def reports(*items: c.Report, node_id: str = "n1", incarnation: str = "i1") -> c.ReportSandboxes:
    return c.ReportSandboxes(node_id, incarnation, items)


def report(state: ObservedState, sandbox_id: str = "s1", **changes: Any) -> c.Report:
    return c.Report(sandbox_id, changes.pop("placed_epoch", 1), state, **changes)


class Driver:
    """A state machine with its log. It checks all invariants after each step."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.log: list[c.Proposal] = []
        self.now_ms = 1_000_000
        self.events: list[Event] = []

    def run(self, *items: c.Command, after_ms: int = 0) -> tuple[Result, ...]:
        self.now_ms += after_ms
        proposal = c.Proposal(self.now_ms, items)
        self.log.append(proposal)
        results, self.events = self.machine.apply(len(self.log), c.encode(proposal))
        check(self.machine)
        return results

    def run_one(self, item: c.Command, after_ms: int = 0) -> Any:
        (result,) = self.run(item, after_ms=after_ms)
        return result

    def sandbox(self, reference: str = "s1") -> SandboxRow:
        row = self.machine.sandbox(reference) or self.machine.sandbox_by_id(reference)
        assert row is not None
        return row

    def place(self, sandbox_id: str = "s1", node_id: str = "n1") -> Any:
        epoch = self.sandbox(sandbox_id).epoch
        return self.run_one(c.AssignSandboxes((c.Placement(sandbox_id, epoch, node_id),)))

    def report(self, state: ObservedState, sandbox_id: str = "s1", **changes: Any) -> Any:
        row = self.sandbox(sandbox_id)
        changes = {"placed_epoch": row.placed_epoch, "epoch": row.epoch} | changes
        return self.run_one(reports(report(state, sandbox_id, **changes), node_id=row.node_id))

    def add_owners(self, *owners: str) -> None:
        """Create the projects of owners such as `a.1`."""
        for name, key in (each.split(".") for each in owners):
            self.run(CreateProject("", name, NO_QUOTA, 1, project_id=f"pj-{key}"))

    def begin_save(self, name: str, *, of: str = "", base: str = "", **changes: Any) -> FinishSave:
        """Take a lease for the sandbox `of`. `base` is the digest of the image of a snapshot."""
        lease = self.run_one(BeginSave(SERIES, "a call", of)).lease
        owner = split_owner(name)[0]
        is_snapshot = name.startswith(SNAPSHOT)
        values = {"kind": Kind.SNAPSHOT if is_snapshot else Kind.IMAGE, "id": f"id-{lease}"}
        reference = object_reference(owner, lease, is_snapshot=is_snapshot)
        row = SavedRow(reference, name, **(values | changes))
        image = SavedRow(
            object_reference(owner, lease, 1), "base:1", Kind.BASE, base, is_named=False
        )
        return FinishSave(lease, (row,), image if base else None)

    def save(self, name: str, *node_ids: str, **changes: Any) -> SavedRow:
        """Add an object, which some nodes report."""
        command = self.begin_save(name, **changes)
        assert self.run_one(command) == Applied()
        for node_id in node_ids:
            self.hold(node_id, command.rows[0].reference)
        return self.machine.catalogue.rows[command.rows[0].reference]

    def hold(self, node_id: str, *references: str, is_partial: bool = False) -> None:
        """Let a node report more objects."""
        items = dict(self.machine.catalogue.reported(node_id))
        items |= {each: ReportedObject(each, is_partial) for each in references}
        self.run(c.SetNodeImages(node_id, "i1", (), Inventory(tuple(items.values()))))

    def upload(self, row: SavedRow, store: str = "s", **changes: Any) -> None:
        """Give an object a copy in the object store, in a folder with the object's name."""
        folder = Folder(row.name, store, row.reference)
        self.run(BeginUpload(folder), FinishUpload(StoredCopy(folder, **changes)))

    def remove(self, *rows: SavedRow) -> Any:
        return self.run_one(RemoveNames(tuple(row.reference for row in rows)))

    def create_in_state(
        self, state: SandboxState, sandbox_id: str = "s1", **changes: Any
    ) -> SandboxRow:
        """Create a sandbox and bring it into a state on node n1."""
        if self.machine.node("n1") is None:
            self.run(register())
        if state is SandboxState.STOPPING_TO_RESCHEDULE:
            changes["on_preemption"] = OnPreemption.REQUEUE
        self.run(create(sandbox_id, **changes))
        steps = {
            SandboxState.PENDING: (),
            SandboxState.SCHEDULED: ("place",),
            SandboxState.STARTING: ("place", ObservedState.STARTING),
            SandboxState.READY: ("place", ObservedState.READY),
            SandboxState.STOPPING: ("place", ObservedState.READY, ObservedState.STOPPING),
            SandboxState.STOPPING_TO_QUEUE: ("place", ObservedState.READY, "preempt"),
            SandboxState.STOPPING_TO_RESCHEDULE: ("place", ObservedState.READY, "preempt"),
            SandboxState.SAVING: ("place", "save"),
            SandboxState.SAVING_TO_QUEUE: ("place", "save", "resume"),
            SandboxState.STOPPED: ("place", ObservedState.READY, ObservedState.STOPPED),
            SandboxState.QUEUED: ("place", ObservedState.READY, "preempt", ObservedState.STOPPED),
            SandboxState.SAVED: ("place", ObservedState.READY, ObservedState.SAVED),
            SandboxState.FAILED: ("place", ObservedState.FAILED),
            SandboxState.LOST: ("place", ObservedState.READY, "lose"),
            SandboxState.DELETING: ("place", ObservedState.READY, "delete"),
            SandboxState.DELETED: ("place", ObservedState.READY, ObservedState.DELETED),
        }
        for step in steps[state]:
            if step == "place":
                self.place(sandbox_id)
            elif step == "delete":
                self.run(c.DeleteSandbox("", b"", sandbox_id, grace_ms=5000))
            elif step == "preempt":
                self.run(create("winner", priority=1000))
                self.run(
                    c.AssignSandboxes(preemptions=(c.Preemption("winner", 1, "n1", (sandbox_id,)),))
                )
            elif step == "save":
                self.report(ObservedState.READY, sandbox_id, memory_format="k")
                self.run(c.PauseSandbox("", b"", sandbox_id, to_disk=True))
            elif step == "resume":
                self.run(c.ResumeSandbox("", b"", sandbox_id))
            elif step == "lose":
                self.run(c.LoseNode("n1", "i1", self.now_ms - 5))
            else:
                self.report(step, sandbox_id)
        row = self.sandbox(sandbox_id)
        assert row.state is state
        return row


def restored(machine: Machine) -> Machine:
    """Return the machine of another member that has loaded a snapshot of this one."""
    copy = Machine.from_snapshot(encode_snapshot(machine.snapshot_view()))
    assert copy.snapshot_view() == machine.snapshot_view()
    check(copy)
    return copy


def check(machine: Machine) -> None:
    """Check the invariants that must hold after each applied entry."""
    rows = list(machine.sandboxes())
    live = [row for row in rows if row.state is not SandboxState.DELETED]
    names = {(row.project, row.name) for row in live}
    assert len(names) == len(live), "two live sandboxes of a project have one name"
    assert machine.sandbox_count == len(live)
    for row in live:
        assert machine.sandbox(row.id, row.project) is row
        named = machine.sandbox(row.name, row.project)
        assert named is row or (named is not None and named.id == row.name)
    for name in {"", *(row.name for row in machine.projects())}:
        own = [row for row in live if row.project == name]
        specs = [row.spec for row in own if row.state is not SandboxState.SAVED]
        saved = [row.spec for row in own if row.state is SandboxState.SAVED]
        volumes = [row for row in machine.volumes() if row.name.rpartition("/")[0] == name]
        assert machine.used_by_project(name) == ProjectAmounts(
            len(own),
            sum(each.cpu_millicores for each in specs),
            sum(each.memory_bytes for each in specs),
            sum(each.disk_bytes for each in specs)
            + sum(each.disk_bytes + each.memory_bytes for each in saved)
            + sum(each.size_bytes for each in volumes),
            sum(count for each in specs for _, count in each.devices),
            len(volumes),
        )
    assert +Counter(machine.counts) == Counter(row.state.public for row in rows)
    assert [row.create_revision for row in rows] == sorted(row.create_revision for row in rows)
    assert {row.id for row in machine.pending()} == {
        row.id for row in rows if row.state in (SandboxState.PENDING, SandboxState.QUEUED)
    }
    revisions = [row.revision for row in rows] + [node.revision for node in machine.nodes()]
    assert len(set(revisions)) == len(revisions)
    assert all(revision <= machine.revision for revision in revisions)
    _check_nodes(machine, rows)
    if machine.catalogue.series:
        _check_objects(machine, rows)


def _check_objects(machine: Machine, sandboxes: Iterable[SandboxRow]) -> None:
    catalogue = machine.catalogue
    pins = {each for row in sandboxes for each in pins_of(row)}
    pins |= {lease.pin for lease in catalogue.leases.values()}
    pins |= {reference for lease in catalogue.leases.values() for reference in lease.mounted}
    pins |= {reference for row in catalogue.rows.values() for reference in row.pins}
    histories = machine.histories
    pins |= {it for row in histories.rows.values() for it in (row.base, row.origin[1], *row.pins)}
    pins |= {it.pin for log in histories.logs.rows.values() for it in log.images}
    pins |= {it.reference for it in histories.archive.pins.values()}
    needed = pins | {row.parent for row in catalogue.rows.values()}
    assert Status.TOMBSTONE not in map(catalogue.status, needed), "a needed object was removed"
    for row in catalogue.rows.values():
        assert catalogue.is_pinned(row) == (row.reference in pins)
        assert (catalogue.named(row.name) is row) == row.is_named
        assert row.reference in needed or (row.is_named and row.kind not in SANDBOX_OWNED_KINDS)


def _check_nodes(machine: Machine, rows: Iterable[SandboxRow]) -> None:
    nodes = {node.id: node for node in machine.nodes()}
    assert len({node.name for node in nodes.values()}) == len(nodes)
    by_node: dict[str, list[SandboxRow]] = {}
    for row in rows:
        if is_placed(row):
            assert row.node_id in nodes, "a sandbox is placed on a node that was removed"
            by_node.setdefault(row.node_id, []).append(row)
        elif row.state is SandboxState.PENDING:
            assert not row.node_id
    for node in nodes.values():
        placed = by_node.get(node.id, [])
        assert machine.sandboxes_on(node.id) == placed
        assert machine.allocated(node.id) == total(held_resources(row) for row in placed)
        if node.state is NodeState.LOST:
            assert not placed, "a LOST node still has sandboxes"


def total(amounts: Iterable[ResourceAmounts]) -> ResourceAmounts:
    items: Sequence[ResourceAmounts] = list(amounts)
    return ResourceAmounts(
        sum(one.cpu_millicores for one in items),
        sum(one.memory_bytes for one in items),
        sum(one.disk_bytes for one in items),
        sum(one.slots for one in items),
        counts(sum((Counter(dict(one.devices)) for one in items), Counter())),
    )
