"""A project gets no layer of another one with an image that only names it."""

import gzip
import shutil
import subprocess
from pathlib import Path

import pytest

from prism_agent.data.images.errors import ImageError
from prism_agent.data.images.imports import import_archive
from prism_agent.data.images.store import ImageStore
from tests.rigs.image_builder import file, layer
from tests.rigs.registry import Registry
from tests.unit.agent.data.images.small_images import blobs, import_layout, layer_blob, small_image

_SECRET = layer([file("srv/secret", "only blue knows")])
_BLUE = "blue.7//localhost/app:1"
_RED = "red.8//localhost/app:1"


def save_without_the_secret(layout: Path, files: Path) -> str:
    """Return an archive as of `docker save`, whose configuration names a layer that it lacks."""
    archive = f"{files}.tar"
    copy = ["skopeo", "copy", "--quiet", f"oci:{layout}:latest", f"docker-archive:{archive}"]
    subprocess.run(copy, check=True)
    files.mkdir()
    subprocess.run(["tar", "-xf", archive, "-C", files], check=True)
    (content,) = files.glob("*.tar")
    content.write_bytes(layer([file("srv/other", "what red has made")]))
    return shutil.make_archive(str(files), "tar", files)


async def test_project_gets_a_layer_of_another_one_only_if_it_has_the_content(
    registry: Registry, store: ImageStore, tmp_path: Path
) -> None:
    layout = small_image(tmp_path / "blue", _SECRET)
    blue = await import_layout(store, layout, _BLUE)
    blob = layer_blob(layout)

    with pytest.raises(ImageError):
        await import_archive(store, Path(save_without_the_secret(layout, tmp_path / "files")), _RED)
    reference = registry.push(layout, "rights/named:1")
    kept = registry.directory / "docker/registry/v2/blobs/sha256"
    (kept / blob.name[:2] / blob.name / "data").unlink()
    with pytest.raises(ImageError):
        await store.pull(f"red.8//{reference}")
    for content, name in ((b"", _RED), (gzip.compress(b"wrong"), "localhost/of-default:1")):
        blob.write_bytes(content)
        with pytest.raises(ImageError):
            await import_layout(store, layout, name)
    blob.unlink()
    with pytest.raises(ImageError):
        await import_layout(store, layout, _RED)
    assert store.references() == [_BLUE]

    # The project itself needs no second copy of its layer.
    await import_layout(store, layout, "blue.7//localhost/app:2")
    complete = small_image(tmp_path / "complete", _SECRET)
    red = await import_layout(store, complete, _RED)
    pulled = await store.pull(f"grey.9//{registry.push(complete, 'rights/complete:1')}")
    assert blobs(red.image) == blobs(pulled) == blobs(blue.image)
    assert len(store.list()) == 1
