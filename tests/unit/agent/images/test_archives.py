"""Images from archives, for nodes without a registry."""

import bz2
import gzip
import lzma
import os
import subprocess
import tarfile
from pathlib import Path

import pytest

from prism_agent.images.archive import read_archive
from prism_agent.images.errors import ImageUnusableError
from prism_agent.images.rootfs import write_rootfs_layout
from prism_agent.images.storage import ARCHITECTURE
from prism_agent.images.store import ImageStore
from prism_agent.images.worker import process as worker
from prism_common.errors import InvalidArgumentError
from tests.archives import hostile_xz
from tests.image_builder import file, layer
from tests.unit.agent.images.conftest import refused, small_image


def save(layout: Path, archive: str) -> None:
    """Write an archive as another tool does."""
    subprocess.run(["skopeo", "copy", "--quiet", f"oci:{layout}:latest", archive], check=True)


async def test_archive_of_docker_save(store: ImageStore, tmp_path: Path) -> None:
    archive = tmp_path / "a b:c,d.tar"
    layout = small_image(tmp_path / "layout", user="app")
    save(layout, f"docker-archive:{tmp_path}/saved.tar:team/app:v1")
    (tmp_path / "saved.tar").rename(archive)
    (stored,) = await store.import_archive(archive)
    assert stored.references == ("docker.io/team/app:v1",)
    assert stored.image.config.user == "app"
    archive.write_bytes(gzip.compress(archive.read_bytes()))
    (renamed,) = await store.import_archive(archive, "other")
    assert renamed.references == ("docker.io/library/other:latest", "docker.io/team/app:v1")


async def test_oci_layout_as_a_directory_and_as_an_archive(
    store: ImageStore, tmp_path: Path
) -> None:
    layout = small_image(tmp_path / "layout")
    (stored,) = await store.import_archive(layout, "from-directory:1")
    save(layout, f"oci-archive:{tmp_path}/saved.tar:x")
    with pytest.raises(InvalidArgumentError, match="name"):
        await store.import_archive(tmp_path / "saved.tar")
    (same,) = await store.import_archive(tmp_path / "saved.tar", "from-archive:1")
    assert same.image.layers == stored.image.layers


async def test_root_file_system_gives_the_same_image_however_it_is_compressed(
    store: ImageStore, tmp_path: Path
) -> None:
    tar = layer([file("etc/issue", "hello")])
    several_streams = lzma.compress(tar[:1000]) + bytes(8) + lzma.compress(tar[1000:]) + bytes(4)
    for number, content in enumerate((tar, gzip.compress(tar), bz2.compress(tar), several_streams)):
        (tmp_path / "file").write_bytes(content)
        write_rootfs_layout(tmp_path / "file", tmp_path / str(number), ARCHITECTURE, lambda _: None)
    assert len({(tmp_path / name / "index.json").read_bytes() for name in "0123"}) == 1
    (stored,) = await store.import_archive(tmp_path / "3", "localhost/minimal:1")
    assert (stored.image.layers[0] / "etc/issue").read_text() == "hello"


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"x" * 10_000, "no usable tar file"),
        (layer([file("oci-layout")]), "leave out --rootfs"),
        (hostile_xz(), "Memory usage limit"),
        (b"", "no usable tar file"),
        (gzip.compress(layer([file("a")]))[:-20], "no usable tar file"),
        (b"\x28\xb5\x2f\xfd" + b"x" * 100, "zstd -dc"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_other_files_are_no_root_file_system(content: bytes, message: str, tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(content)
    with pytest.raises(ImageUnusableError, match=message):
        write_rootfs_layout(tmp_path / "file", tmp_path / "layout", ARCHITECTURE, lambda _: None)


async def test_headers_cannot_take_the_memory_of_the_agent(
    store: ImageStore, tmp_path: Path
) -> None:
    header = tarfile.TarInfo("x")
    header.type, header.size = tarfile.XHDTYPE, 1 << 30
    (tmp_path / "file").write_bytes(header.tobuf())
    os.truncate(tmp_path / "file", 2 << 30)
    with refused("IMAGE_INVALID", "docker save.*headers are too large"):
        await store.import_archive(tmp_path / "file")
    os.truncate(tmp_path / "file", 10_000)
    with pytest.raises(ImageUnusableError, match="headers are too large"):
        write_rootfs_layout(tmp_path / "file", tmp_path / "layout", ARCHITECTURE, lambda _: None)


def test_a_worker_that_was_taken_over_cannot_choose_other_images(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = {"transport": "containers-storage", "images": [["", "docker.io/library/mine:1"]]}
    monkeypatch.setattr(worker, "run", lambda *_: answer)
    (tmp_path / "archive").write_bytes(b"")
    with pytest.raises(ImageUnusableError, match="description is invalid"):
        read_archive(tmp_path / "archive", "")
