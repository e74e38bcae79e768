"""`prismctl image prune`."""

import sys
from collections.abc import Sequence

from prism.image.v1.image_pb2 import NodeFailure

from prism_cli.calls import as_error, remove_each
from prism_cli.command import command
from prism_cli.settings import Settings
from prism_cli.terminal.errors import fail_if_any
from prism_cli.terminal.quantities import format_bytes
from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import delete_image, list_images
from prism_client.aio.operations.volumes import delete_volume, list_volumes
from prism_client.sync.client import Client
from prism_contract.image_names import BUILD_CACHE, is_cache_volume


@command("prune", examples=["prismctl image prune"])
def prune(settings: Settings) -> None:
    """Remove the build cache: intermediate images and the volumes of RUN --mount=type=cache.

    Entries that a running build uses are kept. The next builds take longer. To see the cache size,
    look for names that contain build-cache in `prismctl image ls` and `prismctl volume ls`.
    The printed size includes layers that stay because other images use them.
    """
    with Client(settings.client_config()) as client:
        images, failures = client.run(list_images)
        volumes = client.run(list_volumes)
    images_to_remove = {
        name: image
        for image in images
        for name in image.references
        if name.startswith(f"{BUILD_CACHE}:") and not any(copy.in_use for copy in image.copies)
    }
    volumes_to_remove = {
        volume.name: volume.used_bytes
        for volume in volumes
        if is_cache_volume(volume.name) and not volume.sandbox_count
    }
    removed_bytes = 0

    async def remove(connection: Connection, name: str) -> tuple[bool, Sequence[NodeFailure]]:
        nonlocal removed_bytes
        if name in volumes_to_remove:
            await delete_volume(connection, name)
            removed_bytes += volumes_to_remove[name]
            return True, ()
        is_removed, failed = await delete_image(connection, name)
        if is_removed:
            image = images_to_remove[name]
            image.references.remove(name)
            if not image.references:  # the files stay as long as the image has a name
                removed_bytes += image.size_bytes
        return is_removed, failed

    try:
        remove_each(settings, (*images_to_remove, *volumes_to_remove), remove)
    finally:
        sys.stderr.write(f"removed {format_bytes(removed_bytes)}\n")
    fail_if_any(settings, [as_error(failure) for failure in failures])
