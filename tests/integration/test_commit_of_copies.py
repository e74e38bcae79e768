"""An image of a sandbox that has started from a snapshot has the snapshot's files too."""

import shutil
from pathlib import Path

from prism_client import AsyncSandbox
from tests.image_builder import busybox_image, directory, file, layer, link
from tests.integration.test_catalogue import APP, BASE, pytestmark, start  # noqa: F401

_DESCRIBE = (
    "cd /data; busybox find . | busybox sort | while read it; do"
    "  busybox stat -c '%N %a %u %F' $it; [ ! -f $it ] || { busybox stat -c %h $it; cat $it; };"
    "done"
)


def data_image(path: Path) -> str:
    """Return the archive of an image with some files in /data."""
    directories = "data", "data/moved", "data/moved/inner", "data/replaced", "data/removed"
    names = "kept", "first", "second", "moved/a", "moved/inner/b", "replaced/old", "removed/old"
    members = [*map(directory, directories), *(file(f"data/{it}", f"{it}\n") for it in names)]
    layout = busybox_image(path, layers=[layer([*members, link("data/link", "kept")])])
    return shutil.make_archive(str(layout), "tar", layout)


async def run(sandbox: AsyncSandbox, script: str) -> str:
    return (await sandbox.exec(["sh", "-ec", script], check=True)).stdout


async def test_an_image_of_a_copy_has_the_changes_before_and_after_the_snapshot(
    tmp_path: Path,
) -> None:
    async with start(tmp_path, "one") as cluster:
        cluster.run(f"image import {data_image(tmp_path / 'image')} {BASE}")
        sandbox = await cluster.prism.create(BASE)
        await run(
            sandbox,
            "cd /data; echo 1 > early; echo 2 > brief; busybox ln early linked; rm first moved/a;"
            "busybox mv moved renamed; rm -r replaced; mkdir replaced; echo 3 > replaced/new",
        )
        copy = await cluster.prism.create(snapshot=await sandbox.snapshot())
        await run(copy, "cd /data; echo 4 >> linked; echo 5 > late; rm -r second brief removed")
        await copy.commit(APP)
        async with cluster.prism.create(APP) as made:
            assert await made.files.read("/data/early") == "1\n4\n"
            assert await made.files.read("/data/renamed/inner/b") == "moved/inner/b\n"
            assert await run(made, _DESCRIBE) == await run(copy, _DESCRIBE)
            assert await run(made, "cat /etc/hostname") != await run(copy, "cat /etc/hostname")
