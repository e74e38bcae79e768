"""Images of the Dockerfiles of tasks, which are built once for all sandboxes of this program."""

import asyncio
import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final
from weakref import WeakValueDictionary

from prism.node.v1 import node_pb2

from prism_client.aio.building.build import BuildOptions, build_image
from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import get_image
from prism_client.aio.operations.nodes import list_nodes
from prism_client.aio.options import SandboxOptions
from prism_client.compose.model import Project
from prism_contract.errors import InvalidArgumentError, NotFoundError, PrismError
from prism_contract.image_names import parse_image

#: The options of a sandbox that can use the internet, but not the node's own network.
INTERNET: Final[SandboxOptions] = {"allow": ["0.0.0.0/0", "::/0"], "allow_dns": ["*"]}

_log = logging.getLogger(__name__)
#: Tasks with the same image wait until the first one has built it. A lock works in only one event
#: loop, and each evaluation of a program can have its own loop.
_locks: Final = WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], asyncio.Lock]()
#: Images that this program has built.
_built: Final[set[str]] = set()


async def ensure_image(
    image: str,
    directory: str | os.PathLike[str],
    build: BuildOptions,
    sandbox: SandboxOptions,
    *,
    use_earlier: bool,
) -> bool:
    """Build an image in the cluster, unless this program has done it.

    As with Docker, the commands can use the internet, if the nodes allow it.

    Args:
        image: Reference for the image.
        directory: The directory with the Dockerfile.
        build: The options of the build.
        sandbox: The options of the sandboxes in which commands run. With `allow` or `allow_dns`,
            they reach only these addresses.
        use_earlier: Whether an image that another program has built is accepted too.

    Returns:
        Whether the image was built now.

    Raises:
        PrismError: The build failed.
    """
    connection = Connection.shared()
    async with _locks.setdefault((asyncio.get_running_loop(), image), asyncio.Lock()):
        # Check again even after a build: the node with the only copy may have been lost.
        if (use_earlier or image in _built) and await _exists(connection, image):
            return False
        is_offline = False
        if not sandbox.keys() & INTERNET.keys():
            is_offline = not await _have_internet(connection)
            if not is_offline:
                sandbox = sandbox.copy()
                sandbox.update(INTERNET)
        try:
            await build_image(connection, directory, image, build, sandbox)
        except PrismError:
            if is_offline:
                _log.warning(
                    "Prism: the commands of the Dockerfile had no network, because no node of the "
                    "cluster runs with --egress"
                )
            raise
        _built.add(image)
        return True


def with_built_images(project: Project, images: Mapping[str, str]) -> Project:
    """Return a project without builds. `images` has the result of each build, by service name."""
    # A service can use the image that another one builds.
    tags = {_full_name(each.image): images[each.name] for each in project.services if each.build}
    services = [
        replace(
            each,
            build=None,
            image=images.get(each.name, tags.get(_full_name(each.image), each.image)),
        )
        for each in project.services
    ]
    return replace(project, services=tuple(services))


def _full_name(image: str) -> str:
    """Return the same name for `app` and `app:latest`. Other texts stay as they are."""
    with suppress(InvalidArgumentError):
        return str(parse_image(image))
    return image


async def _exists(connection: Connection, image: str) -> bool:
    try:
        stored = await get_image(connection, image)
    except NotFoundError:
        return False
    return bool(stored.redundancy.reachable or not stored.redundancy.wanted)


async def _have_internet(connection: Connection) -> bool:
    """Return whether sandboxes on any node can connect to other machines."""
    nodes = await list_nodes(connection)
    return any(node.state == node_pb2.NODE_STATE_READY and node.egress.ready for node in nodes)
