"""Lists the templates that clients have built, with their tags."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final

import msgspec
from cachetools import FIFOCache
from prism.image.v1 import image_pb2

from prism_client.aio.connection import Connection
from prism_client.aio.models import to_datetime
from prism_client.aio.operations.images import commit_sandbox, get_image, list_images
from prism_client.aio.operations.lifecycle import create_sandbox
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.options import SandboxOptions
from prism_client.aio.sandbox import AsyncSandbox
from prism_contract.errors import InvalidArgumentError, NotFoundError
from prism_contract.limits import (
    CPU_MILLICORES_DEFAULT,
    DISK_BYTES_DEFAULT,
    MEMORY_BYTES_DEFAULT,
    MIB,
)
from prism_gateway.e2b.fields import format_time, parse_limit
from prism_gateway.e2b.settings import ENVD_VERSION
from prism_gateway.e2b.templates.labels import Details, read_image
from prism_gateway.e2b.templates.names import DEFAULT_TAG, split_reference, to_image
from prism_gateway.e2b.templates.programs import image_unavailable_error

#: Size of the cache of image settings. The settings never change.
_CACHE_SIZE: Final = 2000
#: The length of a UUID.
_BUILD_LENGTH_MAX: Final = 36
#: Maximum number of concurrent requests for the settings of images.
_REQUESTS_MAX: Final = 8
#: A placeholder for the settings of an image whose nodes are unreachable.
_UNREACHABLE: Final = Details()


@dataclass(frozen=True, slots=True)
class Tag:
    """A tag of a template. The id of each build is a tag too, which clients do not see.

    Attributes:
        template: Name of the template.
        name: Name of the tag.
        build: Id of the build that has made the image.
        details: The sizes of its sandboxes.
        time: When the image was stored.
        use_time: When a sandbox last started from it; None if this is not known.
    """

    template: str
    name: str
    build: str
    details: Details
    time: datetime
    use_time: datetime | None


class Catalog:
    """Finds the templates among the images of a project."""

    def __init__(self) -> None:
        #: A cache of the template labels of images, by digest, without commands. The entry of an
        #: ordinary image is empty.
        self._cache: FIFOCache[str, Details | None] = FIFOCache(_CACHE_SIZE)
        self._requests = asyncio.Semaphore(_REQUESTS_MAX)

    async def find(
        self, connection: Connection, template: str = "", *, needs_all: bool = False
    ) -> list[Tag]:
        """Return the tags of a template, or of all templates, the latest image first.

        Without `needs_all`, it leaves out the images that no node can describe at the moment.

        Raises:
            RefusedError: No node can describe any image of the named template. With `needs_all`, a
                single image that no node can describe causes this error.
        """
        images, _ = await list_images(connection)
        named = []
        for image in images:
            names = [split_reference(each) for each in image.references]
            if wanted := [each for each in names if each[0] and template in ("", each[0])]:
                named.append((image, wanted))
        details = await asyncio.gather(*(self._read(connection, image) for image, _ in named))
        tags = [
            _make_tag(image, name, found)
            for (image, names), found in zip(named, details, strict=True)
            for name in names
            if found and found is not _UNREACHABLE
        ]
        for (_, names), found in zip(named, details, strict=True):
            if found is _UNREACHABLE and (needs_all or (template and not tags)):
                raise image_unavailable_error(to_image(*names[0]))
        return sorted(tags, key=lambda tag: tag.time, reverse=True)

    async def _read(self, connection: Connection, image: image_pb2.Image) -> Details | None:
        if image.digest not in self._cache:
            try:
                async with self._requests:
                    found = await get_image(connection, image.digest)
            except NotFoundError:  # removed meanwhile
                return None
            if not found.config_json:
                return _UNREACHABLE
            details = read_image(found.config_json).details
            if details is not None:
                details = msgspec.structs.replace(
                    details,
                    build=details.build[:_BUILD_LENGTH_MAX],
                    start="",
                    ready="",
                    start_user="",
                    start_directory="",
                )
            self._cache[image.digest] = details
        return self._cache[image.digest]


async def copy_image(
    connection: Connection, image: str, name: str, options: SandboxOptions
) -> None:
    """Give an image another name, too.

    Args:
        connection: The client's connection.
        image: Reference of the image.
        name: The other reference.
        options: The options of the sandbox that this needs.
    """
    options = {**options, "history": 0}
    async with AsyncSandbox(*await create_sandbox(connection, image, options)) as sandbox:
        await commit_sandbox(SandboxRef(connection, sandbox.id), name)


def _make_tag(image: image_pb2.Image, name: tuple[str, str], details: Details) -> Tag:
    uses = [
        to_datetime(each.last_use_time) for each in image.copies if each.HasField("last_use_time")
    ]
    return Tag(
        *name,
        details.build,
        details,
        min(to_datetime(each.create_time) for each in image.copies or [image]),
        max(uses, default=None),
    )


def describe_tags(tags: Sequence[Tag]) -> list[dict[str, Any]]:
    """Return the tags of a template as E2B's API does."""
    return [
        {"tag": each.name, "buildID": each.build, "createdAt": format_time(each.time)}
        for each in tags
        if each.name != each.build
    ]


def describe_templates(tags: Sequence[Tag]) -> list[dict[str, Any]]:
    """Return the templates with these tags as E2B's API does, in order of their names."""
    by_name: dict[str, list[Tag]] = {}
    for tag in tags:
        by_name.setdefault(tag.template, []).append(tag)
    return [_describe(name, by_name[name]) for name in sorted(by_name)]


def _describe(name: str, tags: Sequence[Tag]) -> dict[str, Any]:
    latest = tags[0]
    uses = [each.use_time for each in tags if each.use_time]
    default = next((each for each in tags if each.name == DEFAULT_TAG), None)
    return {
        **({"defaultBuild": _describe_build(default, tags)} if default else {}),
        "isDefault": False,
        "templateID": name,
        "names": [name],
        "aliases": [name],
        "public": False,
        "buildID": latest.build,
        "buildStatus": "ready",
        "buildCount": len({each.build for each in tags}),
        **_sizes(latest),
        "envdVersion": ENVD_VERSION,
        "createdAt": format_time(min(each.time for each in tags)),
        "updatedAt": format_time(latest.time),
        "createdBy": None,
        "lastSpawnedAt": format_time(max(uses)) if uses else None,
        "spawnCount": 0,  # not counted
    }


def describe_builds(
    tags: Sequence[Tag], parameters: Mapping[str, str]
) -> tuple[list[dict[str, Any]], dict[str, str]]:
    """Return a page of the builds of a template, newest first, and the response headers.

    Raises:
        InvalidArgumentError: A parameter of the URL is invalid.
    """
    limit = parse_limit(parameters)
    wanted = set(parameters.get("tags", "").split(",")) - {""}
    found = {each.build: each for each in tags if not wanted or each.name in wanted}
    ids = sorted(found, key=lambda build: (found[build].time, build), reverse=True)
    if first := parameters.get("nextToken"):
        if first not in ids:
            raise InvalidArgumentError(
                "nextToken: its build is gone; list again", field="nextToken"
            )
        ids = ids[ids.index(first) :]
    page = [_describe_build(found[each], tags) for each in ids[:limit]]
    return page, {"X-Next-Token": ids[limit]} if len(ids) > limit else {}


def _describe_build(tag: Tag, tags: Sequence[Tag]) -> dict[str, Any]:
    return {
        "buildID": tag.build,
        "status": "ready",
        **dict.fromkeys(("createdAt", "updatedAt", "finishedAt"), format_time(tag.time)),
        **_sizes(tag),
        "envdVersion": ENVD_VERSION,
        "tags": sorted(each.name for each in tags if each.build == tag.build != each.name),
    }


def _sizes(tag: Tag) -> dict[str, int]:
    details = tag.details
    sizes = {
        "cpuCount": details.cpu or CPU_MILLICORES_DEFAULT // 1000,
        "memoryMB": details.memory or MEMORY_BYTES_DEFAULT // MIB,
        "diskSizeMB": max(details.disk or 0, DISK_BYTES_DEFAULT // MIB),
        "maxCpuCount": details.cpu_max,
        "maxMemoryMB": details.memory_max,
    }
    return {name: size for name, size in sizes.items() if size}
