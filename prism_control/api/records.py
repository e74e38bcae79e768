"""Adds and removes rows of the catalogue on the leader, and finds the nodes with their copies."""

import asyncio
import contextlib
import random
import re
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from msgspec.structs import replace
from prism.image.v1 import image_pb2, image_pb2_grpc
from prism.snapshot.v1 import snapshot_pb2, snapshot_pb2_grpc

from prism_contract.downloads import parse_version
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.image_names import (
    BUILD_CACHE,
    SHARED,
    SNAPSHOT,
    add_owner,
    short_name,
    without_owner,
)
from prism_control.api.agent_answers import WrongAnswerError
from prism_control.api.agent_calls import (
    AGENT_TIMEOUT_S,
    Answer,
    ask_some,
    call_agent,
    call_options,
    ready_nodes,
)
from prism_control.api.context import ApiContext, commit
from prism_control.state.catalogue import PutSaved, RemoveSaved, SavedRow
from prism_control.state.machine import Machine
from prism_control.state.model import NodeRow, NodeState, object_store_of, plain_name
from prism_control.state.stored import StoredCopy
from prism_daemon_base.recording_gaps import describe_gaps, read_gaps

#: Reasons of an agent that does not have an image or a snapshot.
NOT_THERE: Final = frozenset({"IMAGE_NOT_FOUND", "SNAPSHOT_NOT_FOUND"})
#: How long to wait until the report of a node is committed.
_REPORT_TIMEOUT_S: Final = 2.0
#: Timeout for the removal of a snapshot. Its disk may be large.
_REMOVE_TIMEOUT_S: Final = 60.0
#: Nodes that are asked to read the object store for one request, one after the other.
_STORE_READERS_MAX: Final = 3
#: Nodes to which a node is sent. If all of them fail, it asks the leader.
_NEIGHBOURS_MAX: Final = 3
READ_CHUNKS: Final = "/prism.image.v1.ChunkService/ReadChunks"
#: Digests and ids from agents. They are replicated and shown to users.
_ID: Final = re.compile(r"[-:a-z0-9]{0,140}")


def image_row(
    api: ApiContext,
    reference: str,
    image: image_pb2.Image,
    node: NodeRow,
    *,
    is_pulled: bool = False,
) -> SavedRow:
    """Return the row for an image that a node has stored.

    Raises:
        WrongAnswerError: Its digests are invalid.
    """
    check_ids(node.name, image.digest, image.content_digest)
    gaps = describe_gaps(read_gaps(image.config_json)) if parse_version(reference)[0] else []
    return SavedRow(
        short_name(reference), image.digest, image.content_digest, image.size_bytes,
        time.time_ns() // 1_000_000, node.id, api.copies_wanted, is_pulled=is_pulled,
        details="".join(f"\n{each}" for each in gaps).encode(),
    )  # fmt: skip


def snapshot_row(
    api: ApiContext, name: str, snapshot: snapshot_pb2.Snapshot, node: NodeRow, request_id: str = ""
) -> SavedRow:
    """Return the row for a snapshot with a name, which has its owner. Errors: as `image_row`."""
    check_ids(node.name, snapshot.id, snapshot.content_digest)
    details = snapshot_pb2.Snapshot()
    details.CopyFrom(snapshot)
    details.name = name
    for field in ("copies", "content_digest", "redundancy"):
        details.ClearField(field)
    expire_ms, owner = snapshot.expire_time.ToMilliseconds(), name.rpartition("/")[0]
    previous = plain_name(snapshot.previous or snapshot.parent)[:63]
    return SavedRow(
        f"{SNAPSHOT}{name}", snapshot.id, snapshot.content_digest, snapshot.data_bytes,
        time.time_ns() // 1_000_000, node.id,
        1 if expire_ms or snapshot.origin else api.copies_wanted, snapshot.origin, expire_ms,
        details=details.SerializeToString(), request_id=request_id,
        previous=previous and add_owner(owner, SNAPSHOT + previous),
    )  # fmt: skip


def check_ids(node_name: str, *texts: str) -> None:
    """Raise a WrongAnswerError if a digest or an id that a node has sent is invalid."""
    if not all(map(_ID.fullmatch, texts)):
        raise WrongAnswerError(f"the agent of node {node_name} has sent an invalid digest or id")


def is_build_cache(reference: str) -> bool:
    """Return whether builds keep an image as their cache."""
    return without_owner(reference).startswith(f"{BUILD_CACHE}:")


async def record_all(api: ApiContext, rows: Iterable[SavedRow]) -> None:
    """Commit rows. If their project is gone, nodes drop all of them. Errors: as `record`."""
    gone = None
    for row in rows:
        try:
            await record(api, row)
        except NotFoundError as error:
            gone = error
    if gone is not None:
        raise gone


async def record(api: ApiContext, row: SavedRow) -> None:
    """Commit a row. Afterwards no node that answers starts sandboxes from an older image.

    Raises:
        NotFoundError: Its project was removed meanwhile. Then the nodes drop their copies.
        PrismError: The row was refused, or not committed.
    """
    if is_build_cache(row.reference):
        api.memory.remember(row)
        return
    with api.memory.passing_on(row):
        await commit(api, PutSaved(row), row.row_bytes)
    api.memory.forget(row.reference)
    project = row.owner.rpartition(".")[0]
    if row.owner != SHARED and api.machine().image_owner(project) != row.owner:
        await remove(api, row)  # nobody could do that later
        raise NotFoundError(f"project: {project!r} was removed meanwhile", field="project")
    api.memory.new_rows.add(row.reference)
    if not row.is_snapshot:
        await _forget_older(api, row)
    if not row.origin:  # a copy from another region is recorded before it arrives
        await wait_for_report(api, lambda machine: row.node_id in machine.catalogue.holders(row))


async def record_copy(
    api: ApiContext,
    reference: str,
    image: image_pb2.FindImageResponse,
    digest: str,
    node: NodeRow,
    region: str,
) -> None:
    """Record the image that a node is about to get from another region. Errors: as `record`."""
    found = image_pb2.Image(
        digest=digest, content_digest=image.content_digest, size_bytes=sum(image.layer_sizes)
    )
    row = replace(image_row(api, reference, found, node), copies=1, origin=region)
    known = api.machine().catalogue.rows.get(row.reference)
    if known is None or not known.matches(row):
        await record(api, row)


async def _forget_older(api: ApiContext, row: SavedRow) -> None:
    """Take the name of a new image from what other nodes have, or have pulled a moment ago."""

    async def forget(node: NodeRow) -> None:
        catalogue = api.machine().catalogue
        reported = catalogue.reported(node.id).get(row.reference)
        if catalogue.rows.get(row.reference) != row or (reported and row.matches(reported)):
            return
        if not api.memory.is_saving(node.id, row.reference):
            await drop_copy(api, node, row.reference)

    # A node that fails is told again as soon as its report is compared with the row.
    await ask_some((node for node in ready_nodes(api.machine()) if node.id != row.node_id), forget)


async def remove(api: ApiContext, row: SavedRow) -> None:
    """Commit that something is removed. Each node drops its copy, at the latest when it returns."""
    await commit(api, RemoveSaved(row.reference, row.id), len(row.reference) + len(row.id))


async def drop_copy(api: ApiContext, node: NodeRow, reference: str, only_id: str = "") -> None:
    """Let a node drop a snapshot or the name of an image, if it has it. Sandboxes go on.

    Raises:
        PrismError: The node has failed.
    """
    channel = api.channel_to(node)
    call: Awaitable[object]
    if reference.startswith(SNAPSHOT):
        call = snapshot_pb2_grpc.SnapshotServiceStub(channel).DeleteSnapshot(
            snapshot_pb2.DeleteSnapshotRequest(
                name=reference.removeprefix(SNAPSHOT), only_id=only_id
            ),
            **call_options(_REMOVE_TIMEOUT_S),
        )
    else:
        call = image_pb2_grpc.ImageServiceStub(channel).DeleteImage(
            image_pb2.DeleteImageRequest(image=reference, reference_only=True, only_digest=only_id),
            **call_options(AGENT_TIMEOUT_S),
        )
    try:
        await call_agent(call, node.name)
    except PrismError as error:
        if error.reason not in NOT_THERE:
            raise


async def wait_for_report(api: ApiContext, is_reported: Callable[[Machine], bool]) -> None:
    """Wait until the state shows what a node has done, so that the caller's next call sees it.

    After a timeout, the call goes on: the catalogue is right anyway.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_REPORT_TIMEOUT_S):
            while not is_reported(api.machine()):
                await api.changed.wait_in_crowd()


def holders(machine: Machine, row: SavedRow) -> list[NodeRow]:
    """Return the nodes that have a copy, also those that are away, in order of their names."""
    nodes = (machine.node(node_id) for node_id in machine.catalogue.holders(row))
    return sorted((node for node in nodes if node is not None), key=lambda node: node.name)


def redundancy(machine: Machine, row: SavedRow) -> image_pb2.Redundancy:
    """Return how many copies something should have, and how many can be reached."""
    reachable = sum(node.state is NodeState.READY for node in holders(machine, row))
    is_stored = bool(machine.catalogue.store_of(row))
    return image_pb2.Redundancy(
        wanted=row.copies, reachable=reachable + is_stored, in_object_store=is_stored
    )


def store_readers(machine: Machine, copy: StoredCopy) -> list[NodeRow]:
    """Return some nodes that can read a copy in the object store, in a random order."""
    nodes = [node for node in ready_nodes(machine) if object_store_of(node) == copy.folder.store]
    return random.sample(nodes, min(len(nodes), _STORE_READERS_MAX))


def add_stored(machine: Machine, reference: str, found: image_pb2.FindImageResponse) -> None:
    """Tell a node where the object store has a row of the catalogue, if it has it."""
    if (copy := machine.catalogue.stored.copies.get(reference)) is not None:
        found.stored.store, found.stored.folder = copy.folder.store, copy.folder.name


async def ask_for_copy(
    machine: Machine, row: SavedRow, ask: Callable[[NodeRow], Awaitable[Answer]]
) -> list[Answer]:
    """Return the answers of the nodes that have a copy; first that of the node that made it.

    Args:
        machine: The replicated state.
        row: The image or the snapshot.
        ask: Asks one node. Raises a PrismError if it does not have what the row describes.
    """
    likely = {row.node_id, *machine.catalogue.holders(row)}
    nodes = ready_nodes(machine)

    async def ask_one(node: NodeRow) -> tuple[bool, Answer]:
        return node.id != row.node_id, await ask(node)

    found, _ = await ask_some((node for node in nodes if node.id in likely), ask_one)
    if not found:  # a node may have got a copy a moment ago, or have more than it can report
        found, _ = await ask_some((node for node in nodes if node.id not in likely), ask_one)
    return [answer for _, answer in sorted(found, key=lambda each: each[0])]


def why_unreachable(machine: Machine, row: SavedRow) -> str:
    """Return where the copies are of something that no node has sent, and what helps."""
    nodes = holders(machine, row)
    if machine.catalogue.store_of(row):
        return "no node can read its copy in the object store: check --object-store, and the store"
    if not nodes:
        return "no node has a copy of it any more"
    state = "does not answer" if nodes[0].state is NodeState.READY else f"is {nodes[0].state.name}"
    return f"it is on node {nodes[0].name}, which {state}: bring the node back"


def with_neighbours(
    image: image_pb2.FindImageResponse,
    found: Iterable[tuple[image_pb2.FindImageResponse, NodeRow]],
    reader: NodeRow,
) -> image_pb2.FindImageResponse:
    """Return an image or a snapshot with some nodes that have it, first those with all of it."""
    having = [
        (not each.is_complete, random.random(), node)  # noqa: S311 - spreads the load
        for each, node in found
        if each.content_digest == image.content_digest and node.id != reader.id
        if not each.is_from_store
    ]
    image.ClearField("neighbours")
    for _, _, node in sorted(having, key=lambda each: each[:2])[:_NEIGHBOURS_MAX]:
        image.neighbours.add(name=node.name, address=node.address, is_certified=node.is_certified)
    return image
