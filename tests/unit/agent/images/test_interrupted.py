"""Interrupted pulls: broken connections, silent registries, killed agents."""

import asyncio
import contextlib
import json
import os
import random
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import pytest

from prism_agent.images.credentials import Credentials
from prism_agent.images.errors import ImageError
from prism_agent.images.image import OwnedName
from prism_agent.images.registries import Registries
from prism_agent.images.skopeo import Skopeo
from prism_agent.images.storage import Storage
from prism_agent.images.store import ImageSettings, ImageStore, PullProgress
from prism_agent.linux.mounts import mount_points_below, mount_tmpfs, unmount_below
from tests.image_builder import busybox_image, file, layer
from tests.integration.harness import ROOT, environment, wait_for
from tests.registry import Registry, open_registries
from tests.unit.agent.images.proxy import Proxy, run_proxy

_MIB: Final = 1 << 20
#: A busy machine can miss the few milliseconds in which skopeo has a mount.
_ATTEMPTS: Final = 20
_PROGRAM: Final = """
import asyncio, sys
from pathlib import Path
from prism_agent.images.store import ImageStore
from tests.registry import open_registries

async def main():
    settings = open_registries(sys.argv[2].partition("/")[0])
    async with ImageStore(Path(sys.argv[1]), settings) as store:
        await store.pull(sys.argv[2])

asyncio.run(main())
"""


def push_large_image(registry: Registry, path: Path, name: str) -> str:
    """Push an image with two layers of 4 MiB that cannot be compressed.

    Returns:
        The digest of the upper layer.
    """
    content = random.Random(1).randbytes(4 * _MIB)
    layers = [layer([file(f"srv/{number}", content + bytes([number]))]) for number in range(2)]
    registry.push(busybox_image(path, layers=layers), name)
    index = json.loads((path / "index.json").read_bytes())
    manifest = path / "blobs" / index["manifests"][0]["digest"].replace(":", "/")
    digest: str = json.loads(manifest.read_bytes())["layers"][-1]["digest"]
    return digest


@contextlib.asynccontextmanager
async def store_with_proxy(
    registry: Registry, directory: Path
) -> AsyncIterator[tuple[ImageStore, Proxy]]:
    """Return a store that may use a registry through a proxy."""
    async with (
        run_proxy(registry.address) as proxy,
        ImageStore(directory, open_registries(proxy.address)) as store,
    ):
        yield store, proxy


async def test_pull_survives_connections_that_break(registry: Registry, tmp_path: Path) -> None:
    push_large_image(registry, tmp_path / "layout", "interrupted/broken:1")
    async with store_with_proxy(registry, tmp_path / "images") as (store, proxy):
        proxy.cut_after = 3 * _MIB

        def allow_more(_: PullProgress) -> None:
            if proxy.sent_bytes > 4 * _MIB:
                proxy.cut_after = None

        image = await store.pull(f"{proxy.address}/interrupted/broken:1", allow_more)
    assert (image.layers[0] / "srv/1").stat().st_size == 4 * _MIB + 1


async def test_silent_registry_is_reported(
    registry: Registry, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("prism_agent.images.skopeo._SILENCE_S", 1.0)
    async with store_with_proxy(registry, tmp_path / "images") as (store, proxy):
        proxy.hold = ""
        with pytest.raises(ImageError) as caught:
            await store.pull(f"{proxy.address}/silent:1")
    assert caught.value.reason == "REGISTRY_UNREACHABLE"


async def test_archive_is_copied_however_slow_the_node_is(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    program = tmp_path / "bin/skopeo"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\nsleep 1\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent), prepend=":")
    monkeypatch.setattr("prism_agent.images.skopeo._SILENCE_S", 0.2)
    skopeo = Skopeo(tmp_path, Credentials(None), Registries())
    skopeo.prepare()
    name = OwnedName("", "example.org/slow:1")
    async with skopeo.network:
        await skopeo.copy(f"docker-archive:{tmp_path}/image.tar", f"dir:{tmp_path}/image", name)
        with pytest.raises(ImageError, match="timeout"):
            await skopeo.copy(f"docker://{name}", f"dir:{tmp_path}/image", name)


async def test_only_copies_that_may_decompress_have_a_low_priority(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Others would take much longer on a busy node, and delay nothing."""
    program = tmp_path / "bin/skopeo"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent), prepend=":")
    changed: list[int] = []
    monkeypatch.setattr(os, "setpriority", lambda _which, _who, niceness: changed.append(niceness))
    skopeo = Skopeo(tmp_path, Credentials(None), Registries())
    skopeo.prepare()
    name = OwnedName("", "example.org/app:1")
    async with skopeo.network:
        for source in (f"docker-archive:{tmp_path}/image.tar", f"oci:{tmp_path}/layout"):
            await skopeo.copy(source, f"dir:{tmp_path}/image", name)
        assert changed == []
        for source in (f"docker://{name}", f"oci-archive:{tmp_path}/image.tar"):
            await skopeo.copy(source, f"dir:{tmp_path}/image", name)
    assert changed == [5, 5]


async def test_killed_agent_loses_no_finished_layer(registry: Registry, tmp_path: Path) -> None:
    """A new agent process continues the pull of a killed one, and removes its temporary files."""
    last_layer = push_large_image(registry, tmp_path / "layout", "interrupted/killed:1")
    images = tmp_path / "images"
    async with run_proxy(registry.address) as proxy:
        proxy.hold = last_layer
        reference = f"{proxy.address}/interrupted/killed:1"
        await asyncio.to_thread(_kill_during_pull, images, reference)
        proxy.hold = None
        sent_before = proxy.sent_bytes
        async with ImageStore(images, open_registries(proxy.address)) as store:
            assert list((images / "tmp").iterdir()) == []
            assert store.list() == []
            image = await store.pull(reference)
        assert proxy.sent_bytes - sent_before < 5 * _MIB, "a finished layer was sent again"
    assert (image.layers[0] / "srv/1").stat().st_size == 4 * _MIB + 1
    assert (image.layers[1] / "srv/0").stat().st_size == 4 * _MIB + 1


def _kill_during_pull(images: Path, reference: str) -> None:
    """Run an agent process that pulls an image, and kill it after two layers."""
    storage = Storage(images / "storage")

    def has_two_layers() -> bool:
        storage.refresh()
        return len(storage.layers()) == 2

    arguments = [sys.executable, "-c", _PROGRAM, str(images), reference]
    with subprocess.Popen(arguments, env=environment(), cwd=ROOT) as agent:
        wait_for("two finished layers", has_two_layers)
        agent.send_signal(signal.SIGKILL)
    wait_for("skopeo has ended", lambda: not _has_process(reference))


def _has_process(argument: str) -> bool:
    return subprocess.run(["pgrep", "-f", argument], stdout=subprocess.DEVNULL).returncode == 0


async def test_killed_skopeo_leaves_no_mounts(tmp_path: Path) -> None:
    """Skopeo first tests what the kernel can do, and mounts file systems for that."""
    layout, images = busybox_image(tmp_path / "layout"), tmp_path / "images"
    for attempt in range(_ATTEMPTS):
        async with ImageStore(images, ImageSettings()) as store:
            importing = store.import_archive(layout, f"killed:{attempt}")
            copy = asyncio.get_running_loop().create_task(importing)
            while not (mounted := mount_points_below(images)) and not copy.done():  # noqa: ASYNC110
                await asyncio.sleep(0)
            copy.cancel()
            await asyncio.wait([copy])
            assert mount_points_below(images) == []
            left = (images / "storage/overlay").glob("*/merged")
            # The names of layers have 64 digits.
            assert [path for path in left if len(path.parent.name) != 64] == []
        if mounted and copy.cancelled():
            return
    pytest.fail("no import was interrupted while skopeo had a mount")


async def test_new_agent_removes_the_mounts_of_a_killed_one(tmp_path: Path) -> None:
    images = tmp_path / "images"
    check = images / "storage/overlay/compat123"
    (check / "lower-mapped").mkdir(parents=True)
    mount_tmpfs(check / "lower-mapped", _MIB, 0)
    try:
        async with ImageStore(images, ImageSettings()):
            assert not check.exists()
    finally:
        unmount_below(images)


async def test_only_synced_images_survive_a_crash_of_the_machine(
    registry: Registry, tmp_path: Path
) -> None:
    """Without a sync, files that were written shortly before a power failure can be empty."""
    images = tmp_path / "images"
    references = [
        registry.push(busybox_image(tmp_path / tag, layers=[layer([file(tag)])]), f"crash:{tag}")
        for tag in ("synced", "new")
    ]
    async with ImageStore(images, open_registries(registry.address)) as store:
        digests = [(await store.pull(reference)).digest for reference in references]
    async with ImageStore(images, ImageSettings()) as store:
        assert len(store.list()) == 2, "a new agent process keeps all"
    (images / "used" / digests[1].removeprefix("sha256:")).unlink()
    (images / "boot").write_text("an earlier boot")
    async with ImageStore(images, ImageSettings()) as store:
        assert [each.references for each in store.list()] == [(references[0],)]


async def test_damaged_list_of_images_does_not_stop_the_agent(tmp_path: Path) -> None:
    images = tmp_path / "images"
    damaged = images / "storage/overlay-images/images.json"
    damaged.parent.mkdir(parents=True)
    damaged.write_text("[{")
    async with ImageStore(images, ImageSettings()) as store:
        assert store.list() == []
        with pytest.raises(ImageError, match=f"remove the directory {images}") as caught:
            await store.pull("python")
    assert caught.value.reason == "IMAGES_UNSUPPORTED"


async def test_progress_counts_compressed_bytes(registry: Registry, tmp_path: Path) -> None:
    last_layer = push_large_image(registry, tmp_path / "layout", "interrupted/progress:1")
    seen: list[PullProgress] = []
    knows_total = asyncio.Event()

    def watch(progress: PullProgress) -> None:
        seen.append(progress)
        if progress.total_bytes and progress.done_bytes > 5 * _MIB:
            knows_total.set()

    async with store_with_proxy(registry, tmp_path / "images") as (store, proxy):
        proxy.hold = last_layer
        async with asyncio.TaskGroup() as group:
            pull = group.create_task(store.pull(f"{proxy.address}/interrupted/progress:1", watch))
            await knows_total.wait()
            pull.cancel()
    assert seen == sorted(seen), "progress never goes back"
    assert 5 * _MIB < seen[-1].done_bytes < 6 * _MIB
    assert 9 * _MIB < seen[-1].total_bytes < 10 * _MIB
