"""Pulls from a real registry: what a node gets, and what it says if it gets nothing."""

import asyncio
import gzip
import os
import stat
from dataclasses import asdict
from pathlib import Path

import pytest

from prism_agent.data.images import sending
from prism_agent.data.images.image import ImageConfig
from prism_agent.data.images.merged import overlay_prefix
from prism_agent.data.images.store import ImageStore
from prism_agent.linux.user_namespace import owner_in_sandboxes
from tests.rigs.image_builder import ImageLayout, file, layer
from tests.rigs.registry import Registry
from tests.unit.agent.data.images.small_images import (
    Push,
    layer_blob,
    mounted,
    read,
    refused,
    small_image,
)


async def test_pulled_image_has_its_configuration_and_layers(
    registry: Registry, store: ImageStore, tmp_path: Path
) -> None:
    config = ImageConfig(
        user="app:staff",
        environment={"LANG": "C", "EMPTY": ""},
        working_directory="/srv",
        entrypoint=("cat",),
        command=("a",),
        stop_signal="SIGQUIT",
        volumes=("/data",),
    )
    upper = layer([file("bin/.wh.sed"), file("home/.wh..wh..opq"), file("srv/a", "1", owner=1000)])
    layout = small_image(tmp_path / "layout", layer([file("bin/sed")]), upper, **asdict(config))
    reference = registry.push(layout, "pull/config:1")
    image = await store.pull(reference)
    assert image == store.find(reference) == store.find(image.digest)
    assert image.config == config
    owner = owner_in_sandboxes(1000)
    with mounted(image) as (top, bottom):
        assert (top / "srv/a").read_text() == "1"
        assert (top / "srv/a").stat().st_uid == owner
        assert stat.S_ISCHR((top / "bin/sed").lstat().st_mode), "a whiteout of overlayfs"
        assert os.getxattr(top / "home", overlay_prefix() + "opaque") == b"y"
        assert (bottom / "bin/sed").is_file()
    # Users of the node must not reach the devices and setuid programs of images.
    assert (tmp_path / "images").stat().st_mode & 0o777 == 0o700


@pytest.mark.parametrize("kind", ["zstd", "zstd:chunked"])
async def test_layers_can_be_compressed_with_zstd(
    registry: Registry, store: ImageStore, tmp_path: Path, kind: str
) -> None:
    name = kind.replace(":", "-")
    content = kind.encode() * 512_000
    # As builders write it, with only two empty blocks at the end. This format drops further ones.
    ImageLayout(tmp_path).add_image([layer([file("a", content)]).rstrip(b"\0") + bytes(1024)])
    reference = f"{registry.address}/{name}:1"
    options = (
        "--quiet",
        "--dest-no-creds",
        "--dest-tls-verify=false",
        f"--dest-compress-format={kind}",
    )
    skopeo = await asyncio.create_subprocess_exec(  # noqa: TID251
        "skopeo", "copy", *options, f"oci:{tmp_path}:latest", f"docker://{reference}"
    )
    assert await skopeo.wait() == 0
    image = await store.pull(reference)
    (stored,) = store.record(image).layers
    assert stored.packed is not None
    assert stored.packed.media_type[-5:] == "+zstd"
    assert read(image, "a") == content
    # A push to the same repository names the layer as it is there.
    pushed = await store.pull(await sending.push(store, reference, f"{reference}b"))
    assert store.record(pushed).layers == [stored]


async def test_a_layer_can_be_many_gzip_streams_as_in_estargz(
    registry: Registry, store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = os.urandom(3 << 20)
    compress = gzip.compress
    # An empty stream whose header says where the table of the files is.
    extra = b"\x1a\0SG\x16\0" + b"%016xSTARGZ" % 0
    footer = b"\x1f\x8b\x08\x04\0\0\0\0\0\xff" + extra + b"\x01\0\0\xff\xff" + bytes(8)

    def in_parts(data: bytes, *_: object, **__: object) -> bytes:
        return b"".join(compress(data[at : at + 9000], 1) for at in range(0, len(data), 9000))

    with monkeypatch.context() as patch:
        patch.setattr(gzip, "compress", lambda *given, **named: in_parts(*given, **named) + footer)
        layout = small_image(tmp_path / "layout", layer([file("a", content), file("b", "end")]))
    assert layer_blob(layout).read_bytes().endswith(footer)
    image = await store.pull(registry.push(layout, "pull/estargz:1"))
    assert read(image, "a") == content
    assert read(image, "b") == b"end"


async def test_images_with_the_same_layer_download_it_once(
    registry: Registry, store: ImageStore, tmp_path: Path
) -> None:
    base = layer([file("base", os.urandom(1 << 20))])
    layouts = (small_image(tmp_path / it, base, layer([file(it)])) for it in "abcd")
    references = [registry.push(each, f"pull/same-base:{each.name}") for each in layouts]
    await asyncio.gather(*map(store.pull, references[:3]))
    await store.pull(references[3])
    assert store.fetcher.received_bytes["registry"] >> 20 == 1


async def test_simultaneous_pulls_share_one_transfer_even_if_one_is_cancelled(
    store: ImageStore, push: Push
) -> None:
    reference = push(file("shared"))
    async with asyncio.TaskGroup() as group:
        first, second, third = (group.create_task(store.pull(reference)) for _ in range(3))
        await asyncio.sleep(0)
        first.cancel()
    assert second.result() is third.result()


async def test_node_gets_only_images_for_its_architecture(
    registry: Registry, store: ImageStore, tmp_path: Path
) -> None:
    layout = ImageLayout(tmp_path / "layout")
    other = layout.add_image([layer([file("other")])], architecture="s390x")
    without_index = registry.push(layout.path, "pull/variants:1")
    layout.add_index([other])
    for reference in (without_index, registry.push(layout.path, "pull/variants:2")):
        with refused("IMAGE_ARCHITECTURE"):
            await store.pull(reference)
    assert store.list() == []
    index = layout.add_index([other, layout.add_image([layer([file("mine")])])])
    registry.push(layout.path, "pull/variants:3")
    # A digest names a manifest, and stays valid when the tag moves.
    reference = f"{registry.address}/pull/variants@{index['digest']}"
    image = await store.pull(reference)
    assert read(image, "mine") is not None
    assert store.references() == [reference]


async def test_failed_pull_says_why(registry: Registry, store: ImageStore) -> None:
    for name, reason in (
        (f"{registry.address}/missing:1", "IMAGE_NOT_FOUND"),
        ("localhost/missing:1", "IMAGE_NOT_FOUND"),
        ("localhost:1/a:1", "REGISTRY_CLOSED"),
        ("127.0.0.1:1/a:1", "REGISTRY_CLOSED"),
        ("registry.invalid/a:1", "REGISTRY_UNREACHABLE"),
    ):
        with refused(reason):
            await store.pull(name)
