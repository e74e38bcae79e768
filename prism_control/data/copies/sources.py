"""Finds the nodes that can send an object or a pulled image, and forwards their chunks."""

import asyncio
import contextlib
import hashlib
import random
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from functools import partial
from typing import Final, TypeAlias

from cachetools import FIFOCache
from prism.image.v1 import image_pb2 as pb
from prism.image.v1 import image_pb2_grpc
from prism.snapshot.v1 import snapshot_pb2, snapshot_pb2_grpc

from prism_contract.errors import NodeUnreachableError, NotFoundError, PrismError, WrongStateError
from prism_contract.image_names import SNAPSHOT, add_owner, without_owner
from prism_contract.limits import AMOUNT_MAX
from prism_contract.names import shorten
from prism_contract.numerals import is_integer
from prism_control.calls.agent_answers import WrongAnswerError
from prism_control.calls.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_some,
    call_agent,
    call_options,
    open_call,
    pass_on,
    ready_nodes,
)
from prism_control.calls.context import ApiContext
from prism_control.calls.forward import Context
from prism_control.data import records
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow, NodeState, object_store_of
from prism_control.state.objects import Kind, SavedRow

#: The description of an image or a snapshot, and a node that can send it.
Found: TypeAlias = tuple[pb.FindImageResponse, NodeRow]
#: A node, and the object store folder that it reads from. If the folder is empty, the node reads
#: its own replica.
_Sender: TypeAlias = tuple[NodeRow, str]

READ_CHUNKS: Final = "/prism.image.v1.ChunkService/ReadChunks"
#: Maximum number of nodes that are asked to read the object store for one request, one after the
#: other.
_STORE_READERS_MAX: Final = 3
#: Maximum peers that are suggested to a node. If all of them fail, the node asks the leader.
_NEIGHBOURS_MAX: Final = 3
#: Maximum number of images for which the result of the last search is remembered.
_SEARCHES_MAX: Final = 10_000


async def find_object(api: ApiContext, row: SavedRow, reader_id: str = "") -> list[Found]:
    """Return the nodes with the data that a row describes; first the node that has made it.

    If no node has the complete data, the first result is a node that can read the data from the
    object store. `reader_id` is the node that asks, if any.
    """
    machine = api.machine()
    found = await records.ask_for_copy(
        machine,
        row,
        partial(check_node_has_object, api, row),
        lambda each: each[0].is_complete,
        is_by_digest=not row.is_snapshot,
    )
    if not any(each.is_complete for each, _ in found):
        for node, folder in _store_readers(machine, row, reader_id):
            with contextlib.suppress(PrismError):
                return [await check_node_has_object(api, row, node, folder), *found]
    return found


async def check_node_has_object(
    api: ApiContext, row: SavedRow, node: NodeRow, folder: str = ""
) -> Found:
    """Check that a node has an object, or can read it in a folder of the object store.

    The row determines the content. So the response of a node cannot make other nodes use different
    data.

    Raises:
        PrismError: The node does not have the object, or does not respond.
    """
    if row.is_snapshot:
        found = describe_snapshot(row)
        found.is_complete = bool(folder or (await _get_snapshot(api, node, row)).copies)
    else:
        name = add_owner(row.owner, row.id)
        request = pb.FindImageRequest(image=name, digest=row.id, stored_folder=folder)
        found, _ = await _find_image(api, request, node)
        if found.content_digest != row.content_digest:
            raise WrongAnswerError(f"node {node.name} has another image")
        found.is_cache = row.kind is Kind.BUILD_CACHE
    found.is_from_store = bool(folder)
    if (copy := api.machine().catalogue.stored.copies.get(row.reference)) is not None:
        found.stored.store = copy.folder.store
        found.stored.folder = copy.folder.name
    return found, node


def describe_snapshot(row: SavedRow) -> pb.FindImageResponse:
    """Describe a snapshot for the receiving node, with references instead of names."""
    snapshot = snapshot_pb2.Snapshot.FromString(row.details)
    snapshot.name = row.reference.removeprefix(SNAPSHOT)
    snapshot.parent = row.previous.removeprefix(SNAPSHOT)
    snapshot.spec.image = row.reference
    return pb.FindImageResponse(
        config=snapshot.SerializeToString(),
        content_digest=row.content_digest,
        parent=row.parent,
        is_complete=True,
    )


async def _get_snapshot(api: ApiContext, node: NodeRow, row: SavedRow) -> snapshot_pb2.Snapshot:
    request = snapshot_pb2.GetSnapshotRequest(name=row.reference.removeprefix(SNAPSHOT))
    agent: snapshot_pb2_grpc.SnapshotServiceAsyncStub
    agent = snapshot_pb2_grpc.SnapshotServiceStub(api.channel_to(node))
    return await call_agent(agent.GetSnapshot(request, **call_options(AGENT_TIMEOUT_S)), node.name)


async def find_by_digest(
    api: ApiContext, owner: str, digest: str, nodes: Iterable[NodeRow]
) -> list[Found]:
    """Return the nodes among `nodes` on which this owner has an image with this digest."""
    request = pb.FindImageRequest(image=add_owner(owner, digest), digest=digest)
    return (await ask_some(nodes, partial(_find_image, api, request)))[0]


async def _find_image(api: ApiContext, request: pb.FindImageRequest, node: NodeRow) -> Found:
    agent: image_pb2_grpc.ImageTransferServiceAsyncStub
    agent = image_pb2_grpc.ImageTransferServiceStub(api.channel_to(node))
    image = await call_agent(agent.FindImage(request, **call_options(AGENT_TIMEOUT_S)), node.name)
    if digest_of(image) != request.digest:
        raise WrongAnswerError(f"node {node.name} has another image")
    if sum(image.layer_sizes) > AMOUNT_MAX:
        raise WrongAnswerError(f"node {node.name} has sent an impossible size of an image")
    return without_leader_fields(image), node


def without_leader_fields(image: pb.FindImageResponse) -> pb.FindImageResponse:
    """Return the answer of a node or a region without the fields that only the leader may set."""
    return pb.FindImageResponse(
        config=image.config,
        content_digest=image.content_digest,
        layer_sizes=image.layer_sizes,
        layer_blobs=image.layer_blobs,
        is_complete=image.is_complete,
    )


def digest_of(image: pb.FindImageResponse) -> str:
    """Return the digest of an image."""
    return f"sha256:{hashlib.sha256(image.config).hexdigest()}"


def with_neighbours(found: list[Found], reader: NodeRow) -> pb.FindImageResponse:
    """Return the first response, with some peers that have the data; complete replicas first."""
    peers = [
        (not each.is_complete, random.random(), node)  # noqa: S311 - spreads the load
        for each, node in found
        if node.id != reader.id and not each.is_from_store
    ]
    first = found[0][0]
    first.has_replica = any(
        each.is_complete and (each.is_from_store or node.id != reader.id) for each, node in found
    )
    for _, _, node in sorted(peers, key=lambda each: each[:2])[:_NEIGHBOURS_MAX]:
        first.neighbours.add(name=node.name, address=node.address, is_certified=node.is_certified)
    return first


def _store_readers(machine: Machine, row: SavedRow, reader_id: str) -> list[_Sender]:
    """Return some nodes that can read an object in the object store, in a random order."""
    if (copy := machine.catalogue.stored.copies.get(row.reference)) is None:
        return []
    nodes = [node for node in ready_nodes(machine) if object_store_of(node) == copy.folder.store]
    # The node that asks is alive, even if its heartbeats are late.
    reader = machine.node(reader_id)
    if not nodes and reader is not None and object_store_of(reader) == copy.folder.store:
        nodes = [reader]
    chosen = random.sample(nodes, min(len(nodes), _STORE_READERS_MAX))
    return [(node, copy.folder.name) for node in chosen]


class ChunkRelay:
    """Relays chunks to nodes and regions that cannot reach a source themselves."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        #: By owner and digest: the id of the node that the last search has found. This cache saves
        #: a search for each of the many reads that follow.
        self._last_holders: FIFOCache[tuple[str, str], str] = FIFOCache(_SEARCHES_MAX)

    async def read(
        self, owner: str, row: SavedRow | None, request: pb.ReadChunksRequest, context: Context
    ) -> AsyncIterator[bytes]:
        """Yield the encoded responses of the first source that sends any.

        Args:
            owner: The owner of the data.
            row: The object; None means that it is a pulled image, with the digest in the request.
            request: The request of the reader, whose permission the caller has checked.
            context: The call.

        Raises:
            PrismError: No source has the data, or one has failed after its first response.
        """
        source_request = pb.ReadChunksRequest(blob=request.blob, chunks=request.chunks)
        if row is not None and row.is_snapshot:
            source_request.image = row.reference
        else:
            source_request.digest = request.digest if row is None else row.id
        failure = not_found(request.image) if row is None else unreachable(self._api.machine(), row)
        senders = self._senders(owner, row, source_request, request.node_id)
        async with contextlib.aclosing(senders):
            async for node, source_request.stored_folder in senders:
                if node.id == request.node_id and not source_request.stored_folder:
                    continue
                call = open_call(self._api.channel_to(node), READ_CHUNKS, source_request, context)
                responses = pass_on(call, node.name)
                first = None
                try:
                    is_slow_source = source_request.stored_folder or source_request.fetch_missing
                    async with asyncio.timeout(None if is_slow_source else AGENT_TIMEOUT_S):
                        first = await anext(responses, None)
                except TimeoutError:
                    failure = NodeUnreachableError(f"node {node.name} does not answer")
                except PrismError as error:
                    failure = error
                if first is not None:
                    yield first
                    async for response in responses:
                        yield response
                    return
        raise failure

    async def _senders(
        self, owner: str, row: SavedRow | None, wanted: pb.ReadChunksRequest, reader_id: str
    ) -> AsyncGenerator[_Sender, None]:
        machine = self._api.machine()
        key = (owner, wanted.digest)
        holder_ids = {self._last_holders.get(key, "")}
        senders = list[_Sender]()
        if row is not None:
            holder_ids.update(machine.catalogue.holders(row))
            senders += _store_readers(machine, row, reader_id)
            # The node that created the snapshot may not have reported it yet.
            if row.is_snapshot and not row.origin:
                holder_ids.add(row.node_id)
        senders += ((node, "") for node in ready_nodes(machine) if node.id in holder_ids)
        # The reader checks the data. If it is wrong, its next request may reach another node.
        random.shuffle(senders)
        for each in senders:
            yield each
        # Next, try the nodes that have a part of the snapshot, or have not yet reported all of it.
        if row is not None and row.is_snapshot:
            partial_holder_ids = {
                row.node_id,
                *machine.catalogue.reporters(row.reference),
            } - holder_ids
            for node in ready_nodes(machine):
                if node.id in partial_holder_ids:
                    yield node, ""
        others = [
            node for node in ready_nodes(machine) if wanted.digest and node.id not in holder_ids
        ]
        for image, node in await find_by_digest(self._api, owner, wanted.digest, others):
            if image.is_complete and wanted.blob in image.layer_blobs:
                self._last_holders[key] = node.id
                yield node, ""
        # Only the node that has pulled the image of a snapshot knows its registry.
        wanted.fetch_missing = True
        puller = row.node_id if row is not None and row.kind is Kind.BASE else ""
        for node in ready_nodes(machine):
            if node.id == puller:
                yield node, ""
        # A damaged replica of an image still has most chunks.
        wanted.fetch_missing = False
        if row is not None and not row.is_snapshot:
            for node in others:
                if row.reference in machine.catalogue.reported(node.id):
                    yield node, ""


def unreachable(machine: Machine, row: SavedRow) -> PrismError:
    """Return the error for an object that no reachable node has."""
    name = shorten(row.plain_name)
    why = records.why_unreachable(machine, row)
    nodes = records.expected_holders(machine, row)
    retry_after_s = 1.0 if any(it.state is not NodeState.LOST for it in nodes) else None
    if row.is_snapshot:
        name = row.plain_name
        text = f"snapshot {name}: {why}; `prismctl snapshot rm {name}` removes it"
        return WrongStateError(text, reason="SNAPSHOT_UNKNOWN", retry_after_s=retry_after_s)
    return WrongStateError(
        f"image {name}: {why}; `prismctl image import` stores it again, and `prismctl image rm` "
        "removes it",
        reason="IMAGE_NODE_LOST",
        retry_after_s=retry_after_s,
    )


def not_found(name: str, note: str = "") -> PrismError:
    """Return the error for a name that is not in the catalogue. `note` is a `Search.note`."""
    plain = without_owner(name)
    if plain.startswith(SNAPSHOT):
        text = f"there is no snapshot {plain.removeprefix(SNAPSHOT)!r}: see `prismctl snapshot ls`"
        if is_integer(number := plain.removeprefix(SNAPSHOT)):
            text += f"; `prismctl history SANDBOX {number} -o name` names the snapshot of a step"
        text += note and f"; {note}"
        return NotFoundError(text, field="name", reason="SNAPSHOT_NOT_FOUND")
    return NotFoundError(
        f"image {shorten(plain)} is on no other node",
        field="image",
        reason="IMAGE_NOT_FOUND",
        metadata={"regions": note} if note else None,
    )
