"""Interrupted pulls: broken connections, silent registries, killed agents."""

import asyncio
import json
import os
import random
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import pytest

from prism_agent.data.content import database
from prism_agent.data.content.progress import PullProgress
from prism_agent.data.images import remote
from prism_agent.data.images.settings import ImageSettings
from prism_contract.limits import MIB
from tests import needs
from tests.rigs.image_builder import file, layer
from tests.rigs.programs import ROOT, environment
from tests.rigs.registry import Registry, open_registries
from tests.rigs.registry_proxy import Fault, Proxy, run_proxy
from tests.rigs.stores import open_images, query, records_in
from tests.rigs.waiting import until
from tests.unit.agent.data.images.small_images import (
    Push,
    import_layout,
    read,
    refused,
    small_image,
    stored_bytes,
)

_AGENT: Final = """
import asyncio, sys
from pathlib import Path
from prism_agent.data.images.registries import Registries, RegistrySettings
from prism_agent.data.images.settings import ImageSettings
from tests.rigs.stores import open_images

async def main():
    host = sys.argv[2].partition("/")[0]
    settings = ImageSettings(Registries(registry={host: RegistrySettings()}))
    async with open_images(Path(sys.argv[1]), settings) as store:
        await store.pull(sys.argv[2])

asyncio.run(main())
"""


def _content(name: str) -> bytes:
    return random.Random(name).randbytes(MIB)


@pytest.fixture
async def proxy(registry: Registry) -> AsyncIterator[Proxy]:
    async with run_proxy(registry.address) as running:
        yield running


@pytest.fixture
def large(registry: Registry, proxy: Proxy, tmp_path: Path) -> str:
    """Return an image with two layers of 1 MiB. The proxy holds the upper one back."""
    layout = small_image(tmp_path / "layout", *(layer([file(it, _content(it))]) for it in "ab"))
    registry.push(layout, "interrupted:1")
    index = json.loads((layout / "index.json").read_bytes())
    manifest = layout / "blobs" / index["manifests"][0]["digest"].replace(":", "/")
    proxy.hold = json.loads(manifest.read_bytes())["layers"][-1]["digest"]
    return f"{proxy.address}/interrupted:1"


async def test_pull_shows_its_progress_and_survives_a_broken_connection(
    proxy: Proxy, large: str, tmp_path: Path
) -> None:
    seen = [PullProgress(0, 0)]
    async with open_images(tmp_path / "images", open_registries(proxy.address)) as store:
        pull = asyncio.get_running_loop().create_task(store.pull(large, seen.append))
        await until(lambda: seen[-1].total_bytes > seen[-1].done_bytes > MIB or pull.done())
        assert seen[-1].done_bytes // MIB == 1
        assert seen[-1].total_bytes // MIB == 2
        proxy.hold = None
        proxy.break_connections()
        image = await pull
    assert read(image, "b") == _content("b")
    assert seen == sorted(seen), "progress never goes back"


async def test_silent_registry_is_reported_but_an_archive_may_be_slow(
    proxy: Proxy, large: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote, "_IDLE_TIMEOUT_S", 0.05)
    proxy.hold = ""
    async with open_images(tmp_path / "images", open_registries(proxy.address)) as store:
        with refused("REGISTRY_UNREACHABLE", "timeout"):
            await store.pull(large)
        await import_layout(store, tmp_path / "layout", "localhost/slow:1")


@needs.agent_rights
async def test_killed_agent_loses_no_finished_layer(
    proxy: Proxy, large: str, tmp_path: Path
) -> None:
    """A new agent process continues the pull of a killed one, and removes its temporary files."""
    images = tmp_path / "images"

    def has_a_layer() -> bool:
        return any(images.glob("chunks/blobs/*")) and bool(records_in(images, "spare-layer"))

    def has_ended() -> bool:
        return subprocess.run(["pgrep", "-f", large], stdout=subprocess.DEVNULL).returncode != 0

    command = [sys.executable, "-c", _AGENT, str(images), large]
    agent = await asyncio.create_subprocess_exec(*command, env=environment(), cwd=ROOT)  # noqa: TID251
    await until(has_a_layer)
    agent.kill()
    await agent.wait()
    await until(has_ended)
    proxy.hold = None
    proxy.sent_bytes = 0
    async with open_images(images, open_registries(proxy.address)) as store:
        assert list(images.glob("**/tmp/*")) == []
        assert store.list() == []
        image = await store.pull(large)
        assert [read(image, name) for name in "ab"] == [*map(_content, "ab")]
    assert proxy.sent_bytes < 2 * MIB, "a finished layer was sent again"


async def test_download_goes_on_where_its_connection_broke(
    registry: Registry, proxy: Proxy, tmp_path: Path
) -> None:
    registry.push(small_image(tmp_path / "layout", layer([file("a", _content("a"))])), "half:1")
    proxy.faults = [Fault("GET .*/blobs/", after_bytes=3 * MIB // 4)] * 2  # the first is too small
    async with open_images(tmp_path / "images", open_registries(proxy.address)) as store:
        assert read(await store.pull(f"{proxy.address}/half:1"), "a") == _content("a")
    assert MIB < proxy.sent_bytes < 3 * MIB // 2


async def test_cancelled_pull_ends_at_once_although_its_registry_is_silent(
    proxy: Proxy, large: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote, "_IDLE_TIMEOUT_S", 600.0)
    async with open_images(tmp_path / "images", open_registries(proxy.address)) as store:
        pull = asyncio.get_running_loop().create_task(store.pull(large))
        await until(lambda: bool(store.spare.layers))
        pull.cancel()
    assert not os.listdir(tmp_path / "images/chunks/tmp")


async def test_only_synced_images_survive_a_crash_of_the_machine(
    registry: Registry, push: Push, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a sync, files that were written shortly before a power failure can be empty."""
    images = tmp_path / "images"
    monkeypatch.setattr("prism_agent.data.content.records._WRITE_INTERVAL_S", 600.0)
    async with open_images(images, open_registries(registry.address)) as store:
        await import_layout(store, small_image(tmp_path / "layout"), "localhost/synced:1")
        await store.pull(push(file("new", _content("new"))))
    async with open_images(images, ImageSettings()) as store:
        assert len(store.list()) == 2, "a new agent process keeps all"
    monkeypatch.setattr(database, "boot_id", lambda: "the next boot")
    async with open_images(images, ImageSettings()) as store:
        assert store.references() == ["localhost/synced:1"]
    assert stored_bytes(images) < MIB


async def test_damaged_record_costs_only_its_image(tmp_path: Path) -> None:
    async with open_images(tmp_path / "images", ImageSettings()) as store:
        for name in "ab":
            layout = small_image(tmp_path / name, layer([file(name)]))
            last = await import_layout(store, layout, f"localhost/{name}:1")
    query(tmp_path / "images", "UPDATE records SET body = '[{' WHERE name = ?", last.image.digest)
    async with open_images(tmp_path / "images", ImageSettings()) as store:
        assert store.references() == ["localhost/a:1"]


async def test_an_import_is_synced_although_the_node_knows_the_image(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may have replaced lost chunks."""
    layout = small_image(tmp_path / "layout")
    syncs = list[Path]()
    monkeypatch.setattr("prism_agent.data.content.records.sync_path", syncs.append)
    monkeypatch.setattr("prism_agent.data.content.records._WRITE_INTERVAL_S", 600.0)
    async with open_images(tmp_path / "images", ImageSettings()) as store:
        for name in ("red.1//app:1", "blue.2//app:1"):
            await import_layout(store, layout, name)
    assert len(syncs) == 2
