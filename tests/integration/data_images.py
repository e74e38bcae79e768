"""An image with files in /data, and scripts that change them."""

import shutil
from pathlib import Path

from prism_client import AsyncSandbox
from tests.rigs.image_builder import busybox_image, directory, file, layer, link


def data_image(path: Path) -> str:
    """Return the archive of an image with some files in /data."""
    directories = "data", "data/moved", "data/moved/inner", "data/replaced", "data/removed"
    names = "kept", "first", "second", "moved/a", "moved/inner/b", "replaced/old", "removed/old"
    members = [*map(directory, directories), *(file(f"data/{it}", f"{it}\n") for it in names)]
    layout = busybox_image(path, layers=[layer([*members, link("data/link", "kept")])])
    return shutil.make_archive(str(layout), "tar", layout)


async def run(sandbox: AsyncSandbox, script: str) -> str:
    return (await sandbox.exec(["sh", "-ec", script], check=True)).stdout
