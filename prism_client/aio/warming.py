"""Pulls the images of a whole suite: each on one node, within a disk budget."""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from prism.image.v1 import image_pb2 as pb
from prism.node.v1 import node_pb2

from prism_client.aio.connection import Connection
from prism_client.aio.models import WarmedImage
from prism_client.aio.operations.images import delete_image, list_images, pull_image
from prism_client.aio.operations.nodes import get_resources, list_nodes
from prism_client.compat import TaskGroup
from prism_client.errors import ClientError
from prism_contract.errors import PrismError
from prism_contract.image_names import parse_image
from prism_contract.names import NODE_LABEL

#: Default number of concurrent pulls. Registries limit the pulls of one client.
JOBS: Final = 8
#: The most concurrent pulls that a caller may ask for.
JOBS_MAX: Final = 256
#: The default budget, as a fraction of a node's image cache. The size of an image
#: is known only after its pull, and a node that runs out of space evicts the images of earlier
#: pulls.
_DEFAULT_DISK_FRACTION: Final = 0.8
#: Maximum number of concurrent pulls on one node. More would not be faster, and each of the images
#: may turn out to be too large.
_NODE_PULLS_MAX: Final = 3
#: Number of nodes that are asked concurrently for their free disk space.
_CONCURRENT_QUERIES_MAX: Final = 32
#: The reason for an image that did not fit.
NO_ROOM: Final = "NO_ROOM"
_CACHED: Final = "using the image that is cached on the node"
_NODE_IS_FULL: Final = "IMAGE_DISK_FULL"
_NODE_IS_GONE: Final = "NODE_UNREACHABLE"


@dataclass
class _Node:
    """A node, and the disk space that the suite's images use on it."""

    name: str
    budget_bytes: int
    #: The references and digests of the images that the node had before the warming.
    initial_images: set[str] = field(default_factory=set)
    #: The sizes of the suite's layers by their digests. Images can share them.
    layers: dict[str, int] = field(default_factory=dict)
    pulls: int = 0
    #: Whether an image did not fit, although it would fit into an empty budget. If so, the node
    #: gets no more images of unknown size.
    is_full: bool = False
    #: Why the node is unreachable; None if it is reachable.
    failure: PrismError | None = None

    def fits(self, layers: Mapping[str, int]) -> bool:
        return sum({**self.layers, **layers}.values()) <= self.budget_bytes

    def load(self) -> tuple[int, float]:
        return self.pulls, sum(self.layers.values()) / max(1, self.budget_bytes)


async def warm_images(
    connection: Connection,
    references: Iterable[str],
    *,
    disk_bytes: int,
    jobs: int,
    node_selector: Mapping[str, str],
    on_result: Callable[[WarmedImage], None],
) -> list[WarmedImage]:
    """Implement `AsyncImages.warm`."""
    waiting = deque(dict.fromkeys(references))
    results = {each: WarmedImage(each) for each in waiting}
    warming = _Warming(connection, await _find_nodes(connection, disk_bytes, node_selector))

    async def work() -> None:
        while waiting:
            reference = waiting.popleft()
            results[reference] = await warming.warm(reference)
            on_result(results[reference])

    await warming.load_initial_images()
    try:
        async with TaskGroup() as workers:
            for _ in range(jobs):
                workers.create_task(work())
    except Exception as group:  # noqa: BLE001  (Python 3.10 has no ExceptionGroup)
        raise getattr(group, "exceptions", [group])[0] from None
    return await warming.check(list(results.values()))


async def _find_nodes(
    connection: Connection, disk_bytes: int, selector: Mapping[str, str]
) -> list[_Node]:
    """Return the reachable nodes that accept new sandboxes."""
    suitable = [
        node
        for node in await list_nodes(connection)
        if node.state == node_pb2.NODE_STATE_READY and node.pulls_images and not node.cordoned
        if selector.items() <= {**node.labels, NODE_LABEL: node.id}.items()
    ]
    semaphore = asyncio.Semaphore(_CONCURRENT_QUERIES_MAX)

    async def measure(node: node_pb2.Node) -> _Node | None:
        with contextlib.suppress(PrismError):
            async with semaphore:
                answer = await get_resources(connection, node.id)
            limit_bytes = answer.data.limit_bytes
            return _Node(
                node.name, min(disk_bytes, limit_bytes) or int(limit_bytes * _DEFAULT_DISK_FRACTION)
            )
        return None

    if nodes := [each for each in await asyncio.gather(*map(measure, suitable)) if each]:
        return nodes
    raise ClientError(
        f"no node{' with these labels' if selector else ''} can pull images now: see the nodes "
        "with `prismctl node ls`",
        reason="NO_SUITABLE_NODE",
    )


class _Warming:
    """Chooses a node for each image, and tracks the disk space that the images use there."""

    def __init__(self, connection: Connection, nodes: list[_Node]) -> None:
        self._connection = connection
        self._nodes = {node.name: node for node in nodes}
        self._pull_has_ended = asyncio.Condition()

    async def load_initial_images(self) -> None:
        """Record which images the nodes already have."""
        for image in (await list_images(self._connection))[0]:
            for copy in image.copies:
                if node := self._nodes.get(copy.node_name):
                    node.initial_images.update((image.digest, *image.references))

    async def warm(self, reference: str) -> WarmedImage:
        """Pull an image on a node that has disk space for it."""
        layers: Mapping[str, int] = {}
        tried: set[str] = set()
        while node := await self._choose(reference, layers, tried):
            tried.add(node.name)
            try:
                pulled = await self._pull(node, reference)
                layers = dict(pulled.layer_bytes)
                if node.fits(layers):
                    node.layers.update(layers)
                    image = pulled.image
                    note = pulled.registry_problem and f"{pulled.registry_problem}; {_CACHED}"
                    return WarmedImage(
                        reference, node.name, image.digest, image.size_bytes, message=note
                    )
                node.is_full |= sum(layers.values()) <= node.budget_bytes
                await self._undo_pull(node, reference, pulled.image.digest)
            except PrismError as error:
                if error.reason == _NODE_IS_GONE:
                    node.failure = error
                elif error.reason != _NODE_IS_FULL:
                    return WarmedImage(reference, reason=error.reason, message=error.message)
            finally:
                async with self._pull_has_ended:
                    node.pulls -= 1
                    self._pull_has_ended.notify_all()
        failures = [node.failure for node in self._nodes.values() if node.failure]
        if len(failures) == len(self._nodes):
            return WarmedImage(reference, reason=_NODE_IS_GONE, message=failures[0].message)
        return WarmedImage(
            reference,
            size_bytes=sum(layers.values()),
            reason=NO_ROOM,
            message="no node has room for it within the budget",
        )

    async def _choose(
        self, reference: str, layers: Mapping[str, int], tried: set[str]
    ) -> _Node | None:
        """Wait until a node can start the pull, and return it; None if no node has disk space.

        A node that has the image is preferred, so a second run downloads only the missing images.
        """
        name = _full_name(reference)
        async with self._pull_has_ended:
            while True:
                candidates = [
                    node
                    for node in self._nodes.values()
                    if node.name not in tried and not node.failure and node.fits(layers)
                ]
                nodes = [node for node in candidates if name in node.initial_images]
                nodes = nodes or [node for node in candidates if layers or not node.is_full]
                node = min(nodes, key=_Node.load, default=None)
                if node is None:
                    return None
                if node.pulls < _NODE_PULLS_MAX:
                    node.pulls += 1
                    return node
                await self._pull_has_ended.wait()

    async def _pull(self, node: _Node, reference: str) -> pb.PullImageResponse:
        last = pb.PullImageResponse()
        request = pb.PullImageRequest(image=reference, node=node.name, accept_cached=True)
        async for response in pull_image(self._connection, request, waits_for_node=False):
            last = response
        return last

    async def _undo_pull(self, node: _Node, reference: str, digest: str) -> None:
        """Remove an image that is too large, unless the node had it before."""
        if digest not in node.initial_images:
            # The deletion fails if the image is in use now, or if the user is not an admin.
            with contextlib.suppress(PrismError):
                await delete_image(self._connection, reference, node.name)

    async def check(self, results: list[WarmedImage]) -> list[WarmedImage]:
        """Return the results, corrected for the images that nodes have removed meanwhile."""
        images, failures = await list_images(self._connection)
        present = {(image.digest, copy.node_name) for image in images for copy in image.copies}
        unreachable = {each.node_name for each in failures}
        return [
            each
            if each.reason or each.node in unreachable or (each.digest, each.node) in present
            else WarmedImage(
                each.reference,
                size_bytes=each.size_bytes,
                reason=NO_ROOM,
                message=f"node {each.node} has removed it again, to make room for other images",
            )
            for each in results
        ]


def _full_name(reference: str) -> str:
    """Return a reference in the normalized form of image lists. The node refuses invalid ones."""
    with contextlib.suppress(PrismError):
        return str(parse_image(reference))
    return reference
