"""Saves objects and removes names on the leader, and finds the replicas."""

import asyncio
import contextlib
import random
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final, cast

from google.protobuf.message import Message
from msgspec.structs import replace
from prism.image.v1 import image_pb2, image_pb2_grpc
from prism.recording.v1 import recording_pb2
from prism.snapshot.v1 import snapshot_pb2, snapshot_pb2_grpc

from prism_contract.downloads import parse_version
from prism_contract.errors import PrismError
from prism_contract.image_names import (
    BUILD_CACHE,
    SNAPSHOT,
    add_owner,
    short_name,
    split_owner,
    without_owner,
)
from prism_contract.limits import MIB
from prism_contract.names import generate_id
from prism_control.calls.agent_answers import WrongAnswerError
from prism_control.calls.agent_calls import (
    Answer,
    ask_some,
    call_agent,
    call_options,
    ready_nodes,
)
from prism_control.calls.context import ApiContext, commit
from prism_control.calls.once import once
from prism_control.state.catalogue import Status
from prism_control.state.machine import Machine
from prism_control.state.nodes import IMAGE_LABEL, NodeRow, NodeState
from prism_control.state.objects import BeginSave, FinishSave, Kind, RemoveNames, SavedRow
from prism_control.state.results import Leased
from prism_daemon_base.objects import object_reference
from prism_daemon_base.programs import limit_programs
from prism_daemon_base.recording_gaps import describe_gaps, read_gaps

#: The error reasons of an agent that does not have an image or a snapshot.
NOT_THERE: Final = frozenset({"IMAGE_NOT_FOUND", "SNAPSHOT_NOT_FOUND"})
#: How long to wait until the report of a node is committed.
_REPORT_TIMEOUT_S: Final = 2.0
#: Timeout for the removal of an object. The object may be large.
_REMOVE_TIMEOUT_S: Final = 60.0
#: How many nodes are asked first for a source of an object. All nodes may have a popular one.
_SOURCES_MAX: Final = 3
#: Size limit for the row of an object, which all control nodes keep in memory. Its largest part is
#: the spec of a snapshot, with up to 512 KiB.
_ROW_BYTES_MAX: Final = 1 * MIB
#: Digests and ids from agents. They are replicated and shown to users.
_ID: Final = re.compile(r"[-:a-z0-9]{0,140}")


@contextlib.asynccontextmanager
async def leased(api: ApiContext, sandbox_id: str = "") -> AsyncIterator[str]:
    """Take a lease for the block. Unless the block commits a `FinishSave`, the collector ends it.

    So a call can fail or be cancelled at any moment, and needs to clean up nothing.

    Args:
        api: The leader.
        sandbox_id: The sandbox that is saved; empty if there is none.
    """
    holder = generate_id("save")
    api.memory.holders.add(holder)
    try:
        begin = BeginSave(api.memory.series, holder, sandbox_id, salt=holder[-16:])
        result = await commit(api, begin, 128)
        yield cast("Leased", result).lease
    finally:
        api.memory.holders.remove(holder)


def image_row(
    api: ApiContext, lease: str, name: str, image: image_pb2.Image, node: NodeRow, part: int = 0
) -> SavedRow:
    """Return the row for an image that a node has stored. `name` includes the owner.

    Raises:
        WrongAnswerError: Its digests are invalid, or its description is too large.
    """
    check_ids(node.name, image.digest, image.content_digest)
    kind = Kind.IMAGE
    copies = api.copies_wanted
    gaps = []
    if is_build_cache(name):
        kind = Kind.BUILD_CACHE
        copies = 1
    elif parse_version(name)[0]:
        kind = Kind.RECORDING
        gaps = describe_gaps(read_gaps(image.config_json))
    row = SavedRow(
        reference=object_reference(split_owner(name)[0], lease, part),
        name=short_name(name),
        kind=kind,
        id=image.digest,
        content_digest=image.content_digest,
        size_bytes=image.size_bytes,
        create_ms=time.time_ns() // 1_000_000,
        node_id=node.id,
        copies=copies,
        details=recording_pb2.Recording(not_recorded=gaps).SerializeToString(),
    )
    _check_size(node.name, row)
    return row


def snapshot_save(
    api: ApiContext, lease: str, name: str, snapshot: snapshot_pb2.Snapshot, node: NodeRow
) -> FinishSave:
    """Return the command that adds a snapshot, and its image as the next part of the lease.

    Raises the same errors as `image_row`.
    """
    digests = snapshot.image_digest, snapshot.image_content_digest
    check_ids(node.name, snapshot.id, snapshot.content_digest, *digests)
    owner = split_owner(name)[0]
    now_ms = time.time_ns() // 1_000_000
    # Another region must not add a step.
    kind = Kind(snapshot.kind) if 0 <= snapshot.kind <= Kind.TEMPLATE else Kind.SNAPSHOT
    snapshot.programs[:] = programs = limit_programs(snapshot.programs)
    details = snapshot_pb2.Snapshot()
    details.CopyFrom(snapshot)
    details.name = name.removeprefix(SNAPSHOT)
    details.spec.image = name
    # A node or a region can name any image, but not choose the owner.
    details.image = add_owner(owner, without_owner(snapshot.image).removeprefix(SNAPSHOT)[:512])
    for field in ("copies", "content_digest", "redundancy"):
        details.ClearField(field)
    row = SavedRow(
        reference=object_reference(owner, lease, is_snapshot=True),
        name=name,
        kind=kind,
        id=snapshot.id,
        content_digest=snapshot.content_digest,
        size_bytes=snapshot.data_bytes,
        create_ms=now_ms,
        node_id=node.id,
        origin=snapshot.origin,
        expire_ms=snapshot.expire_time.ToMilliseconds(),
        details=details.SerializeToString(),
        save_ms=snapshot.create_time.ToMilliseconds(),
        layers=tuple((it.blob, it.size_bytes) for it in snapshot.layers),
        added_to=snapshot.added_to,
        added_bytes=snapshot.added_bytes,
        programs=programs,
    )
    _check_size(node.name, row)
    base = SavedRow(
        reference=object_reference(owner, lease, 1),
        name=details.image,
        kind=Kind.BASE,
        id=snapshot.image_digest,
        content_digest=snapshot.image_content_digest,
        size_bytes=snapshot.image_bytes,
        create_ms=now_ms,
        node_id=node.id,
        is_named=False,
    )
    row = replace(row, copies=api.copies_wanted if row.is_durable else 1)
    return FinishSave(lease, (row,), base if snapshot.image_digest else None)


def size_of(save: FinishSave) -> int:
    """Return the approximate size of a command, in bytes."""
    return sum(row.row_bytes for row in save.rows)


def check_ids(node_name: str, *texts: str) -> None:
    """Raise a WrongAnswerError if a digest or an id that a node has sent is invalid."""
    if not all(map(_ID.fullmatch, texts)):
        raise WrongAnswerError(f"node {node_name} has sent an invalid digest or id")


def _check_size(node_name: str, row: SavedRow) -> None:
    if row.row_bytes > _ROW_BYTES_MAX:
        raise WrongAnswerError(
            f"node {node_name} has described {row.plain_name} with more than {_ROW_BYTES_MAX} bytes"
        )


def is_build_cache(reference: str) -> bool:
    """Return whether an image is a part of the build cache."""
    return without_owner(reference).startswith(f"{BUILD_CACHE}:")


async def announce(api: ApiContext, rows: Sequence[SavedRow]) -> None:
    """Trigger the replication of new objects, and wait until their first replica is reported."""
    catalogue = api.machine().catalogue
    for row in filter(None, (catalogue.rows.get(each.reference) for each in rows)):
        api.memory.new_rows.update((row.reference, row.parent, *row.pins))
    # The new objects may have replaced older images, which are now garbage.
    api.memory.has_garbage.set()
    await drop_tags(api, rows)

    def is_reported(machine: Machine) -> bool:
        # A copy from another region is recorded before it arrives.
        local_rows = (
            row for row in rows if not row.origin and row.reference in machine.catalogue.rows
        )
        return all(row.node_id in machine.catalogue.holders(row) for row in local_rows)

    await wait_for_report(api, is_reported)


async def drop_tags(api: ApiContext, rows: Sequence[SavedRow]) -> None:
    """Remove pulled images from nodes if new objects with the same names now hide them."""
    labels = {(IMAGE_LABEL + row.name, "") for row in rows if not row.is_snapshot}

    async def drop(node: NodeRow) -> None:
        for label, _ in labels.intersection(node.labels):
            await drop_copy(api, node, label.removeprefix(IMAGE_LABEL))

    nodes = ready_nodes(api.machine()) if labels else []
    await ask_some((node for node in nodes if not labels.isdisjoint(node.labels)), drop)


async def remove_names(
    api: ApiContext, rows: Sequence[SavedRow], request: Message | None = None
) -> None:
    """Remove the names of objects, and wait briefly until nodes have deleted the unused ones.

    Pass the client's `request` if this completes it; see `once`.

    Raises:
        NotFoundError: None of them has its name any more.
    """
    command = RemoveNames(tuple(row.reference for row in rows))
    await commit(api, command if request is None else once(api, request, command), 128 * len(rows))
    api.memory.has_garbage.set()
    catalogue = api.machine().catalogue
    removed = [row.reference for row in rows if row.reference not in catalogue.rows]

    def is_free(machine: Machine) -> bool:
        reporter_ids = {
            each for reference in removed for each in machine.catalogue.reporters(reference)
        }
        return all(machine.find_node(each).state is not NodeState.READY for each in reporter_ids)

    await wait_for_report(api, is_free)


async def drop_copy(api: ApiContext, node: NodeRow, reference: str) -> None:
    """Let a node delete its replica of an object, or a tag, if it has it.

    Raises:
        PrismError: The node has failed.
    """
    channel = api.channel_to(node)
    call: Awaitable[object]
    if reference.startswith(SNAPSHOT):
        call = snapshot_pb2_grpc.SnapshotServiceStub(channel).DeleteSnapshot(
            snapshot_pb2.DeleteSnapshotRequest(name=reference.removeprefix(SNAPSHOT)),
            **call_options(_REMOVE_TIMEOUT_S),
        )
    else:
        call = image_pb2_grpc.ImageServiceStub(channel).DeleteImage(
            image_pb2.DeleteImageRequest(image=reference),
            **call_options(_REMOVE_TIMEOUT_S),
        )
    try:
        await call_agent(call, node.name)
    except PrismError as error:
        if error.reason not in NOT_THERE:
            raise


async def wait_for_report(api: ApiContext, is_reported: Callable[[Machine], bool]) -> None:
    """Wait until the state shows what a node has done, so that the caller's next call sees it.

    After a timeout, the call continues, because the catalogue is correct anyway.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_REPORT_TIMEOUT_S):
            while not is_reported(api.machine()):
                await api.changed.wait_batched()


def holders(machine: Machine, row: SavedRow) -> list[NodeRow]:
    """Return the nodes that have a replica, even unreachable ones, ordered by name."""
    nodes = (machine.node(node_id) for node_id in machine.catalogue.holders(row))
    return sorted((node for node in nodes if node is not None), key=lambda node: node.name)


def expected_holders(machine: Machine, row: SavedRow) -> list[NodeRow]:
    """Return `holders`, or the node that has made a snapshot and has not reported it yet."""
    is_new = row.is_snapshot and row.reference in machine.catalogue.awaited
    maker = machine.node(row.node_id) if is_new else None
    return holders(machine, row) or ([maker] if maker else [])


def redundancy(machine: Machine, row: SavedRow) -> image_pb2.Redundancy:
    """Return how many replicas an object should have, and how many are reachable."""
    reachable = sum(node.state is NodeState.READY for node in holders(machine, row))
    is_stored = bool(machine.catalogue.store_of(row))
    if is_stored:
        reachable += 1
    wanted = machine.catalogue.needs.copies_of(row)
    return image_pb2.Redundancy(wanted=wanted, reachable=reachable, in_object_store=is_stored)


async def ask_for_copy(
    machine: Machine,
    row: SavedRow,
    ask: Callable[[NodeRow], Awaitable[Answer]],
    is_enough: Callable[[Answer], bool] | None = None,
    *,
    is_by_digest: bool = False,
) -> list[Answer]:
    """Ask the nodes that have a replica. The response of the node that created it comes first.

    Args:
        machine: The replicated state.
        row: The image or the snapshot.
        ask: Asks one node. Raises a PrismError if it does not have what the row describes.
        is_enough: If given, a few nodes are asked first, and more until it accepts a response.
        is_by_digest: `ask` does not send the object's reference, so any node may be asked. A node
            that learns the reference could claim a replica, and then read the object.
    """
    likely_holders = {row.node_id, *machine.catalogue.holders(row)}
    nodes = ready_nodes(machine)
    likely = [node for node in nodes if node.id in likely_holders]
    likely.sort(key=lambda it: (it.id != row.node_id, random.random()))  # noqa: S311
    count = _SOURCES_MAX if is_enough else len(likely)

    async def ask_one(node: NodeRow) -> tuple[bool, Answer]:
        return node.id != row.node_id, await ask(node)

    answers, _ = await ask_some(likely[:count], ask_one)
    # A node may have more data than it has reported, or may have pulled the same image.
    reporter_ids = set(machine.catalogue.reporters(row.reference))
    rest = (it for it in nodes if is_by_digest or it.id in reporter_ids)
    for others in (likely[count:], (node for node in rest if node.id not in likely_holders)):
        if not any(is_enough is None or is_enough(answer) for _, answer in answers):
            answers += (await ask_some(others, ask_one))[0]
    return [answer for _, answer in sorted(answers, key=lambda each: each[0])]


def why_unreachable(machine: Machine, row: SavedRow) -> str:
    """Explain to users where the replicas of an unreachable object are, and what to do."""
    nodes = expected_holders(machine, row)
    if machine.catalogue.store_of(row):
        return (
            "no READY node can read its copy in the object store: check the nodes, their "
            "--object-store, and the store"
        )
    if not nodes:
        return "no node has a copy of it any more"
    state = "does not answer" if nodes[0].state is NodeState.READY else f"is {nodes[0].state.name}"
    return f"it is on node {nodes[0].name}, which {state}: bring the node back"


def unknown_snapshots(machine: Machine, owner: str) -> set[str]:
    """Return the references of an owner's snapshots that only nodes know."""
    unknown = machine.catalogue.reported_as(Status.UNKNOWN)
    return {it for it in unknown if it.startswith(SNAPSHOT) and split_owner(it)[0] == owner}
