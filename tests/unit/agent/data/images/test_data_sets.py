"""A node takes only whole archives of data sets, and copies only from those of the same project."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import pytest
from prism.image.v1.image_pb2 import ImportCopy, ImportImageRequest

from prism_agent.data.images import data_sets
from prism_agent.data.images.errors import ImageDiskFullError
from prism_agent.data.images.image import StoredImage
from prism_agent.data.images.settings import ImageSettings
from prism_agent.data.images.store import ImageStore
from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import add_owner
from prism_contract.limits import MIB
from tests.rigs.image_builder import file, layer
from tests.rigs.stores import open_images
from tests.unit.agent.data.images.small_images import blobs, read, refused

ARCHIVE: Final = layer([file("first", "a" * 512), file("second", "b")])
RED = add_owner("red", "data:1")
BLUE = add_owner("blue", "data:1")


@pytest.fixture
async def store(tmp_path: Path) -> AsyncIterator[ImageStore]:
    async with open_images(tmp_path / "images", ImageSettings()) as created:
        yield created


async def send(store: ImageStore, image: str, **fields: Any) -> StoredImage:
    async def no_more() -> AsyncIterator[ImportImageRequest]:
        for each in list[ImportImageRequest]():
            yield each

    first = ImportImageRequest(image=image, **{"data_set_bytes": len(ARCHIVE), **fields})
    return await data_sets.receive(store, first, no_more())


async def test_archive_that_ends_after_one_of_its_files_makes_no_image(store: ImageStore) -> None:
    with refused("IMPORT_BROKEN"):
        await send(store, RED, data=ARCHIVE[:1024])
    assert store.list() == []
    (base,) = await data_sets.find_bases(store, RED, "")
    assert base.head == ARCHIVE[:1024]
    assert await data_sets.find_bases(store, BLUE, "") == []


async def test_project_copies_only_from_the_content_of_its_own_images(store: ImageStore) -> None:
    (base,) = blobs((await send(store, RED, data=ARCHIVE)).image)
    whole = ImportCopy(base=base, size_bytes=len(ARCHIVE))
    with refused("IMPORT_BASE_GONE"):
        await send(store, BLUE, bases=[base], copy=whole)
    with pytest.raises(InvalidArgumentError, match="not within a base"):
        await send(store, BLUE, copy=whole)
    for offset, size_bytes in ((1, len(ARCHIVE)), (-1, 1), (10, -1)):
        wrong = ImportCopy(base=base, offset=offset, size_bytes=size_bytes)
        with pytest.raises(InvalidArgumentError, match="not within a base"):
            await send(store, RED, bases=[base], copy=wrong)
    copied = await send(store, add_owner("red", "data:2"), bases=[base], copy=whole)
    assert read(copied.image, "second") == b"b"


@pytest.mark.parametrize("is_spare", [False, True])
async def test_base_of_an_endless_import_counts_for_the_share_of_its_project(
    store: ImageStore, is_spare: bool
) -> None:
    async def send_large(image: str, missing_bytes: int = 0) -> None:
        data = layer([file("large", os.urandom(7 * MIB))])
        await send(store, image, data=data, data_set_bytes=len(data) + missing_bytes)

    async def endless() -> AsyncIterator[ImportImageRequest]:
        has_begun.set()
        await asyncio.Event().wait()
        yield ImportImageRequest()

    store.content.accounts.limit_bytes = 16 * MIB
    has_begun = asyncio.Event()
    with refused("IMPORT_BROKEN") if is_spare else contextlib.nullcontext():
        await send_large(RED, missing_bytes=is_spare)
    (base,) = await data_sets.find_bases(store, RED, RED)
    first = ImportImageRequest(image=RED, data_set_bytes=MIB, bases=[base.id])
    async with asyncio.TaskGroup() as tasks:
        holder = tasks.create_task(data_sets.receive(store, first, endless()))
        await has_begun.wait()
        if not is_spare:
            await store.remove(RED)
        with pytest.raises(ImageDiskFullError, match="used up its share"):
            await send_large(add_owner("red", "more:1"))
        holder.cancel()
    await send_large(add_owner("red", "more:1"))
