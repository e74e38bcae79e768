"""Interrupted pulls: broken connections, silent registries, killed agents."""

import asyncio
import json
import random
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import pytest

from prism_agent.images import skopeo
from prism_agent.images.settings import ImageSettings
from prism_agent.images.storage import Storage
from prism_agent.images.store import ImageStore, PullProgress
from prism_common.limits import MIB
from tests.image_builder import file, layer
from tests.integration.agent.steps import wait_until
from tests.integration.harness import ROOT, environment
from tests.registry import Registry, open_registries
from tests.unit.agent.images.conftest import Push, refused, small_image
from tests.unit.agent.images.servers import Proxy, run_proxy

_AGENT: Final = """
import asyncio, sys
from pathlib import Path
from prism_agent.images.registries import Registries
from prism_agent.images.settings import ImageSettings
from prism_agent.images.store import ImageStore

async def main():
    settings = ImageSettings(Registries().adding(sys.argv[2].partition("/")[0]))
    async with ImageStore(Path(sys.argv[1]), settings) as store:
        await store.pull(sys.argv[2])

asyncio.run(main())
"""


@pytest.fixture
async def proxy(registry: Registry) -> AsyncIterator[Proxy]:
    async with run_proxy(registry.address) as running:
        yield running


@pytest.fixture
def large(registry: Registry, proxy: Proxy, tmp_path: Path) -> str:
    """Return an image with two layers of 1 MiB. The proxy holds the upper one back."""
    content = random.Random(1).randbytes(MIB)
    layout = small_image(tmp_path / "layout", *(layer([file(name, content)]) for name in "ab"))
    registry.push(layout, "interrupted:1")
    index = json.loads((layout / "index.json").read_bytes())
    manifest = layout / "blobs" / index["manifests"][0]["digest"].replace(":", "/")
    proxy.hold = json.loads(manifest.read_bytes())["layers"][-1]["digest"]
    return f"{proxy.address}/interrupted:1"


async def test_pull_shows_its_progress_and_survives_a_broken_connection(
    proxy: Proxy, large: str, tmp_path: Path
) -> None:
    seen = [PullProgress(0, 0)]
    async with ImageStore(tmp_path / "images", open_registries(proxy.address)) as store:
        pull = asyncio.get_running_loop().create_task(store.pull(large, seen.append))
        await wait_until(lambda: seen[-1].total_bytes > seen[-1].done_bytes > MIB or pull.done())
        assert (seen[-1].done_bytes // MIB, seen[-1].total_bytes // MIB) == (1, 2)
        proxy.hold = None
        proxy.break_connections()
        image = await pull
    assert (image.layers[0] / "b").stat().st_size == MIB
    assert seen == sorted(seen), "progress never goes back"


async def test_silent_registry_is_reported_but_an_archive_may_be_slow(
    proxy: Proxy, large: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(skopeo, "_SILENCE_S", 0.0)
    monkeypatch.setattr(skopeo, "_LOOK_S", 0.001)
    proxy.hold = ""
    async with ImageStore(tmp_path / "images", open_registries(proxy.address)) as store:
        with refused("REGISTRY_UNREACHABLE", "timeout"):
            await store.pull(large)
        await store.import_archive(tmp_path / "layout", "localhost/slow:1")


async def test_killed_agent_loses_no_finished_layer(
    proxy: Proxy, large: str, tmp_path: Path
) -> None:
    """A new agent process continues the pull of a killed one, and removes its temporary files."""
    images = tmp_path / "images"
    storage = Storage(images / "storage")

    def has_a_layer() -> bool:
        storage.refresh()
        return bool(storage.layers())

    def has_ended() -> bool:
        return subprocess.run(["pgrep", "-f", large], stdout=subprocess.DEVNULL).returncode != 0

    command = [sys.executable, "-c", _AGENT, str(images), large]
    agent = await asyncio.create_subprocess_exec(*command, env=environment(), cwd=ROOT)
    await wait_until(has_a_layer)
    agent.kill()
    await agent.wait()
    await wait_until(has_ended)
    proxy.hold, proxy.sent_bytes = None, 0
    async with ImageStore(images, open_registries(proxy.address)) as store:
        assert (list((images / "tmp").iterdir()), store.list()) == ([], [])
        top, bottom = (await store.pull(large)).layers
    assert proxy.sent_bytes < 2 * MIB, "a finished layer was sent again"
    assert (top / "b").stat().st_size == (bottom / "a").stat().st_size == MIB


async def test_only_synced_images_survive_a_crash_of_the_machine(
    registry: Registry, push: Push, tmp_path: Path
) -> None:
    """Without a sync, files that were written shortly before a power failure can be empty."""
    images, synced = tmp_path / "images", push(file("synced"))
    async with ImageStore(images, open_registries(registry.address)) as store:
        await store.pull(synced)
        new = await store.pull(push(file("new")))
    async with ImageStore(images, ImageSettings()) as store:
        assert len(store.list()) == 2, "a new agent process keeps all"
    (images / "used" / new.digest.removeprefix("sha256:")).unlink()
    (images / "boot").write_text("an earlier boot")
    async with ImageStore(images, ImageSettings()) as store:
        assert store.references() == [synced]


async def test_damaged_list_of_images_does_not_stop_the_agent(tmp_path: Path) -> None:
    damaged = tmp_path / "storage/overlay-images/images.json"
    damaged.parent.mkdir(parents=True)
    damaged.write_text("[{")
    async with ImageStore(tmp_path, ImageSettings()) as store:
        assert store.list() == []
        with refused("IMAGES_UNSUPPORTED", f"remove the directory {tmp_path}"):
            await store.pull("localhost/app:1")
