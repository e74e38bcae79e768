"""Old images make room for new ones, but never those that are needed."""

import gzip
import os
import random
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.data.images.image import OwnedName
from prism_agent.data.images.imports import import_rootfs
from prism_agent.data.images.manifests import parse_config
from prism_agent.data.images.store import ImageStore
from prism_agent.data.snapshots.source import ImagesAndSnapshots
from prism_agent.linux.mounts import mount_tmpfs, unmount_below
from prism_contract.errors import NotFoundError
from prism_contract.image_names import BUILD_CACHE
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.image_builder import Member, file, layer
from tests.rigs.registry import Registry, open_registries
from tests.rigs.stores import StoreSettings, open_images
from tests.rigs.waiting import until
from tests.unit.agent.data.images.small_images import (
    Push,
    import_layout,
    read,
    refused,
    small_image,
    stored_bytes,
)


def noise(name: str, size_mib: int) -> Member:
    return file(name, random.Random(f"{name} {size_mib}").randbytes(size_mib * MIB))


def blob_bytes(store: ImageStore) -> int:
    return sum(each.stat().st_size for each in store.chunks.directory.glob("blobs/*/*"))


def references(store: ImageStore) -> set[str]:
    return {name for each in store.list() for name in each.references}


async def test_least_recently_used_images_make_room_unless_no_registry_has_them(
    registry: Registry, push: Push, tmp_path: Path
) -> None:
    first, second, third = (push(noise(name, 10)) for name in "abc")
    settings = open_registries(registry.address, disk_bytes=35 * MIB)
    async with open_images(tmp_path / "images", settings) as store:
        for name, reference in (("mine", "localhost/mine:1"), ("cached", f"{BUILD_CACHE}:1")):
            layout = small_image(tmp_path / name, layer([noise(name, 10)]))
            image = (await import_layout(store, layout, reference)).image
        async with store.begin(OwnedName.parse(reference), 0) as transfer:
            transfer.is_cache = True
            config = parse_config(reference, store.read_config(image))
            await store.save(transfer, config, store.record(image).layers)
        await store.pull(first)
        await store.pull(second)
        assert store.find(first) is not None  # this counts as a use
        await store.pull(third)
    async with open_images(tmp_path / "images", settings) as store:
        assert references(store) == {"localhost/mine:1", first, third}
        await until(lambda: store.chunks.used_bytes // MIB == 30)


async def test_used_images_stay_and_one_that_does_not_fit_is_refused(
    registry: Registry, push: Push, tmp_path: Path
) -> None:
    reference = push(noise("used", 10))
    used = set[str]()
    settings = open_registries(registry.address, disk_bytes=20 * MIB)
    async with open_images(tmp_path / "images", settings, lambda: used) as store:
        used.add((await store.pull(reference)).digest)
        with refused("IMAGE_DISK_FULL", "image rm"):
            await store.pull(push(noise("large", 11)))
        assert [(each.references, each.in_use) for each in store.list()] == [((reference,), True)]
        await store.remove(reference)
        assert [each.references for each in store.list()] == [()]
        used.clear()
        store.expire()
        await store.content.collector.collect()
        assert not store.list()
        assert stored_bytes(tmp_path / "images") == 0
        with pytest.raises(NotFoundError):
            await store.remove(reference)


@needs.mounted_layers
async def test_equal_files_of_different_layers_are_stored_once_and_stay_until_the_last_goes(
    store: ImageStore, push: Push, tmp_path: Path
) -> None:
    """They are at other positions in their archives."""
    first = push(noise("same", 4))
    second = push(file("before", "x" * 700), noise("same", 4))
    await store.pull(first)
    image = await store.pull(second)
    assert 4 * MIB < store.chunks.used_bytes <= stored_bytes(tmp_path / "images") < 5 * MIB
    await store.remove(first)
    assert read(image, "same") == noise("same", 4).content
    await store.remove(second)
    assert store.chunks.used_bytes == stored_bytes(tmp_path / "images") == 0


async def test_image_that_is_being_sent_loses_only_its_reference(
    store: ImageStore, push: Push
) -> None:
    image = await store.pull(reference := push(noise("sent", 1)))
    with store.keep(image):
        assert not store.list()[0].in_use
        await store.remove(reference)
        assert store.find(reference) is None
        assert read(image, "sent") == noise("sent", 1).content


async def test_full_disk_makes_room_or_is_reported(
    registry: Registry, push: Push, tmp_path: Path
) -> None:
    """The limit for images can be larger than the space that the disk really has."""
    first, second, large = (push(noise("a", size_mib)) for size_mib in (15, 16, 40))
    settings = open_registries(registry.address, disk_bytes=100 * MIB)
    disk = tmp_path / "disk"
    disk.mkdir()
    mount_tmpfs(disk, 30 * MIB, 0)
    try:
        async with open_images(disk / "images", settings) as store:
            await store.pull(first)
            await store.pull(second)
            assert references(store) == {second}
            with refused("IMAGE_DISK_FULL"):
                await store.pull(large)
            free = os.statvfs(disk)
            assert free.f_bavail * free.f_frsize > 27 * MIB, "nothing is left of the large image"
    finally:
        unmount_below(tmp_path)


async def test_the_metadata_and_the_index_of_a_layer_count_like_its_archive(
    registry: Registry, push: Push, tmp_path: Path
) -> None:
    """The archive has no entries for these directories."""
    members = [file(f"{number}/{'d/' * 400}f", "x") for number in range(10)]
    reference = push(*members)
    settings = open_registries(registry.address)
    async with open_images(tmp_path / "images", settings) as store:
        with refused("QUOTA_EXCEEDED"):
            await store.pull(reference, size_bytes_max=2 * len(layer(members)))
        assert store.chunks.used_bytes == 0
        await store.pull(reference)
        await store.pull(f"other.1//{reference}")  # this stores the same index again
        size_bytes = blob_bytes(store)
        assert store.list()[0].size_bytes == store.chunks.used_bytes == size_bytes
    async with open_images(tmp_path / "images", settings) as store:
        await until(lambda: store.chunks.used_bytes == size_bytes)


async def test_a_project_leaves_a_quarter_of_the_space_to_others(tmp_path: Path) -> None:
    async def save(reference: str, content: str, size_mib: int) -> str:
        (tmp_path / "root.tar").write_bytes(layer([noise(content, size_mib), file("bin/sh")]))
        return (await import_rootfs(store, tmp_path / "root.tar", reference)).image.digest

    used = set[str]()
    settings = StoreSettings(disk_bytes=12 * MIB)
    async with open_images(tmp_path / "images", settings, lambda: used) as store:
        used.add(await save("greedy.1//localhost/a:1", "first", 6))
        # The sandbox keeps the first image, which has no name any more.
        await save("greedy.1//localhost/a:1", "second", 1)
        with refused("IMAGE_DISK_FULL", "its share"):
            await save("greedy.1//localhost/b:1", "third", 2)
        await save("modest.2//localhost/b:1", "third", 2)


async def test_the_share_of_a_project_has_its_unfinished_transfers_and_its_images_in_use(
    registry: Registry, push: Push, tmp_path: Path
) -> None:
    first, second = (f"greedy.1//{push(noise(name, 5))}" for name in "ab")
    used = set[str]()
    settings = open_registries(registry.address, disk_bytes=12 * MIB)
    async with open_images(tmp_path / "images", settings, lambda: used) as store:
        async with store.begin(OwnedName.parse(first), 0) as stalled:
            await store.transfers.store(stalled, lambda: (it for it in [layer([noise("a", 5)])]))
            with refused("IMAGE_DISK_FULL", "its share"):
                await store.pull(second)
        # Images that the node can remove do not count.
        images = [await store.pull(first), await store.pull(second)]
        for_sandboxes = ImagesAndSnapshots(store, Mock(), Mock(), store)
        assert for_sandboxes.find(second) is not None
        used.add(images[0].digest)
        assert for_sandboxes.find(first) is not None
        with refused("IMAGE_DISK_FULL", "its share"):
            for_sandboxes.find(second)


async def test_the_share_of_a_project_lacks_an_image_that_only_another_one_uses(
    registry: Registry, push: Push, tmp_path: Path
) -> None:
    large = push(noise("a", 8))
    small = push(noise("b", 1))
    used = dict[str, str]()
    settings = open_registries(registry.address, disk_bytes=12 * MIB)
    async with open_images(tmp_path / "images", settings, lambda: used) as store:
        store.retention.uses = used.items
        await store.pull(f"modest.2//{large}")
        used[(await store.pull(f"greedy.1//{large}")).digest] = f"greedy.1//{large}"
        await store.remove(f"greedy.1//{large}")
        with refused("IMAGE_DISK_FULL", "its share"):
            await store.pull(f"greedy.1//{small}")
        await store.pull(f"modest.2//{small}")


@needs.mounted_layers
async def test_the_archives_of_a_project_count_together(tmp_path: Path) -> None:
    path = tmp_path / "root.tar.gz"
    path.write_bytes(gzip.compress(layer([file("bin/sh", bytes(3 * MIB))])))
    async with open_images(tmp_path / "images", StoreSettings(disk_bytes=4 * MIB)) as store:
        with store.content.accounts.scratch("greedy.1") as count:
            count(2 * MIB)
            with refused("IMAGE_DISK_FULL"):
                await import_rootfs(store, path, "greedy.1//localhost/a:1")
            await import_rootfs(store, path, "modest.2//localhost/a:1")
        await import_rootfs(store, path, "greedy.1//localhost/a:1")
