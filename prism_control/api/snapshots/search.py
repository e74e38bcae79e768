"""Finds snapshots on the nodes, in the registry that has their copies, and in other regions."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final

from prism.image.v1 import image_pb2
from prism.snapshot.v1 import snapshot_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2_grpc

from prism_common.errors import NotFoundError, PrismError, WrongStateError
from prism_common.image_names import SNAPSHOT, without_owner
from prism_control.api.agent_calls import (
    Answer,
    ask_nodes,
    call_agent,
    call_options,
    or_failure,
    ready_nodes,
)
from prism_control.api.context import ApiContext
from prism_control.api.copies.regions import OtherRegions, Sender
from prism_control.state.machine import Machine
from prism_control.state.model import IMAGE_LABEL, REGISTRY_LABEL, NodeRow, NodeState, plain_name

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


async def find_snapshot(
    api: ApiContext, machine: Machine, name: str, timeout_s: float
) -> tuple[pb.Snapshot, NodeRow]:
    """Return a snapshot with all nodes that have it, and one of these nodes.

    Args:
        api: The control node.
        machine: The nodes.
        name: Name with the owner.
        timeout_s: Timeout for each node.

    Raises:
        NotFoundError: No node has it.
        WrongStateError: No node that answers has it.
    """

    async def ask(node: NodeRow) -> tuple[pb.Snapshot, NodeRow]:
        return await get_snapshot(api, node, name, timeout_s), node

    found, failures = await ask_nodes(machine, "", ask)
    if not found:
        others = [each for each in failures if each.reason != NOT_FOUND]
        raise not_found(name, others)
    snapshot = merge(snapshot for snapshot, _ in found)[0]
    return snapshot, next(node for each, node in found if each.id == snapshot.id)


async def find_in_cluster_or_registry(
    api: ApiContext, machine: Machine, name: str, timeout_s: float
) -> pb.Snapshot:
    """Return a snapshot with all nodes that have it; if none has it, the one in the registry.

    Raises:
        NotFoundError: There is none.
        WrongStateError: No node that answers has it, and neither has the registry.
    """
    try:
        return (await find_snapshot(api, machine, name, timeout_s))[0]
    except PrismError:
        if (found := await find_in_registry(api, machine, name, timeout_s)) is not None:
            return found
        raise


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
    if not regions.to_ask(machine, owner):
        raise failure
    # This region's own snapshot wins, also while its node does not answer.
    for node in nodes_with(machine, name):
        if node.state is not NodeState.READY:
            raise WrongStateError(
                f"snapshot {plain}: it is on node {node.name}, which is {node.state.name}: bring "
                f"the node back, or remove it with `prismctl node rm {node.name}`",
                reason="SNAPSHOT_UNKNOWN",
            )
        if failure.reason != NOT_FOUND:
            raise failure
    request = pb.GetSnapshotRequest(name=plain)
    search = await regions.search(machine, owner, "GetSnapshot", request, is_patient=True)
    if search.found is not None:
        return search.found
    if search.note:
        failure.message += f"; {search.note}"
    raise failure


def merge(snapshots: Iterable[pb.Snapshot]) -> list[pb.Snapshot]:
    """Return the snapshots of several nodes, each one once, in order of their names."""
    merged: dict[str, pb.Snapshot] = {}
    for snapshot in snapshots:
        known = merged.setdefault(snapshot.id, snapshot)
        if known is not snapshot:
            known.copies.extend(snapshot.copies)
            if snapshot.registry.is_complete:
                known.registry.CopyFrom(snapshot.registry)
    return sorted(merged.values(), key=position)


def position(snapshot: pb.Snapshot) -> str:
    """Return the position of a snapshot in a list. It is unique, because the id is."""
    return f"{snapshot.name} {snapshot.id}"


def not_found(name: str, failures: Sequence[image_pb2.NodeFailure]) -> PrismError:
    """Return the error if no node has a snapshot, or if some did not answer."""
    name = plain_name(name)
    if failures:
        return WrongStateError(
            f"snapshot {name} was not found, but node {failures[0].node_name} failed: "
            f"{failures[0].message}",
            reason=failures[0].reason if len(failures) == 1 else "SNAPSHOT_UNKNOWN",
        )
    return NotFoundError(
        f"there is no snapshot {name!r}: see `prismctl snapshot ls`",
        field="name",
        reason=NOT_FOUND,
    )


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


def nodes_with(machine: Machine, name: str) -> list[NodeRow]:
    """Return the nodes that have reported a snapshot, also those that are lost."""
    label = (f"{IMAGE_LABEL}{SNAPSHOT}{name}", "")
    return [node for node in machine.nodes() if label in node.labels]
