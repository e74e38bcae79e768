"""Images from archives, for nodes without a registry."""

import asyncio
import bz2
import contextlib
import gzip
import json
import lzma
import os
import subprocess
import tarfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import pytest
import zstandard

from prism_agent.data.images import imports, sending
from prism_agent.data.images.imports import import_archive, import_rootfs
from prism_agent.data.images.store import ImageStore
from prism_agent.data.images.worker import process as worker
from prism_contract.errors import InvalidArgumentError
from tests.rigs.archives import hostile_xz
from tests.rigs.image_builder import digest, file, layer
from tests.unit.agent.data.images.small_images import (
    blobs,
    import_layout,
    read,
    refused,
    small_image,
)


def save(layout: Path, archive: str) -> None:
    """Write an archive as another tool does."""
    subprocess.run(["skopeo", "copy", "--quiet", f"oci:{layout}:latest", archive], check=True)


async def test_archive_of_docker_save(store: ImageStore, tmp_path: Path) -> None:
    archive = tmp_path / "a b:c,d.tar"
    layout = small_image(tmp_path / "layout", user="app")
    save(layout, f"docker-archive:{tmp_path}/saved.tar:team/app:v1")
    (tmp_path / "saved.tar").rename(archive)
    (stored,) = await import_archive(store, archive)
    assert stored.references == ("docker.io/team/app:v1",)
    assert stored.image.config.user == "app"
    archive.write_bytes(gzip.compress(archive.read_bytes()))
    (renamed,) = await import_archive(store, archive, "other")
    assert renamed.references == ("docker.io/library/other:latest",)
    (leased,) = await import_archive(store, archive, "blue.7//", lease="0123456789ab-1")
    assert leased.references == ("blue.7//docker.io/team/app:v1",)
    assert [it for it in store.references() if "blue" in it] == ["blue.7//@0123456789ab-1-0"]


async def test_archive_with_an_oci_layout(store: ImageStore, tmp_path: Path) -> None:
    layout = small_image(tmp_path / "layout")
    stored = await import_layout(store, layout, "from-layout:1")
    save(layout, f"oci-archive:{tmp_path}/saved.tar:x")
    with pytest.raises(InvalidArgumentError, match="name"):
        await import_archive(store, tmp_path / "saved.tar")
    (same,) = await import_archive(store, tmp_path / "saved.tar", "from-archive:1")
    assert blobs(same.image) == blobs(stored.image)


async def test_root_file_system_gives_the_same_image_however_it_is_compressed(
    store: ImageStore, tmp_path: Path
) -> None:
    tar = layer([file("etc/issue", "hello")])
    several_streams = lzma.compress(tar[:1000]) + bytes(8) + lzma.compress(tar[1000:]) + bytes(4)
    compressed = (gzip.compress(tar), bz2.compress(tar), zstandard.compress(tar), several_streams)
    for number, content in enumerate((tar, *compressed)):
        (tmp_path / "file").write_bytes(content)
        await import_rootfs(store, tmp_path / "file", f"localhost/minimal:{number}")
    (stored,) = store.list()
    assert len(stored.references) == 5
    assert read(stored.image, "etc/issue") == b"hello"


async def test_event_loop_does_not_remove_a_decompressed_archive(
    store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_event_loop = []

    @contextlib.contextmanager
    def open_archive(path: Path, *_: object) -> Iterator[IO[bytes]]:
        with path.open("rb") as content:
            yield content
        on_event_loop.append(threading.current_thread() is threading.main_thread())

    monkeypatch.setattr(imports, "open_archive", open_archive)
    (tmp_path / "file").write_bytes(layer([file("a")]))
    await import_rootfs(store, tmp_path / "file", "localhost/minimal:1")
    assert on_event_loop == [False]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"x" * 10_000, "not a usable tar file"),
        (layer([file("oci-layout")]), "leave out --rootfs"),
        (layer(map(file, ["blobs", f"blobs/sha256/{'a' * 64}", "index.json"])), "leave out"),
        (layer(map(file, [f"{'a' * 64}.tar", f"{'b' * 64}/json", "manifest.json"])), "leave out"),
        (hostile_xz(), "Memory usage limit"),
        (b"", "not a usable tar file"),
        (gzip.compress(layer([file("a")]))[:-20], "not a usable tar file"),
        (b"\x28\xb5\x2f\xfd" + b"x" * 100, "not a usable tar file"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_other_files_are_no_root_file_system(
    store: ImageStore, content: bytes, message: str, tmp_path: Path
) -> None:
    (tmp_path / "file").write_bytes(content)
    with refused("IMAGE_INVALID", message):
        await import_rootfs(store, tmp_path / "file", "localhost/minimal:1")


async def test_headers_cannot_take_the_memory_of_the_agent(
    store: ImageStore, tmp_path: Path
) -> None:
    header = tarfile.TarInfo("x")
    header.type = tarfile.XHDTYPE
    header.size = 1 << 30
    (tmp_path / "file").write_bytes(header.tobuf())
    os.truncate(tmp_path / "file", 2 << 30)
    with refused("IMAGE_INVALID", "docker save.*headers are too large"):
        await import_archive(store, tmp_path / "file")
    # Newer versions of `tarfile` read a header in pieces, so the file must be above the limit.
    os.truncate(tmp_path / "file", 17 << 20)
    with refused("IMAGE_INVALID", "headers are too large"):
        await import_rootfs(store, tmp_path / "file", "localhost/minimal:1")


@pytest.mark.parametrize(
    "answer",
    [
        {"name": "mine", "config": "/etc/passwd", "layers": []},
        {"name": "mine", "config": [-5, 1 << 70], "layers": []},
    ],
)
async def test_a_worker_that_was_taken_over_can_only_name_parts_of_the_archive(
    store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: object
) -> None:
    monkeypatch.setattr(worker, "run", lambda *_: [answer])
    (tmp_path / "archive").write_bytes(b"")
    with refused("IMAGE_INVALID"):
        await import_archive(store, tmp_path / "archive")


async def test_image_with_127_layers_comes_back_as_the_same_archives(
    store: ImageStore, tmp_path: Path
) -> None:
    """Some of them are equal, and `docker save` writes links for those."""
    layers = [layer([file(f"n/{each % 20}"), file("last", str(each % 20))]) for each in range(127)]
    save(small_image(tmp_path / "layout", *layers), f"docker-archive:{tmp_path}/saved.tar:many:1")
    (stored,) = await import_archive(store, tmp_path / "saved.tar")
    assert read(stored.image, "last") == b"6"
    exported = b"".join([part async for part in sending.export(store, "many:1")])
    (tmp_path / "exported.tar").write_bytes(exported)
    copy = [
        "skopeo",
        "copy",
        "--quiet",
        f"docker-archive:{tmp_path}/exported.tar",
        f"dir:{tmp_path}/d",
    ]
    await asyncio.to_thread(subprocess.run, copy, check=True)
    manifest = json.loads((tmp_path / "d/manifest.json").read_bytes())
    assert manifest["config"]["digest"] == stored.image.digest
    assert [each["digest"] for each in manifest["layers"]] == [*map(digest, layers)]
