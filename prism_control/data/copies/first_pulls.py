"""Lets one node pull an image from its registry. All other nodes get it from their peers.

The node that the leader has chosen also determines the content digest of the image. Another node
counts as a source only if it has the same content, so it cannot replace an image by claiming to
have it. This state is not replicated: a new leader lets one node pull each image again.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Final

from cachetools import FIFOCache
from prism.image.v1 import image_pb2 as pb

from prism_contract.errors import CopyInProgressError, NotFoundError
from prism_contract.image_names import split_owner
from prism_control.calls.context import ApiContext
from prism_control.data.copies.sources import Found, find_by_digest, with_neighbours
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow, NodeState

#: Maximum images to remember; the least recently needed are evicted. Each takes about 1 KiB.
_IMAGES_MAX: Final = 50_000
#: Nodes that are remembered for an image, besides the first one.
_NODES_MAX: Final = 8


@dataclass(slots=True)
class _Pulled:
    """An image that a node was told to pull.

    Attributes:
        reference: The short reference under which the node needs the image.
        content_digest: The content digest that the node has reported; empty if not known yet.
        others: Ids of the nodes that were told to fetch the image from peers, oldest first.
    """

    node_id: str
    reference: str
    content_digest: str = ""
    others: list[str] = field(default_factory=list)


class FirstPulls:
    """The images that nodes have pulled from registries, for each project.

    Args:
        api: This control node.
        needs: Takes the id of a node; returns the short references for which it waits.
    """

    def __init__(self, api: ApiContext, needs: Callable[[str], Iterable[str]]) -> None:
        self._api = api
        self._needs = needs
        #: By short reference and digest. The digest alone is not enough, because a node could claim
        #: any digest for its reference.
        self._images: FIFOCache[tuple[str, str], _Pulled] = FIFOCache(_IMAGES_MAX)
        #: By a short reference: the digest that a node has last received for it from the registry.
        self._latest: FIFOCache[str, str] = FIFOCache(_IMAGES_MAX)

    async def find(
        self, machine: Machine, reader: NodeRow, reference: str, digest: str
    ) -> pb.FindImageResponse:
        """Return an image that a node is about to pull, with the nodes that have it.

        Args:
            machine: The replicated state.
            reader: The node.
            reference: The short reference for which the node waits, with the owner.
            digest: The digest that the node has received from the registry.

        Raises:
            CopyInProgressError: Another node pulls the image now.
            NotFoundError: No node has the image, so the reader must pull it.
        """
        key = (reference, digest)
        while (pulled := self._images.get(key)) is not None:
            # Check this before the nodes are asked, because the pull may end meanwhile.
            is_running = self._is_running(machine, pulled) and pulled.node_id != reader.id
            found = await self._find_holders(machine, pulled, digest, reader)
            if self._images.get(key) is not pulled:
                continue
            if found:
                self._images[key] = pulled  # now it is evicted last
                others = (each for each in pulled.others[1 - _NODES_MAX :] if each != reader.id)
                pulled.others = [*others, reader.id]
                self.note(reader, reference, digest)  # a tag can move back to an earlier image
                return with_neighbours(found, reader)
            if is_running:
                raise CopyInProgressError("another node pulls it from its registry")
            del self._images[key]
        self.note(reader, reference, digest)
        raise NotFoundError("no other node has the image", reason="IMAGE_NOT_FOUND")

    def note(self, node: NodeRow, reference: str, digest: str) -> None:
        """Record that a node pulls an image, or has pulled it."""
        self._images.setdefault((reference, digest), _Pulled(node.id, reference))
        self._latest[reference] = digest

    async def find_latest(self, machine: Machine, reader: NodeRow, reference: str) -> list[Found]:
        """Return the nodes with the image that was last pulled for a reference."""
        digest = self._latest.get(reference, "")
        pulled = self._images.get((reference, digest))
        return [] if pulled is None else await self._find_holders(machine, pulled, digest, reader)

    def forget(self, reference: str, digest: str, content_digest: str) -> str:
        """Forget a pull, so that the next node pulls again. Return the puller's id, if known."""
        pulled = self._images.get((reference, digest))
        if pulled is None or pulled.content_digest != content_digest:
            return ""
        return self._images.pop((reference, digest)).node_id

    def _is_running(self, machine: Machine, pulled: _Pulled) -> bool:
        node = machine.node(pulled.node_id)
        is_ready = node is not None and node.state is NodeState.READY
        return (
            is_ready
            and not pulled.content_digest
            and pulled.reference in self._needs(pulled.node_id)
        )

    async def _find_holders(
        self, machine: Machine, pulled: _Pulled, digest: str, reader: NodeRow
    ) -> list[Found]:
        """Return the nodes that have an image; empty if no node has the complete image."""
        ids = {pulled.node_id, *pulled.others} - {reader.id}
        # A call to a lost node would delay each pull until its timeout.
        nodes = [it for it in map(machine.node, ids) if it and it.state is not NodeState.LOST]
        found = await find_by_digest(self._api, split_owner(pulled.reference)[0], digest, nodes)
        for image, node in found:
            if node.id == pulled.node_id and not pulled.content_digest:
                pulled.content_digest = image.content_digest
        found = [each for each in found if each[0].content_digest == pulled.content_digest]
        # The reader gets the description of the first node in the list, so put the trusted node
        # first.
        found.sort(key=lambda each: each[1].id != pulled.node_id)
        return found if any(image.is_complete for image, _ in found) else []
