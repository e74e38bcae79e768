"""Old images make room for new ones, but never those that are needed."""

import os
from pathlib import Path
from typing import Any

import pytest

from prism_agent.images import skopeo
from prism_agent.images.errors import ImageError
from prism_agent.images.image import OwnedName
from prism_agent.images.store import ImageStore
from prism_agent.linux.mounts import mount_tmpfs, unmount_below
from prism_common.errors import NotFoundError, WrongStateError
from prism_common.image_names import BUILD_CACHE
from prism_common.limits import MIB
from tests.image_builder import Member, file, layer
from tests.registry import Registry, open_registries
from tests.unit.agent.images.conftest import Push, refused, small_image


def zeros(name: str, size_mib: int) -> Member:
    return file(name, bytes(size_mib * MIB))


def references(store: ImageStore) -> set[str]:
    return {name for each in store.list() for name in each.references}


async def test_least_recently_used_images_make_room_unless_no_registry_has_them(
    registry: Registry, push: Push, tmp_path: Path
) -> None:
    first, second, third = (push(zeros(name, 10)) for name in "abc")
    settings = open_registries(registry.address, disk_bytes=35 * MIB)
    async with ImageStore(tmp_path / "images", settings) as store:
        for name, reference in (("mine", "localhost/mine:1"), ("cached", f"{BUILD_CACHE}:1")):
            layout = small_image(tmp_path / name, layer([zeros(name, 10)]))
            await store.import_archive(layout, reference)
        await store.pull(first)
        await store.pull(second)
        assert store.find(first) is not None  # this counts as a use
        await store.pull(third)
    # The store is closed only after it has removed images.
    async with ImageStore(tmp_path / "images", settings) as store:
        assert references(store) == {"localhost/mine:1", first, third}


async def test_used_images_stay_and_one_that_does_not_fit_is_refused(
    registry: Registry, push: Push, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reference, used = push(zeros("used", 10)), set[str]()
    settings = open_registries(registry.address, disk_bytes=20 * MIB)
    async with ImageStore(tmp_path / "images", settings, lambda: used) as store:
        used.add((await store.pull(reference)).digest)
        # The image arrives before the agent looks at its size for the first time.
        monkeypatch.setattr(skopeo, "_LOOK_S", 600.0)
        with refused("IMAGE_DISK_FULL", "image rm"):
            await store.pull(push(zeros("large", 11)))
        assert [(each.references, each.in_use) for each in store.list()] == [((reference,), True)]
        with pytest.raises(WrongStateError, match="uses it"):
            await store.remove(reference)
        used.clear()
        await store.remove(reference)
        assert list((tmp_path / "images/storage/overlay").glob("?" * 64)) == []
        with pytest.raises(NotFoundError):
            await store.remove(reference)


@pytest.mark.parametrize("has_name", [True, False])
async def test_image_does_not_stay_if_skopeo_is_killed_after_it_has_stored_it(
    store: ImageStore, push: Push, monkeypatch: pytest.MonkeyPatch, has_name: bool
) -> None:
    copy = skopeo.Skopeo.copy

    async def copy_and_fail(self: Any, source: str, target: str, *args: Any, **named: Any) -> None:
        await copy(self, source, target, *args, **named)
        if not has_name:  # skopeo names an image last
            store.storage.remove_names([OwnedName.from_storage(target.partition(":")[2])])
        raise ImageError("killed")

    monkeypatch.setattr(skopeo.Skopeo, "copy", copy_and_fail)
    with pytest.raises(ImageError, match="killed"):
        await store.pull(push(file("a")))
    assert store.list() == []


async def test_full_disk_makes_room_or_is_reported(
    registry: Registry, push: Push, tmp_path: Path
) -> None:
    """The limit for images can be larger than the space that the disk really has."""
    first, second, large = (push(zeros("a", size_mib)) for size_mib in (15, 16, 40))
    settings, disk = open_registries(registry.address, disk_bytes=100 * MIB), tmp_path / "disk"
    disk.mkdir()
    mount_tmpfs(disk, 30 * MIB, 0)
    try:
        async with ImageStore(disk / "images", settings) as store:
            await store.pull(first)
            await store.pull(second)
            assert references(store) == {second}
            with refused("IMAGE_DISK_FULL"):
                await store.pull(large)
            free = os.statvfs(disk)
            assert free.f_bavail * free.f_frsize > 28 * MIB, "nothing is left of the large image"
    finally:
        unmount_below(tmp_path)
