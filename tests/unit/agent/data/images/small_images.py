"""Makes small images, and reads them from a store."""

import contextlib
import os
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from blake3 import blake3

from prism_agent.api.commits import _read_layers
from prism_agent.data.images import imports
from prism_agent.data.images.errors import ImageError
from prism_agent.data.images.image import Image, StoredImage
from prism_agent.data.images.layer_files import StoredLayer
from prism_agent.data.images.store import ImageStore
from prism_agent.data.snapshots.saving import DiskAccess, DiskReader
from prism_agent.data.snapshots.snapshot import SourceDisk
from tests.rigs.image_builder import ImageLayout, file, layer

#: Pushes an image with one layer, which has the given files, and returns its reference.
Push = Callable[..., str]


def small_image(path: Path, *layers: bytes, **config: Any) -> Path:
    """Write an image that no sandbox can run, and return its OCI layout."""
    ImageLayout(path).add_image(layers or [layer([file("file")])], **config)
    return path


async def import_layout(store: ImageStore, layout: Path, reference: str) -> StoredImage:
    """Import the image of an OCI layout."""
    archive = Path(shutil.make_archive(str(layout), "tar", layout))
    (stored,) = await imports.import_archive(store, archive, reference)
    return stored


@contextlib.contextmanager
def mounted(image: Image) -> Iterator[list[Path]]:
    """Return a directory for each layer of an image, topmost first. Other processes can use it."""
    with contextlib.ExitStack() as stack:
        mounts = [each.mount() for each in image.layers if not isinstance(each, Path)]
        for each in mounts:
            stack.callback(os.close, each)
        yield [Path(f"/proc/{os.getpid()}/fd/{each}") for each in mounts]


def read(image: Image, path: str) -> bytes | None:
    """Return a file of the topmost layer that has it; None if none does."""
    with mounted(image) as layers:
        return next(((it / path).read_bytes() for it in layers if (it / path).exists()), None)


def blobs(image: Image) -> list[str]:
    """Return the ids of the blobs of an image's layers, topmost first."""
    return [each.blob for each in image.layers if isinstance(each, StoredLayer)]


def stored_bytes(directory: Path) -> int:
    """Return the disk space of all files below a directory, without the database."""
    paths = (each for each in directory.rglob("*") if not each.name.startswith("records.db"))
    found = (path.lstat() for path in paths if not path.is_dir())
    return sum({each.st_ino: each.st_blocks * 512 for each in found}.values())


def layer_blob(layout: Path) -> Path:
    """Return the file with the only layer of an image."""
    return next(path for path in layout.glob("blobs/*/*") if path.read_bytes()[:2] == b"\x1f\x8b")


@contextlib.contextmanager
def refused(reason: str, message: str | None = None) -> Iterator[None]:
    """Check that a block raises an ImageError with a reason, and a pattern in its message."""
    with pytest.raises(ImageError, match=message) as caught:
        yield
    assert caught.value.reason == reason, caught.value


def read_changes(
    disk: Path, layers: Sequence[Path], exclude: Sequence[str] = ()
) -> Iterator[bytes]:
    """Return the layer that a commit makes of a directory, on top of other directories."""

    def store(data: bytes) -> bytes:
        chunks[digest := blake3(data).digest()] = data
        return digest

    source = SourceDisk(disk, None, threading.Event())
    chunks = dict[bytes, bytes]()
    with DiskReader("", {}).reading(source, DiskAccess(source, disk), store) as tree:
        levels = Mock(tree=lambda _: tree)
    levels.read = lambda _, it: chunks[it.chunk][it.start : it.start + it.size]
    return _read_layers(levels, (), source, Image("", "", tuple(layers)), exclude)
