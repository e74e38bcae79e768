"""Hostile images cannot leave the storage, fill the disk, or be stored in part."""

import contextlib
import os
import tarfile
from pathlib import Path

import pytest

from prism_agent.images import sending
from prism_agent.images.errors import ImageError, ImageUnusableError
from prism_agent.images.store import ImageStore
from prism_common.limits import MIB
from tests.image_builder import Member, directory, file, layer, link, member
from tests.registry import Registry, open_registries
from tests.unit.agent.images.conftest import Push, layer_blob, refused, small_image


def attacks(outside: Path) -> dict[str, list[Member]]:
    """Return layers that try to write or read below a directory of the host."""
    up = "../" * 30
    return {
        "parent": [file(f"{up}{outside}/new", "x")],
        "absolute": [file(f"{outside}/new", "x")],
        "link": [link("out", str(outside)), file("out/new", "x")],
        "relative link": [link("out", f"{up}{outside}"), file("out/new", "x")],
        "link over directory": [
            directory("a"), link("a/b", str(outside)), file("a/b/new", "x"),
            file("a/b/secret", "x"),
        ],
        "hard link": [member("mine", tarfile.LNKTYPE, target=f"{outside}/secret")],
        "hard link up": [member("mine", tarfile.LNKTYPE, target=f"{up}{outside}/secret")],
        "whiteout": [link("out", str(outside)), file("out/.wh.secret")],
        "whiteout up": [file(f"{up}{outside}/.wh.secret")],
        "whiteout of parent": [file(".wh..."), file(".wh..")],
        "opaque": [link("out", str(outside)), file("out/.wh..wh..opq")],
    }  # fmt: skip


@pytest.fixture
def outside(tmp_path: Path) -> Path:
    """Return a directory of the host with a secret."""
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/secret").write_text("secret")
    return tmp_path / "outside"


async def test_layer_cannot_reach_files_of_the_host(
    store: ImageStore, push: Push, outside: Path
) -> None:
    secret = outside / "secret"
    for name, members in attacks(outside).items():
        with contextlib.suppress(ImageUnusableError):
            image = await store.pull(push(*members))
            assert not (image.layers[0] / "mine").exists(), name
        assert os.listdir(outside) == ["secret"], name
        assert (secret.read_text(), secret.stat().st_nlink) == ("secret", 1), name


async def test_image_without_directories_for_mount_points_is_refused(
    store: ImageStore, push: Push
) -> None:
    for message, replacement in (
        ("/dev is a link", link("dev", "/")),
        ("/proc is a file", file("proc")),
        ("/sys is a FIFO", member("sys", tarfile.FIFOTYPE)),
        ("/dev is a device", member("dev", tarfile.CHRTYPE, device=(1, 3))),
    ):
        with refused("IMAGE_INVALID", message):
            await store.pull(push(replacement))


async def test_export_reads_no_files_of_the_host(
    store: ImageStore, push: Push, outside: Path
) -> None:
    """An export writes each layer as an archive again, from its files.

    If it read a file of the host, it would succeed only if the content is the same. So an attacker
    could guess a secret. From a device such as /dev/zero, it would read until the disk is full.
    """
    for path in ("a/secret", f"{'/..' * 14}{outside}/secret"):
        reference = push(file(path, "secret"), link("a", str(outside)))
        await store.pull(reference)
        with pytest.raises(ImageError, match="is no file of its layer"):
            await anext(sending.export(store, reference))


async def test_import_reads_no_files_of_the_host(store: ImageStore, tmp_path: Path) -> None:
    """An archive can have a link instead of a layer."""
    layout = small_image(tmp_path / "layout")
    blob = layer_blob(layout)
    blob.symlink_to(blob.rename(tmp_path / "outside"))
    with tarfile.open(tmp_path / "archive.tar", "w") as archive:
        archive.add(layout, ".")
    with pytest.raises(ImageUnusableError, match="is a link"):
        await store.import_archive(tmp_path / "archive.tar", "localhost/archive:1")


async def test_decompression_bomb_is_stopped_while_it_grows(
    registry: Registry, tmp_path: Path
) -> None:
    layers = (layer([file(f"bomb{n}", bytes(24 * MIB))]) for n in range(4))
    reference = registry.push(small_image(tmp_path / "layout", *layers), "hostile/bomb:1")
    images = tmp_path / "images"
    async with ImageStore(images, open_registries(registry.address, disk_bytes=30 * MIB)) as store:
        with refused("IMAGE_DISK_FULL", "--image-disk"):
            await store.pull(reference)
        assert store.list() == []
        size = sum(path.lstat().st_blocks * 512 for path in images.rglob("*"))
        assert size < MIB, "nothing of it is left"


async def test_damaged_layer_is_never_used(
    registry: Registry, store: ImageStore, tmp_path: Path
) -> None:
    layout = small_image(tmp_path / "layout", layer([file("srv/damaged", "content")]))
    reference, name = registry.push(layout, "hostile/damaged:1"), layer_blob(layout).name
    blob = registry.directory / "docker/registry/v2/blobs/sha256" / name[:2] / name / "data"
    content = bytearray(blob.read_bytes())
    content[-12] ^= 1
    blob.write_bytes(content)
    with refused("IMAGE_INVALID"):
        await store.pull(reference)
    assert store.find(reference) is None
