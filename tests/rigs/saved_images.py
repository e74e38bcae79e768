"""Small images that a test imports into its cluster."""

import shutil
from pathlib import Path

from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import busybox_image

#: No registry has this image: nothing listens on port 9.
BASE = "127.0.0.1:9/base:1"
#: A second image that no registry has.
APP = "127.0.0.1:9/app:1"


def archive(directory: Path, version: str) -> Path:
    """Return an archive of an image whose programs get the variable VERSION."""
    layout = busybox_image(directory / version, environment={"VERSION": version})
    return Path(shutil.make_archive(str(layout), "tar", layout))


async def version_on(cluster: Cluster, image: str, node: str) -> str:
    """Return the variable VERSION of an image, as a sandbox on a node has it."""
    async with cluster.prism.create(image, node_selector={"n": node}) as sandbox:
        return (await sandbox.exec("echo -n $VERSION")).stdout
