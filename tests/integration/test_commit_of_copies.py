"""An image of a sandbox that has started from a snapshot has the snapshot's files too."""

from pathlib import Path

from prism_client import AsyncPrism
from tests import needs
from tests.integration.data_images import data_image, run
from tests.rigs.saved_images import APP, BASE
from tests.rigs.shared import Project

pytestmark = needs.sandboxes

_DESCRIBE = (
    "cd /data; busybox find . | busybox sort | while read it; do"
    "  busybox stat -c '%N %a %u %F' $it; [ ! -f $it ] || { busybox stat -c %h $it; cat $it; };"
    "done"
)


async def test_an_image_of_a_copy_has_the_changes_before_and_after_the_snapshot(
    prism: AsyncPrism, project: Project, tmp_path: Path
) -> None:
    project.run(f"image import {data_image(tmp_path / 'image')} {BASE}")
    sandbox = await prism.create(BASE)
    await run(
        sandbox,
        "cd /data; echo 1 > early; echo 2 > brief; busybox ln early linked; rm first moved/a;"
        "busybox mv moved renamed; rm -r replaced; mkdir replaced; echo 3 > replaced/new",
    )
    copy = await prism.create(snapshot=await sandbox.snapshot())
    await run(copy, "cd /data; echo 4 >> linked; echo 5 > late; rm -r second brief removed")
    await copy.commit(APP)
    async with prism.create(APP) as made:
        assert await made.files.read("/data/early") == "1\n4\n"
        assert await made.files.read("/data/renamed/inner/b") == "moved/inner/b\n"
        assert await run(made, _DESCRIBE) == await run(copy, _DESCRIBE)
        assert await run(made, "cat /etc/hostname") != await run(copy, "cat /etc/hostname")
