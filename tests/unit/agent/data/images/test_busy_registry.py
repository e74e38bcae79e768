"""Pulls and pushes with a real registry, behind a proxy that throttles, stalls and breaks them."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final
from unittest.mock import AsyncMock, Mock, patch

import pytest
from prism.image.v1 import image_pb2

from prism_agent.api.images import ImageService
from prism_agent.data.images import remote, sending
from prism_agent.data.images.records import ImageTable
from prism_agent.data.images.store import ImageStore
from prism_contract.limits import MIB
from tests.rigs.image_builder import ImageLayout, file, layer
from tests.rigs.registry import Registry, open_registries
from tests.rigs.registry_proxy import Fault, Proxy, run_proxy
from tests.rigs.stores import open_images
from tests.rigs.waiting import until
from tests.unit.agent.data.images.small_images import import_layout, read, refused

_THROTTLED: Final = "429 Too Many Requests\nRetry-After: 0"
_UNAVAILABLE: Final = "503 Service Unavailable\nRetry-After: 0"
_QUOTA: Final = "429 Too Many Requests\nRetry-After: 21600"
#: More than the buffers of a connection hold, so that a client still sends when it is refused.
_LARGE_BYTES: Final = 12 * MIB
_LOCAL: Final = "localhost/app:1"


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_FIRST_PAUSE_S", "_PAUSE_S_MAX"):
        monkeypatch.setattr(f"prism_agent.data.images.network.retries.{name}", 0.01)


@pytest.fixture
async def proxy(registry: Registry) -> AsyncIterator[Proxy]:
    async with run_proxy(registry.address) as running:
        yield running


@pytest.fixture
async def store(tmp_path: Path, registry: Registry, proxy: Proxy) -> AsyncIterator[ImageStore]:
    settings = open_registries(registry.address, proxy.address)
    async with open_images(tmp_path / "images", settings) as opened:
        yield opened


class Sample:
    """An image with one layer for each size, in a repository that no other test uses."""

    def __init__(self, directory: Path, *sizes: int) -> None:
        self.name = f"busy-{os.urandom(8).hex()}:1"
        self.files = {str(number): os.urandom(size) for number, size in enumerate(sizes)}
        self.layout = directory / "layout"
        layers = [layer([file(*each)]) for each in self.files.items()]
        digest = ImageLayout(self.layout, level=0).add_image(layers)["digest"]
        manifest = json.loads((self.layout / "blobs" / digest.replace(":", "/")).read_bytes())
        #: For each layer, the pattern of its download.
        self.downloads = [f"GET .*/{each['digest']}" for each in manifest["layers"]]

    async def check_pull(self, store: ImageStore, address: str) -> None:
        image = await store.pull(f"{address}/{self.name}")
        for name, content in self.files.items():
            assert read(image, name) == content


async def test_a_pull_waits_as_long_as_it_is_told_and_resumes_a_layer_again_and_again(
    registry: Registry, proxy: Proxy, store: ImageStore, tmp_path: Path
) -> None:
    sample = Sample(tmp_path, 2 * MIB)
    registry.push(sample.layout, sample.name)
    proxy.faults = [
        Fault("GET .*/manifests/", "429 Too Many Requests\nRetry-After: 1"),
        Fault("GET .*/manifests/", _UNAVAILABLE),
        *[Fault(sample.downloads[0], _THROTTLED)] * 5,
        *[Fault(sample.downloads[0], after_bytes=MIB // 8)] * 6,
        Fault(sample.downloads[0], _UNAVAILABLE),
    ]
    await sample.check_pull(store, proxy.address)
    assert not proxy.faults
    assert proxy.sent_bytes < 2.5 * MIB, "the layer began again"
    first_s, second_s, _ = (time_s for time_s, line in proxy.requests if "/manifests/" in line)
    assert second_s - first_s >= 1


async def test_a_stalled_download_goes_on(
    registry: Registry,
    proxy: Proxy,
    store: ImageStore,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(remote, "_IDLE_TIMEOUT_S", 5.0)  # also for requests that do not stall
    sample = Sample(tmp_path, MIB)
    registry.push(sample.layout, sample.name)
    proxy.faults = [Fault(sample.downloads[0], after_bytes=MIB // 2, stalls=True)]
    await sample.check_pull(store, proxy.address)
    assert not proxy.faults
    assert proxy.sent_bytes < 1.25 * MIB


async def test_finished_layers_stay_when_the_quota_of_a_registry_is_used_up(
    registry: Registry,
    proxy: Proxy,
    store: ImageStore,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(remote, "_IDLE_TIMEOUT_S", 600.0)
    sample = Sample(tmp_path, MIB, 1000)
    registry.push(sample.layout, sample.name)
    proxy.hold = sample.downloads[1].rpartition("/")[2]
    pull = asyncio.get_running_loop().create_task(store.pull(f"{proxy.address}/{sample.name}"))
    await until(lambda: store.spare.layers and any(proxy.hold in it for _, it in proxy.requests))
    proxy.faults = [Fault(sample.downloads[1], _QUOTA)]
    proxy.break_connections()
    with refused("REGISTRY_BUSY", "number of pulls"):
        await pull
    proxy.hold = None
    proxy.sent_bytes = 0
    await sample.check_pull(store, proxy.address)
    assert proxy.sent_bytes < MIB


async def test_who_accepts_a_cached_image_does_not_wait_for_a_busy_registry(
    registry: Registry, proxy: Proxy, store: ImageStore, tmp_path: Path
) -> None:
    async def problem_of_pull(*, accept_cached: bool) -> str:
        context = Mock(write=AsyncMock())
        request = image_pb2.PullImageRequest(image=reference, accept_cached=accept_cached)
        await ImageService(store, ("n1", "name"), Mock()).PullImage(request, context)
        return str(context.write.call_args.args[0].registry_problem)

    sample = Sample(tmp_path, 1000)
    registry.push(sample.layout, sample.name)
    reference = f"{proxy.address}/{sample.name}"
    proxy.faults = [Fault("GET .*/manifests/", _THROTTLED)]
    assert await problem_of_pull(accept_cached=True) == "", "nothing is cached, so it waits"
    proxy.faults = [Fault("GET .*/manifests/", _THROTTLED)] * 100_000
    patient = asyncio.get_running_loop().create_task(problem_of_pull(accept_cached=False))
    async with asyncio.timeout(30):  # the others wait for a minute
        assert "number of pulls" in await problem_of_pull(accept_cached=True)
    proxy.faults = []
    assert await patient == "", "it shares the pull, which goes on"


async def test_a_damaged_cached_image_does_not_prevent_the_pull_of_a_new_one(
    registry: Registry, tmp_path: Path
) -> None:
    old = Sample(tmp_path / "old", 1000)
    new = Sample(tmp_path / "new", 1000)
    reference = f"{registry.address}/{old.name}"
    settings = open_registries(registry.address)
    registry.push(old.layout, old.name)
    async with open_images(tmp_path / "images", settings) as store:
        damaged = (await store.pull(reference)).digest
    registry.push(new.layout, old.name)
    read_config = ImageTable.read_config

    def without_old_config(table: ImageTable, digest: str) -> bytes:
        return b"" if digest == damaged else read_config(table, digest)

    async with open_images(tmp_path / "images", settings) as store:
        with patch.object(ImageTable, "read_config", without_old_config):
            with refused("IMAGE_INVALID", "damaged"):
                store.find(reference)
            request = image_pb2.PullImageRequest(image=reference, accept_cached=True)
            service = ImageService(store, ("n1", "name"), Mock())
            await service.PullImage(request, Mock(write=AsyncMock()))
        assert store.get(reference).image.digest != damaged


@pytest.mark.parametrize(
    "faults",
    [
        [Fault(each, _THROTTLED) for each in ("POST", "PATCH", "PUT", "HEAD", "PUT .*/manifests/")],
        [Fault(each, _UNAVAILABLE) for each in ("POST", "PATCH", "PUT", "PUT .*/manifests/")],
        [Fault("PATCH", after_bytes=MIB // 4)] * 3,
        [Fault(each, loses_answer=True) for each in ("POST", "PATCH", "PUT", "PUT .*/manifests/")],
        [Fault(each, "404 Not Found") for each in ("PATCH", "PUT")],
        [
            Fault(each, "307 Moved\nLocation: {path}")
            for each in ("POST", "PATCH", "PUT", "PUT .*/m")
        ],
        [Fault("PATCH", after_bytes=MIB // 4, stalls=True)],
    ],
    ids=["throttled", "unavailable", "broken", "lost answers", "expired", "redirected", "stalled"],
)
async def test_a_push_survives_a_fault_of_each_request(
    registry: Registry,
    proxy: Proxy,
    store: ImageStore,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    faults: list[Fault],
) -> None:
    if faults[0].stalls:
        monkeypatch.setattr(sending, "_PUSH_TIMEOUT_S", 5.0)  # also for requests that do not stall
    sample = Sample(tmp_path, MIB)
    await import_layout(store, sample.layout, _LOCAL)
    proxy.faults = [*faults]
    await sending.push(store, _LOCAL, f"{proxy.address}/{sample.name}")
    assert not proxy.faults
    async with open_images(tmp_path / "other", open_registries(registry.address)) as other:
        await sample.check_pull(other, registry.address)


async def test_a_push_waits_longer_while_the_registry_stores_a_layer(
    proxy: Proxy, store: ImageStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending, "_PUSH_TIMEOUT_S", 5.0)
    sample = Sample(tmp_path, MIB)
    await import_layout(store, sample.layout, _LOCAL)
    proxy.faults = [Fault("PUT .*/blobs/", delay_s=5.5)]
    await sending.push(store, _LOCAL, f"{proxy.address}/{sample.name}")
    assert not proxy.faults


async def test_a_push_that_is_refused_while_it_sends_says_why(
    proxy: Proxy, store: ImageStore, tmp_path: Path
) -> None:
    sample = Sample(tmp_path, _LARGE_BYTES)
    await import_layout(store, sample.layout, _LOCAL)
    for answer, count, reason, message in (
        (_QUOTA, 1, "REGISTRY_BUSY", "number of pushes"),
        ("413 Content Too Large", 1, "IMAGE_FAILED", "a layer is too large"),
        ("302 Found\nLocation: /v2/", 1, "IMAGE_FAILED", "status 302"),
        (_UNAVAILABLE, 4, "REGISTRY_UNREACHABLE", "status 503"),
    ):
        proxy.faults = [Fault("PATCH", answer)] * count
        with refused(reason, message):
            await sending.push(store, _LOCAL, f"{proxy.address}/{sample.name}")
        assert not proxy.faults
