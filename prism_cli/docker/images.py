"""Finds the images of the cluster by the names that Docker's clients use."""

import asyncio
import json
import re
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

from prism.image.v1 import image_pb2 as pb

from prism_cli.docker.http import DockerError
from prism_cli.docker.values import find_by_prefix, new_id
from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import get_image, list_images
from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.image_names import BUILD_CACHE, parse_image, short_name

#: Every image in the cluster needs a reference, so untagged images get one in this repository.
_UNTAGGED: Final = "localhost/prism/untagged"
_ID: Final = re.compile(r"(?:sha256:)?([0-9a-f]{4,64})")
#: How long a lookup is cached. A lookup asks all nodes, and containers come in bursts.
_CACHE_TTL_S: Final = 2.0


def untagged_reference() -> str:
    """Return a reference for a new image without a tag."""
    return f"{_UNTAGGED}:{new_id()[:24]}"


def join_reference(name: str, tag: str) -> str:
    """Return the reference of the parameters `repo` and `tag`; the tag can be a digest."""
    if not tag:
        return name
    repository = re.sub(r"(:[^/@]*)?(@.*)?$", "", name)
    return f"{repository}{'@' if ':' in tag else ':'}{tag}"


def is_id_of(name: str, digest: str) -> bool:
    """Return whether a name is the id of an image, or a prefix of at least four digits."""
    match = _ID.fullmatch(name)
    return match is not None and digest.startswith(f"sha256:{match[1]}")


def tags_of(image: pb.Image) -> list[str]:
    """Return the tags of an image as Docker shows them."""
    hidden = (f"{_UNTAGGED}:", f"{BUILD_CACHE}:")
    names = (each for each in image.references if not each.startswith(hidden))
    return [short_name(each) for each in names if "@" not in each]


def configuration_of(image: pb.Image) -> dict[str, Any]:
    """Return the configuration of an image, as the OCI image specification defines it."""
    configuration = json.loads(image.config_json or "{}")
    return configuration if isinstance(configuration, dict) else {}


@dataclass(slots=True)
class _Lookup:
    """The cached result for one name, which all callers share until `end_s`."""

    end_s: float
    found: tuple[str, pb.Image] | None = None
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Images:
    """The images that the project can use."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._lookups: dict[str, _Lookup] = {}

    def forget(self) -> None:
        """Invalidate the cache, because an image has changed."""
        self._lookups.clear()

    async def all(self) -> list[pb.Image]:
        """Return the images without their configurations. The build cache is omitted."""
        images, _ = await list_images(self._connection)
        cache = f"{BUILD_CACHE}:"
        return [it for it in images if not all(each.startswith(cache) for each in it.references)]

    async def find(self, name: str) -> tuple[str, pb.Image]:
        """Return a reference of an image, and the image, by a reference or a prefix of its id.

        Raises:
            DockerError: No node has it.
        """
        now_s = time.monotonic()
        self._lookups = {key: it for key, it in self._lookups.items() if it.end_s > now_s}
        lookup = self._lookups.setdefault(name, _Lookup(now_s + _CACHE_TTL_S))
        async with lookup.lock:
            lookup.found = lookup.found or await self._look_up(name)
        if lookup.found is None:
            tag = "" if _ID.fullmatch(name) or re.search("[:@][^/]*$", name) else ":latest"
            raise DockerError(404, f"No such image: {name}{tag}")
        return lookup.found

    async def _look_up(self, name: str) -> tuple[str, pb.Image] | None:
        id_match = _ID.fullmatch(name)
        if not name.startswith("sha256:") and not (id_match and len(name) == len(new_id())):
            try:
                reference = str(parse_image(name))
            except InvalidArgumentError as error:
                raise DockerError(400, f"invalid reference format: {error.message}") from None
            with suppress(NotFoundError):
                return reference, await self.get(reference)
        if id_match:
            images = {each.digest: each for each in await self.all()}
            if listed := find_by_prefix(images, f"sha256:{id_match[1]}"):
                image = await self.get(listed.references[0])
                if image.digest == listed.digest:
                    return listed.references[0], image
                # Other nodes have pulled another image with the same tag.
                return listed.digest, await self.get(listed.digest)
        return None

    async def get(self, reference: str) -> pb.Image:
        """Return an image with its configuration."""
        return await get_image(self._connection, reference)
