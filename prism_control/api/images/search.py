"""Finds images on the nodes of this cluster, for other nodes and for other regions."""

import contextlib
import hashlib
import itertools
from collections.abc import AsyncIterator, Iterable
from typing import Final, TypeAlias

from prism.image.v1 import image_pb2 as pb
from prism.image.v1 import image_pb2_grpc
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import NotFoundError, PrismError, WrongStateError
from prism_contract.image_names import (
    SHARED,
    short_name,
    split_owner,
    without_owner,
)
from prism_contract.names import shorten
from prism_control.api import records
from prism_control.api.agent_answers import WrongAnswerError
from prism_control.api.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_some,
    call_agent,
    call_options,
    open_call,
    pass_on,
    ready_nodes,
)
from prism_control.api.context import ApiContext
from prism_control.api.forward import Context
from prism_control.state.catalogue import SavedRow, shared_name
from prism_control.state.machine import Machine
from prism_control.state.model import IMAGE_LABEL, NodeRow, NodeState
from prism_control.state.stored import StoredCopy

#: An image, and a node that has it.
Found: TypeAlias = tuple[pb.FindImageResponse, NodeRow]

#: Images that readers have found lately.
_FOUND_MAX: Final = 10_000


class FoundImages:
    """The images that nodes or regions have found lately.

    They may read the layers of these, also if another image gets the reference meanwhile.
    """

    def __init__(self) -> None:
        #: As keys: the reader, the short reference and the digest.
        self._found: dict[tuple[str, str, str], None] = {}
        #: By the id of a blob: the id of the node that has sent chunks of it last.
        self._holders: dict[str, str] = {}

    def add(self, reader: str, reference: str, image: pb.FindImageResponse) -> None:
        """Record that a reader has found an image."""
        self._found[reader, reference, digest_of(image)] = None
        while len(self._found) > _FOUND_MAX:
            del self._found[next(iter(self._found))]

    def has(self, reader: str, reference: str, digest: str) -> bool:
        """Return whether a reader has found an image."""
        return (reader, reference, digest) in self._found

    async def holder(
        self,
        api: ApiContext,
        machine: Machine,
        image: pb.FindImageRequest,
        blob: str,
        reader: str,
        snapshot: str = "",
    ) -> Found:
        """Return a node with all of an image that has a blob, other than the reader.

        If there is none, return any node that can read the image in the object store.

        An image is read with many calls, so the last node is asked before all others.

        Raises:
            PrismError: There is none.
        """
        last = machine.node(self._holders.pop(blob, ""))
        for nodes in ([last], None) if last is not None else (None,):
            found = await find_images(api, machine, image, nodes, snapshot=snapshot, is_read=True)
            for each, node in found:
                if each.is_from_store and blob in each.layer_blobs:
                    return each, node
                if each.is_complete and blob in each.layer_blobs and node.id != reader:
                    self._holders[blob] = node.id
                    if len(self._holders) > _FOUND_MAX:
                        del self._holders[next(iter(self._holders))]
                    return each, node
        raise not_found(machine, image.image)


def read_layer(
    api: ApiContext, found: Found, request: pb.ReadChunksRequest, context: Context
) -> AsyncIterator[bytes]:
    """Return the encoded responses of the node of an image to a request for chunks."""
    image, node = found
    wanted = pb.ReadChunksRequest(
        digest=digest_of(image),
        blob=request.blob,
        chunks=request.chunks,
        stored_folder=image.stored.folder if image.is_from_store else "",
    )
    return pass_on(open_call(api.channel_to(node), records.READ_CHUNKS, wanted, context), node.name)


def digest_of(image: pb.FindImageResponse) -> str:
    """Return the digest of an image."""
    return f"sha256:{hashlib.sha256(image.config).hexdigest()}"


async def find_images(
    api: ApiContext,
    machine: Machine,
    request: pb.FindImageRequest,
    nodes: Iterable[NodeRow] | None = None,
    *,
    snapshot: str = "",
    is_read: bool = False,
) -> list[Found]:
    """Return the answers of the nodes that have an image.

    The leader knows which image a name means. No node can make others use one by its answer.

    Args:
        api: The control node.
        machine: The replicated state.
        request: The request for the agents.
        nodes: The nodes to ask; None: all that can have the image. If none of these has all of it,
            one reads it in the object store.
        snapshot: The reference of a snapshot that needs the image. It says what the data of the
            image is, and may be stored with it. Until then, any other copy may have the image.
        is_read: Whether a sandbox already has the image, and loads more of it. Then the object
            store may also have it in a retired copy, or under another name.
    """
    row = _row_of(api, machine, request)
    plain = without_owner(request.image)
    digest = row.id if row else request.digest or (plain if plain.startswith("sha256:") else "")
    if not digest:
        return []
    known = row or _with_digest(machine, split_owner(request.image)[0], digest)
    # Nodes can have a shared image under the name of the project that asks.
    wanted = request if row is None else pb.FindImageRequest(image=request.image, digest=digest)
    of_snapshot = _base_of(api, machine, snapshot, digest)
    content_digest = of_snapshot or (known.content_digest if known else "")
    references = (known.reference if known else "", snapshot)
    copies = (machine.catalogue.stored.copies.get(each) for each in references)
    stored = next((each for each in copies if each and each.image_digest == digest), None)

    async def ask(node: NodeRow, copy: StoredCopy | None = None) -> Found:
        agent: image_pb2_grpc.ImageTransferServiceAsyncStub
        agent = image_pb2_grpc.ImageTransferServiceStub(api.channel_to(node))
        asked = wanted if copy is None else pb.FindImageRequest(stored_folder=copy.folder.name)
        call = agent.FindImage(asked, **call_options(AGENT_TIMEOUT_S))
        image: pb.FindImageResponse = await call_agent(call, node.name)
        expected = content_digest or (copy.image_content_digest if copy else image.content_digest)
        if digest_of(image) != digest or image.content_digest != expected:
            raise WrongAnswerError(f"node {node.name} has another image")
        image.ClearField("stored")
        image.is_from_store = copy is not None
        image.lacks_reference |= copy is not None
        if stored is not None and stored.image_content_digest == image.content_digest:
            image.stored.store, image.stored.folder = stored.folder.store, stored.folder.name
        if row is not None:
            image.is_local, image.origin = _is_saved(machine, row), row.origin
            image.lacks_reference = False
            image.create_time.FromMilliseconds(row.create_ms)
        return image, node

    if nodes is not None:
        return (await ask_some(nodes, ask))[0]
    if row is not None:
        found = await records.ask_for_copy(machine, row, ask)
    else:
        # Each pull asks with `local_only`, so only the nodes are asked that have reported the name.
        asked = _reporting(machine, request.image) if request.local_only else ready_nodes(machine)
        found, _ = await ask_some((node for node in asked if node.state is NodeState.READY), ask)
    # The reader must not keep the image of a snapshot as if it were saved under this name.
    may_read = row is not None or not request.local_only
    if not may_read or any(image.is_complete for image, _ in found):
        return found
    if stored is None and (is_read or of_snapshot):
        stored = _any_copy(machine, split_owner(request.image)[0], digest, content_digest)
    if stored is not None:
        for node in records.store_readers(machine, stored):
            with contextlib.suppress(PrismError):
                return [await ask(node, stored), *found]
    return found


def _row_of(api: ApiContext, machine: Machine, request: pb.FindImageRequest) -> SavedRow | None:
    """Return the row of the image that a request names, unless it asks for another digest."""
    name = short_name(request.image)
    row = machine.catalogue.resolve(name) or api.memory.find(name)
    if row is None or request.digest not in ("", row.id):
        return None
    return None if request.local_only and not _is_saved(machine, row) else row


def _base_of(api: ApiContext, machine: Machine, snapshot: str, digest: str) -> str:
    """Return the `content_digest` that an image must have for a snapshot; empty: any."""
    row = machine.catalogue.rows.get(snapshot) or api.memory.find(snapshot)
    if row is None or not row.is_snapshot:
        return ""
    details = snapshot_pb2.Snapshot.FromString(row.details)
    return details.image_content_digest if details.image_digest == digest else ""


def _is_saved(machine: Machine, row: SavedRow) -> bool:
    """Return whether nodes get an image from each other, and not from its registry."""
    return row.reference in machine.catalogue.rows or records.is_build_cache(row.reference)


def _with_digest(machine: Machine, owner: str, digest: str) -> SavedRow | None:
    return next((row for row in machine.catalogue.of_owner(owner) if row.id == digest), None)


def _any_copy(machine: Machine, owner: str, digest: str, content_digest: str) -> StoredCopy | None:
    """Return a copy of any name that has an image: of an image or a snapshot, retired or not."""
    catalogue, owners = machine.catalogue, (owner, SHARED)
    rows = (row for each in owners for row in catalogue.of_owner(each))
    live = filter(None, (catalogue.stored.copies.get(row.reference) for row in rows))
    for copy in itertools.chain(catalogue.stored.retired.values(), live):
        is_same = copy.image_digest == digest and content_digest in ("", copy.image_content_digest)
        if is_same and copy.folder.owner in owners:
            return copy
    return None


def latest(found: Iterable[Found]) -> Found:
    """Return the answer to use. All have the same image, and its first node comes first."""
    return next(iter(found))


def is_made_here(machine: Machine, reference: str) -> bool:
    """Return whether a name belongs to an image of this region. No other region's replaces it."""
    row = machine.catalogue.resolve(short_name(reference))
    return row is not None and not row.origin


def not_found(machine: Machine, reference: str, note: str = "") -> PrismError:
    """Return the error if no node that can be reached has an image.

    Args:
        machine: The replicated state.
        reference: The reference with its owner.
        note: What `Search.note` says about the other regions.
    """
    name = shorten(without_owner(reference))
    row = machine.catalogue.resolve(short_name(reference))
    if row is not None and not row.origin:
        return WrongStateError(
            f"image {name}: {records.why_unreachable(machine, row)}; `prismctl image import` "
            "stores it again, and `prismctl image rm` gives it up",
            reason="IMAGE_NODE_LOST",
        )
    return NotFoundError(
        f"image {name} is on no other node",
        field="image",
        reason="IMAGE_NOT_FOUND",
        metadata={"regions": note} if note else None,
    )


def _reporting(machine: Machine, reference: str) -> list[NodeRow]:
    """Return the nodes that have reported the name of an image."""
    name = short_name(reference)
    labels = {(f"{IMAGE_LABEL}{each}", "") for each in (name, shared_name(name))}
    return [row for row in machine.nodes() if not labels.isdisjoint(row.labels)]
