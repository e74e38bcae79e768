"""Hostile images cannot leave the storage, fill the disk, or be stored in part."""

import contextlib
import gzip
import os
import tarfile
from pathlib import Path

import pytest

from prism_agent.data.images import sending
from prism_agent.data.images.errors import ImageUnusableError
from prism_agent.data.images.imports import import_archive
from prism_agent.data.images.store import ImageStore
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.image_builder import Member, directory, file, layer, link, member
from tests.rigs.registry import Registry, open_registries
from tests.rigs.stores import open_images
from tests.unit.agent.data.images.small_images import (
    Push,
    layer_blob,
    read,
    refused,
    small_image,
    stored_bytes,
)


def attacks(outside: Path) -> dict[str, list[Member]]:
    """Return layers that try to write or read below a directory of the host."""
    up = "../" * 30
    return {
        "parent": [file(f"{up}{outside}/new", "x")],
        "absolute": [file(f"{outside}/new", "x")],
        "link": [link("out", str(outside)), file("out/new", "x")],
        "relative link": [link("out", f"{up}{outside}"), file("out/new", "x")],
        "link over directory": [
            directory("a"),
            link("a/b", str(outside)),
            file("a/b/new", "x"),
            file("a/b/secret", "x"),
        ],
        "hard link": [member("mine", tarfile.LNKTYPE, target=f"{outside}/secret")],
        "hard link up": [member("mine", tarfile.LNKTYPE, target=f"{up}{outside}/secret")],
        "whiteout": [link("out", str(outside)), file("out/.wh.secret")],
        "whiteout up": [file(f"{up}{outside}/.wh.secret")],
        "whiteout of parent": [file(".wh..."), file(".wh..")],
        "opaque": [link("out", str(outside)), file("out/.wh..wh..opq")],
    }


@pytest.fixture
def outside(tmp_path: Path) -> Path:
    """Return a directory of the host with a secret."""
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/secret").write_text("secret")
    return tmp_path / "outside"


@pytest.mark.parametrize("is_unpacked", [False, True])
async def test_layer_cannot_reach_files_of_the_host(
    store: ImageStore, push: Push, outside: Path, *, is_unpacked: bool
) -> None:
    secret = outside / "secret"
    store.files.unpack_reason = "a test" if is_unpacked else ""
    for name, members in attacks(outside).items():
        with contextlib.suppress(ImageUnusableError):
            assert read(await store.pull(push(*members)), "mine") is None, name
        assert os.listdir(outside) == ["secret"], name
        assert secret.read_text() == "secret", name
        assert secret.stat().st_nlink == 1, name


async def test_image_without_directories_for_mount_points_is_refused(
    store: ImageStore, push: Push
) -> None:
    for message, replacement in (
        ("/dev is a link", link("dev", "/")),
        ("/proc is a file", file("proc")),
        ("/sys is a FIFO", member("sys", tarfile.FIFOTYPE)),
    ):
        with refused("IMAGE_INVALID", message):
            await store.pull(push(replacement))
    if needs.mounted_layers.is_met:  # an unpacked layer has no devices
        with refused("IMAGE_INVALID", "/dev is a device"):
            await store.pull(push(member("dev", tarfile.CHRTYPE, device=(1, 3))))


async def test_export_reads_no_files_of_the_host(
    store: ImageStore, push: Push, outside: Path
) -> None:
    """Each layer comes back as it was, whatever its links would lead to."""
    for path in ("a/secret", f"{'/..' * 14}{outside}/secret"):
        members = (file(path, "public"), link("a", str(outside)))
        await store.pull(reference := push(*members))
        assert layer(members) in b"".join([part async for part in sending.export(store, reference)])


async def test_import_reads_no_files_of_the_host(store: ImageStore, tmp_path: Path) -> None:
    """An archive can have a link instead of a layer."""
    layout = small_image(tmp_path / "layout")
    blob = layer_blob(layout)
    blob.symlink_to(blob.rename(tmp_path / "outside"))
    with tarfile.open(tmp_path / "archive.tar", "w") as archive:
        archive.add(layout, ".")
    with pytest.raises(ImageUnusableError, match="lacks a layer"):
        await import_archive(store, tmp_path / "archive.tar", "localhost/archive:1")


async def test_decompression_bomb_is_stopped_while_it_grows(
    registry: Registry, tmp_path: Path
) -> None:
    layers = (layer([file(f"bomb{n}", bytes(8 * MIB))]) for n in range(4))
    reference = registry.push(small_image(tmp_path / "layout", *layers), "hostile/bomb:1")
    images = tmp_path / "images"
    async with open_images(images, open_registries(registry.address, disk_bytes=10 * MIB)) as store:
        with refused("IMAGE_DISK_FULL", "--store-disk"):
            await store.pull(reference)
        assert store.list() == []
        assert stored_bytes(images) == 0, "nothing of it is left"


async def test_damaged_layer_is_never_used(
    registry: Registry, store: ImageStore, tmp_path: Path
) -> None:
    layout = small_image(tmp_path / "layout", layer([file("srv/damaged", "content")]))
    reference = registry.push(layout, "hostile/damaged:1")
    name = layer_blob(layout).name
    blob = registry.directory / "docker/registry/v2/blobs/sha256" / name[:2] / name / "data"
    # A valid layer of the same size.
    blob.write_bytes(
        gzip.compress(layer([file("srv/damaged", "contend")])).ljust(blob.stat().st_size, b"\0")
    )
    with refused("IMAGE_INVALID", "another digest"):
        await store.pull(reference)
    assert store.find(reference) is None


async def test_file_with_a_hole_after_each_byte_is_refused(store: ImageStore, push: Push) -> None:
    """Each read of it would take a thread of the chunk server for seconds."""
    count = 1000
    extents = b"%d\n" % count + b"".join(b"%d\n1\n" % (2 * each) for each in range(count))
    holes = file("holes", extents + bytes(-len(extents) % 512) + b"x" * count)
    fields = {"major": "1", "minor": "0", "name": "holes", "realsize": str(2 * count)}
    holes.info.pax_headers = {f"GNU.sparse.{key}": value for key, value in fields.items()}
    with pytest.raises(ImageUnusableError, match="too many holes"):
        await store.pull(push(holes))
