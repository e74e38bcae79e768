"""Finds images on the nodes of this cluster, for other nodes and for other regions."""

import hashlib
from collections.abc import Iterable
from typing import Final, TypeAlias

from prism.image.v1 import image_pb2 as pb
from prism.image.v1 import image_pb2_grpc

from prism_common.errors import NotFoundError, PrismError, WrongStateError
from prism_common.image_names import SHARED, add_owner, short_name, split_owner, without_owner
from prism_common.names import shorten
from prism_control.api.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_some,
    call_agent,
    call_options,
    ready_nodes,
)
from prism_control.api.context import ApiContext
from prism_control.state.machine import Machine
from prism_control.state.model import IMAGE_LABEL, NodeRow, NodeState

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

    def add(self, reader: str, reference: str, image: pb.FindImageResponse) -> None:
        """Record that a reader has found an image."""
        self._found[reader, reference, digest_of(image)] = None
        while len(self._found) > _FOUND_MAX:
            del self._found[next(iter(self._found))]

    def has(self, reader: str, reference: str, digest: str) -> bool:
        """Return whether a reader has found an image."""
        return (reader, reference, digest) in self._found


def digest_of(image: pb.FindImageResponse) -> str:
    """Return the digest of an image."""
    return f"sha256:{hashlib.sha256(image.config).hexdigest()}"


async def find_images(
    api: ApiContext,
    machine: Machine,
    request: pb.FindImageRequest,
    nodes: Iterable[NodeRow] | None = None,
) -> list[Found]:
    """Return the answers of the nodes that have an image.

    Args:
        api: The control node.
        machine: The replicated state.
        request: The request for the agents.
        nodes: The nodes to ask; None: all that can have the image.
    """

    async def ask(node: NodeRow) -> Found:
        agent: image_pb2_grpc.ImageTransferServiceAsyncStub
        agent = image_pb2_grpc.ImageTransferServiceStub(api.channel_to(node))
        call = agent.FindImage(request, **call_options(AGENT_TIMEOUT_S))
        return await call_agent(call, node.name), node

    if nodes is None:
        # Each pull asks with `local_only`, so only the nodes are asked that have reported the name.
        asked = _reporting(machine, request.image) if request.local_only else ready_nodes(machine)
        nodes = (row for row in asked if row.state is NodeState.READY)
    return (await ask_some(nodes, ask))[0]


def latest(found: Iterable[Found]) -> Found:
    """Return the latest image. One that was made in this region wins against copies."""
    return max(
        found,
        key=lambda each: (not each[0].origin, each[0].create_time.ToNanoseconds(), each[1].id),
    )


def not_found(machine: Machine, reference: str, note: str = "") -> PrismError:
    """Return the error if no node that can be reached has an image.

    Args:
        machine: The replicated state.
        reference: The reference with its owner.
        note: What `Search.note` says about the other regions.
    """
    name = shorten(without_owner(reference))
    lost = [row for row in _reporting(machine, reference) if row.state is not NodeState.READY]
    if lost:
        nodes = ", ".join(row.name for row in lost[:3])
        return WrongStateError(
            f"image {name}: it is on node {nodes}, which is {lost[0].state.name}: bring "
            "the node back, or import the image again with `prismctl image import`",
            reason="IMAGE_NODE_LOST",
        )
    return NotFoundError(
        f"image {name} is on no other node",
        field="image",
        reason="IMAGE_NOT_FOUND",
        metadata={"regions": note} if note else None,
    )


def _reporting(machine: Machine, reference: str) -> list[NodeRow]:
    """Return the nodes that have reported an image, also those that are lost."""
    name = short_name(reference)
    labels = {
        (f"{IMAGE_LABEL}{each}", "") for each in (name, add_owner(SHARED, split_owner(name)[1]))
    }
    return [row for row in machine.nodes() if not labels.isdisjoint(row.labels)]
