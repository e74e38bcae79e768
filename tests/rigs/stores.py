"""Opens the content store of a node in a test, or looks into that of a running agent."""

import asyncio
import contextlib
import os
import sqlite3
from collections.abc import AsyncIterator, Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from prism_agent.data.content.store import ContentStore
from prism_agent.data.images.settings import ImageSettings
from prism_agent.data.images.store import ImageStore
from tests import needs


@dataclass(frozen=True, slots=True)
class StoreSettings(ImageSettings):
    """Also has the value of --store-disk."""

    disk_bytes: int | None = None


@contextlib.asynccontextmanager
async def open_images(
    directory: Path, settings: ImageSettings, in_use: Callable[[], Collection[str]] = tuple
) -> AsyncIterator[ImageStore]:
    """Return the images of a new agent process. No timer runs the collector."""
    needs.agent_rights.check()
    content = ContentStore(directory, getattr(settings, "disk_bytes", None))
    store = ImageStore(content, settings, in_use)
    content.collector.is_enabled = True
    async with content, store:
        await content.loader.run(content.chunks.measure)
        await content.collector.collect()
        background = content.records.keep_writing(), content.loader.keep_completing()
        tasks = [*map(asyncio.get_running_loop().create_task, background)]
        try:
            yield store
        finally:
            for each in tasks:
                each.cancel()
            await asyncio.wait(tasks)


def query(store: Path, statement: str, *values: object) -> list[Any]:
    """Run SQL in the database of the store in a directory."""
    mode = "ro" if statement.startswith("SELECT") else "rw"
    connection = sqlite3.connect(f"file:{store}/records.db?mode={mode}", timeout=60, uri=True)
    with contextlib.closing(connection), connection:
        return connection.execute(statement, values).fetchall()


def records_in(store: Path, *kinds: str) -> dict[str, bytes]:
    """Return the bodies of the records of some kinds, by their names."""
    rows = query(store, "SELECT kind, name, body FROM records")
    return {name: body for kind, name, body in rows if kind in kinds}


def data_in(store: Path) -> list[str]:
    """Return all records and blobs, except the layers that interrupted transfers have left."""
    spare = b"".join(records_in(store, "spare-layer").values()).decode()
    blobs = (each.name for each in store.glob("chunks/blobs/*") if each.name not in spare)
    return [*records_in(store, "image", "image-config", "snapshot"), *blobs]


def damage(path: Path) -> None:
    """Change three bytes of a file, and keep its size and its mtime. A second call undoes that."""
    with path.open("r+b", buffering=0) as file:
        before = os.fstat(file.fileno())
        os.pwrite(file.fileno(), bytes(each ^ 1 for each in file.read(3)), 0)
        os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
