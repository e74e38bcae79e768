"""Finds snapshots in the catalogue, in the registry that has their copies, and in other regions."""

from collections.abc import Awaitable, Callable
from typing import Final

from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2_grpc

from prism_common.errors import NotFoundError, PrismError, WrongStateError
from prism_common.image_names import SNAPSHOT, without_owner
from prism_control.api import records
from prism_control.api.agent_answers import WrongAnswerError
from prism_control.api.agent_calls import (
    Answer,
    call_agent,
    call_options,
    or_failure,
    ready_nodes,
)
from prism_control.api.context import ApiContext
from prism_control.api.copies.regions import OtherRegions, Sender
from prism_control.state.catalogue import SavedRow, Standing
from prism_control.state.machine import Machine
from prism_control.state.model import REGISTRY_LABEL, NodeRow, NodeState, plain_name

#: Reason of an agent that does not have a snapshot.
NOT_FOUND: Final = "SNAPSHOT_NOT_FOUND"
#: Nodes that are asked for the content of the registry, one after another.
_REGISTRY_NODES_MAX: Final = 3
#: Reasons of an agent that does not answer.
_UNREACHABLE: Final = frozenset({"NODE_UNREACHABLE", "DEADLINE_EXCEEDED"})


def snapshots_of(api: ApiContext, node: NodeRow) -> "snapshot_pb2_grpc.SnapshotServiceAsyncStub":
    """Return the service for the snapshots of one node."""
    return snapshot_pb2_grpc.SnapshotServiceStub(api.channel_to(node))


async def get_snapshot(
    api: ApiContext, node: NodeRow, name: str, timeout_s: float, *, in_registry: bool = False
) -> pb.Snapshot:
    """Return a snapshot of one node, or of its registry."""
    request = pb.GetSnapshotRequest(name=name, in_registry=in_registry)
    call = snapshots_of(api, node).GetSnapshot(request, **call_options(timeout_s))
    return await call_agent(call, node.name)


async def ask_registry(
    machine: Machine, ask: Callable[[NodeRow], Awaitable[Answer]]
) -> Answer | image_pb2.NodeFailure | None:
    """Let a node ask the registry for snapshots; another one if its agent does not answer.

    Returns:
        The answer, or why there is none. None if no node has a registry.
    """
    answer: Answer | image_pb2.NodeFailure | None = None
    label = (REGISTRY_LABEL, "")
    nodes = [row for row in ready_nodes(machine) if label in row.labels]
    for node in nodes[:_REGISTRY_NODES_MAX]:
        answer = await or_failure(node, ask(node))
        if not isinstance(answer, image_pb2.NodeFailure) or answer.reason not in _UNREACHABLE:
            break
    return answer


def row_of(api: ApiContext, machine: Machine, name: str) -> SavedRow | None:
    """Return the row of a snapshot by its name with the owner. Only the leader knows forks."""
    reference = f"{SNAPSHOT}{name}"
    return machine.catalogue.rows.get(reference) or api.memory.find(reference)


def from_row(machine: Machine, row: SavedRow) -> pb.Snapshot:
    """Return a snapshot as the catalogue describes it, with owners."""
    snapshot = pb.Snapshot.FromString(row.details)
    if row.reference in machine.catalogue.rows:
        snapshot.redundancy.CopyFrom(records.redundancy(machine, row))
    for node in records.holders(machine, row):
        is_away = node.state is not NodeState.READY
        snapshot.copies.add(node_id=node.id, node_name=node.name, is_away=is_away)
        if machine.catalogue.reported(node.id)[row.reference].in_registry:
            snapshot.registry.is_complete = True
    return snapshot


async def find_snapshot(
    api: ApiContext, machine: Machine, name: str, timeout_s: float
) -> tuple[pb.Snapshot, NodeRow]:
    """Return a snapshot of the catalogue, and a node that can send it.

    Args:
        api: The control node.
        machine: The replicated state.
        name: Name with the owner.
        timeout_s: Timeout for each node.

    Raises:
        NotFoundError: There is none, or it was only a copy from another region.
        WrongStateError: No node that answers has it.
    """
    row = row_of(api, machine, name)
    if row is None:
        raise not_found(machine, name)

    async def ask(node: NodeRow) -> NodeRow:
        if (await get_snapshot(api, node, name, timeout_s)).id != row.id:
            raise WrongAnswerError(f"node {node.name} has another snapshot")
        return node

    if nodes := await records.ask_for_copy(machine, row, ask):
        return from_row(machine, row), nodes[0]
    if row.origin or row.reference not in machine.catalogue.rows:
        raise not_found(machine, name)
    raise WrongStateError(
        f"snapshot {plain_name(name)}: {records.why_unreachable(machine, row)}; `prismctl "
        f"snapshot rm {plain_name(name)}` gives it up",
        reason="SNAPSHOT_UNKNOWN",
    )


async def find_in_cluster_or_registry(
    api: ApiContext, machine: Machine, name: str, timeout_s: float
) -> pb.Snapshot:
    """Return a snapshot of the catalogue; if that has none, the one in the registry.

    Raises:
        NotFoundError: There is none.
    """
    if (row := machine.catalogue.rows.get(f"{SNAPSHOT}{name}")) is not None:
        return from_row(machine, row)
    if row_of(api, machine, name) is not None:  # only its nodes know whether a fork has used it up
        return (await find_snapshot(api, machine, name, timeout_s))[0]
    if (found := await find_in_registry(api, machine, name, timeout_s)) is not None:
        return found
    raise not_found(machine, name)


async def find_in_registry(
    api: ApiContext, machine: Machine, name: str, timeout_s: float
) -> pb.Snapshot | None:
    """Return a snapshot in the registry of the nodes; None if it has none, or does not answer."""
    answer = await ask_registry(
        machine, lambda node: get_snapshot(api, node, name, timeout_s, in_registry=True)
    )
    return answer if isinstance(answer, pb.Snapshot) else None


async def find_in_regions(
    regions: OtherRegions, machine: Machine, name: str, failure: PrismError
) -> tuple[pb.Snapshot, Sender]:
    """Return the latest snapshot with a name that other regions have, without owners.

    Args:
        regions: The other regions.
        machine: The replicated state.
        name: Name with the owner.
        failure: Why it was not found in this region.

    Raises:
        PrismError: No region has it, or it may not be copied.
    """
    owner, _, plain = name.rpartition("/")
    # This region's own snapshot wins, also while its nodes do not answer.
    if failure.reason != NOT_FOUND or not regions.to_ask(machine, owner):
        raise failure
    request = pb.GetSnapshotRequest(name=plain)
    search = await regions.search(machine, owner, "GetSnapshot", request, is_patient=True)
    if search.found is not None:
        return search.found
    if search.note:
        failure.message += f"; {search.note}"
    raise failure


def position(snapshot: pb.Snapshot) -> str:
    """Return the position of a snapshot in a list. It is unique, because the id is."""
    return f"{snapshot.name} {snapshot.id}"


def not_found(machine: Machine, name: str) -> PrismError:
    """Return the error if the catalogue has no snapshot with a name, which has its owner."""
    plain = plain_name(name)
    text = f"there is no snapshot {plain!r}: see `prismctl snapshot ls`"
    for node in unrecorded(machine, f"{SNAPSHOT}{name}")[:1]:
        text = (
            f"the catalogue has no snapshot {plain!r}, but node {node.name} reports one: if you "
            f"trust it, use the image snapshot://{plain} there; or `prismctl snapshot rm {plain}`"
        )
    return NotFoundError(text, field="name", reason=NOT_FOUND)


def unrecorded(machine: Machine, reference: str) -> list[NodeRow]:
    """Return the nodes that report a snapshot of which the catalogue knows nothing."""
    catalogue = machine.catalogue
    return [
        machine.find_node(node_id)
        for node_id in catalogue.reporters(reference)
        if catalogue.standing(catalogue.reported(node_id)[reference]) is Standing.UNKNOWN
    ]


def with_owner(owner: str, name: str) -> str:
    """Return the name of a snapshot as agents know it."""
    return f"{owner}/{name}" if owner else name


def without_owners(snapshot: pb.Snapshot) -> pb.Snapshot:
    """Return a snapshot as clients see it. This changes the message."""
    snapshot.name, snapshot.parent = plain_name(snapshot.name), plain_name(snapshot.parent)
    snapshot.image = without_owner(snapshot.image)
    if snapshot.HasField("spec"):
        snapshot.spec.image = without_owner(snapshot.spec.image)
        for use in snapshot.spec.secrets:
            use.name = plain_name(use.name)
        if snapshot.spec.network.HasField("private"):
            private = snapshot.spec.network.private
            private.name = plain_name(private.name)
    return snapshot
