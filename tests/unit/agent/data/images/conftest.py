"""Image stores, and small images for them."""

import contextlib
import itertools
import os
import shutil
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from prism_agent.data.images import imports
from prism_agent.data.images.errors import ImageError
from prism_agent.data.images.image import Image, StoredImage
from prism_agent.data.images.layer_files import StoredLayer
from prism_agent.data.images.store import ImageStore
from tests.image_builder import ImageLayout, Member, file, layer
from tests.registry import Registry, open_registries
from tests.stores import open_images

#: Pushes an image with one layer, which has the given files, and returns its reference.
Push = Callable[..., str]
_numbers = itertools.count()


@pytest.fixture(autouse=True)
def no_network(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use no proxy and no DNS server. Names that end with `.test` lead to loopback."""
    resolve = socket.getaddrinfo

    def without_dns(host: Any, port: Any, *_: Any, **__: Any) -> Any:
        name = host.decode() if isinstance(host, bytes) else host
        address = "127.0.0.1" if name == "localhost" or name.endswith(".test") else host
        return resolve(address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", without_dns)
    for name in ("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
async def store(tmp_path: Path, registry: Registry) -> AsyncIterator[ImageStore]:
    """Return an empty image store, which may use the registry of the tests."""
    async with open_images(tmp_path / "images", open_registries(registry.address)) as created:
        yield created


@pytest.fixture
def push(tmp_path: Path, registry: Registry) -> Push:
    def push_image(*members: Member) -> str:
        name = f"small-{next(_numbers)}"
        return registry.push(small_image(tmp_path / name, layer(members)), f"{name}:1")

    return push_image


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
