"""The references of images: which ones a project sees, and how nodes lose outdated ones."""

import logging
from collections.abc import Iterable

from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_common.image_names import SHARED, split_owner
from prism_control.api.agent_calls import AGENT_TIMEOUT_S, ask_some, call_agent, call_options
from prism_control.api.context import ApiContext
from prism_control.state.model import NodeRow

logger = logging.getLogger(__name__)


def show(image: image_pb2.Image, owner: str) -> bool:
    """Leave only the references that a project may see. Return whether there are any.

    Args:
        image: An image from an agent, whose references have their owners.
        owner: The owner for whom to show it, besides the references that all projects share.
    """
    owned = map(split_owner, image.references)
    image.shared_references.extend(sorted(name for each, name in owned if each == SHARED))
    parts: list[image_pb2.Image | image_pb2.ImageCopy] = [image, *image.copies]
    for part in parts:
        owned = map(split_owner, part.references)
        shown = sorted({name for each, name in owned if each in (owner, SHARED)})
        del part.references[:]
        part.references.extend(shown)
    return bool(image.references)


async def forget_older(api: ApiContext, image: str, nodes: Iterable[NodeRow]) -> None:
    """Remove a reference from the nodes that know an older image by it.

    Otherwise new sandboxes would get one or the other, depending on their node.

    Args:
        api: The control node.
        image: The reference with its owner.
        nodes: The nodes.
    """
    request = image_pb2.RemoveImageRequest(image=image, reference_only=True)

    async def forget(node: NodeRow) -> None:
        call = agent_of(api, node).RemoveImage(request, **call_options(AGENT_TIMEOUT_S))
        await call_agent(call, node.name)

    for failure in (await ask_some(nodes, forget))[1]:
        if failure.reason != "IMAGE_NOT_FOUND":
            logger.warning(
                "node %s may still have an older image %s: %s",
                failure.node_name, split_owner(image)[1], failure.message,
            )  # fmt: skip


def agent_of(api: ApiContext, node: NodeRow) -> "image_pb2_grpc.ImageServiceAsyncStub":
    """Return the service of a node for images."""
    return image_pb2_grpc.ImageServiceStub(api.channel_to(node))
