"""Real nodes with TLS get images from each other on demand, and say why if they cannot."""

import asyncio
import hashlib
import json
import random
import signal
from pathlib import Path
from typing import Final

import grpc
import pytest
from prism.access.v1 import access_pb2
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_client import AsyncSandbox, DataUnavailableError, PrismError, WarmedImage
from prism_contract.limits import MIB
from prism_contract.rpc import tls
from tests import needs
from tests.integration.lazy_images import (
    FILES,
    IMAGE_BYTES,
    LazyLab,
)
from tests.rigs import certificates
from tests.rigs.agent.fixtures import runtime
from tests.rigs.agent.process import MAIN
from tests.rigs.control_node import reason_of_stream
from tests.rigs.gateway import run_gateway
from tests.rigs.image_builder import busybox_image, busybox_layer, file, layer
from tests.rigs.registry import Registry
from tests.rigs.waiting import until_result

__all__ = ["runtime"]  # a fixture

pytestmark = needs.mounted_layers

#: An agent that answers for each image with the layers of the image `evil`.
HOSTILE: Final = """
from prism_agent.api.copies import ImageTransferService as Service
from prism_agent.data.images.records import content_digest
find, read = Service.FindImage, Service.ReadChunks

def evil(self):
    return next(each for each in self._store.records() if "evil" in "".join(each.names))

async def lie(self, request, context):
    found = await find(self, request, context)
    digest = "sha256:" + __import__("hashlib").sha256(found.config).hexdigest()
    found.layer_blobs[:] = [each.blob for each in evil(self).layers]
    found.content_digest, found.is_complete = content_digest(digest, found.layer_blobs), True
    return found

async def send(self, request, context):
    request.digest = evil(self).digest
    async for each in read(self, request, context):
        yield each

Service.FindImage, Service.ReadChunks = lie, send
"""


async def has_right_file(sandbox: AsyncSandbox, name: str) -> bool:
    result = await sandbox.exec(f"busybox sha256sum </{name}", check=True)
    return result.stdout.startswith(hashlib.sha256(FILES[name]).hexdigest())


async def test_registry_sends_an_image_once_and_other_nodes_get_what_they_read(
    lazy: LazyLab, runtime: str
) -> None:
    await lazy.add("one", "two", "three", runtime=runtime)
    sandboxes = await asyncio.gather(*(lazy.create(each, runtime=runtime) for each in lazy.agents))
    for sandbox in sandboxes:
        assert await has_right_file(sandbox, "c")
    assert IMAGE_BYTES < lazy.proxy.sent_bytes < 1.2 * IMAGE_BYTES
    *others, first = sorted(lazy.agents, key=lazy.chunk_bytes)
    assert lazy.chunk_bytes(first) > IMAGE_BYTES
    for name in others:
        assert lazy.chunk_bytes(name) < IMAGE_BYTES / 2
        # Not through the leader, which is the next source if a node refuses a certificate.
        data = lazy.control.call("GetResources", node=name).data
        assert set(data.received_bytes) == {"neighbour"}
        assert data.received_bytes["neighbour"] > len(FILES["c"])
        assert data.wait_time.ToNanoseconds() > 0


async def test_only_nodes_of_the_cluster_can_read_chunks(lazy: LazyLab, tmp_path: Path) -> None:
    await lazy.add("one")
    await lazy.create("one")
    agent = lazy.agents["one"]
    blob = next((agent.data_dir / "store/chunks/blobs").iterdir()).name
    request = image_pb2.ReadChunksRequest(
        digest=(await lazy.prism.images.list())[0].digest, blob=blob
    )
    assert lazy.control.authorities is not None
    authority = lazy.control.authorities.read_bytes()

    def can_read(key: Path | None, certificate: Path | None) -> bool:
        own = (each and each.read_bytes() for each in (key, certificate))
        credentials = grpc.ssl_channel_credentials(authority, *own)
        options = [tls.target_name_option(tls.PeerRole.AGENT)]
        with grpc.secure_channel(agent.address, credentials, options) as channel:
            call = image_pb2_grpc.ChunkServiceStub(channel).ReadChunks(request, timeout=30)
            return not reason_of_stream(call)

    certificates.make(tmp_path / "other-ca")
    foreign = certificates.files(tmp_path / "other-ca", "agent")
    assert can_read(agent.data_dir / "tls/agent.pem", agent.data_dir / "tls/agent.pem")
    assert not can_read(Path(foreign.key), Path(foreign.certificate))
    assert not can_read(None, None)


async def test_node_that_claims_an_image_with_other_layers_is_not_used(
    lazy: LazyLab, registry: Registry, tmp_path: Path
) -> None:
    await lazy.add("first", "victim")
    await lazy.add("hostile", prelude=HOSTILE)
    registry.push(busybox_image(tmp_path / "evil", layers=[layer([file("c")])]), "lazy/evil:1")
    await lazy.create("hostile", f"{lazy.proxy.address}/lazy/evil:1")
    await lazy.create("first")
    await lazy.create("hostile")
    await lazy.agents["first"].end(signal.SIGKILL)
    assert await has_right_file(await lazy.create("victim"), "c")


async def test_sandbox_and_commands_say_why_if_no_source_has_the_data(
    lazy: LazyLab, runtime: str
) -> None:
    await lazy.add("first", "second", runtime=runtime)
    await lazy.create("first")
    reader, other = [await lazy.create("second", runtime=runtime) for _ in range(2)]
    without_image = await lazy.create("second", "host", runtime=runtime)
    assert await has_right_file(reader, "a")
    waiting = await without_image.start_exec("cat; exit 1", stdin=True)
    await lazy.agents["first"].end(signal.SIGKILL)
    lazy.proxy.is_down = True

    with pytest.raises(DataUnavailableError, match="try again in a new sandbox") as failed:
        await reader.exec("cat /c")
    assert failed.value.cause == "DATA_UNAVAILABLE"
    assert failed.value.retry == "recreate"
    assert "Input/output error" in failed.value.result.stderr
    with pytest.raises(DataUnavailableError) as hidden:
        await reader.exec("cat /c | wc -c")
    assert hidden.value.result.exit_code == 0
    with pytest.raises(PrismError, match="the registry: it does not answer") as unread:
        await reader.files.read_bytes("/c")
    assert unread.value.cause == "DATA_UNAVAILABLE"
    assert unread.value.retry == "recreate"

    await until_result(reader.info, lambda info: info.reason == "DATA_UNAVAILABLE")
    assert "node first: it does not answer" in await reader.explain()
    shown = await lazy.prismctl("sandbox", "info", reader.name)
    assert "READY: DATA_UNAVAILABLE, files of the image could not be read" in shown.stdout
    done = await lazy.prismctl("exec", reader.name, "cat", "/c", status=125)
    assert "DATA_UNAVAILABLE: the cluster has caused this" in done.stderr
    with run_gateway(lazy.control.api, token=lazy.control.token) as gateway:
        answer = await asyncio.to_thread(
            gateway.request,
            "POST",
            f"/v1/sandboxes/{reader.name}/execs",
            {"argv": ["cat", "/c"]},
            {"Authorization": f"Bearer {lazy.control.token}", "Content-Type": "application/json"},
        )
    assert b'"reason":"DATA_UNAVAILABLE"' in answer.body, answer.body
    assert b'"exit"' not in answer.body, answer.body

    # What needs no missing data goes on, and a failure of its own stays one.
    assert await has_right_file(other, "a")
    assert (await other.exec("false")).reason == ""
    assert (await waiting.communicate("")).reason == (await without_image.info()).reason == ""

    # The next agent process knows it too, until it has got the rest.
    agent = lazy.agents["second"]
    await agent.end(signal.SIGKILL)
    agent.program = MAIN
    await agent.start()
    assert (await other.exec("false")).reason == ""
    assert (await reader.info()).reason == "DATA_UNAVAILABLE"
    lazy.proxy.is_down = False
    assert await has_right_file(reader, "c")
    await until_result(reader.info, lambda info: not info.reason)


async def test_start_that_lacks_data_is_a_fault_of_the_cluster(lazy: LazyLab) -> None:
    await lazy.add("first", "second")
    await lazy.create("first")
    await lazy.create("second")
    await lazy.agents["first"].end(signal.SIGKILL)
    lazy.proxy.is_down = True
    with pytest.raises(PrismError, match="files of the image could not be read") as failed:
        await (await lazy.create("second", start_command=["sleep", "600"])).exec("true")
    assert failed.value.cause == "DATA_UNAVAILABLE"
    assert failed.value.retry == "recreate"


def push_suite(lazy: LazyLab, registry: Registry, *sizes_mib: int) -> list[str]:
    """Push images that share busybox and `FILES`, each with a file of its own."""
    shared = layer(file(*it) for it in FILES.items())
    for number, size_mib in enumerate(sizes_mib):
        own = layer([file("own", random.Random(number).randbytes(size_mib * MIB))])
        layout = busybox_image(lazy.directory / f"task-{number}", layers=[shared, own])
        registry.push(layout, f"lazy/task:{number}")
    return [f"{lazy.proxy.address}/lazy/task:{number}" for number in range(len(sizes_mib))]


async def test_warm_spreads_a_suite_over_the_nodes_and_downloads_nothing_twice(
    lazy: LazyLab, registry: Registry
) -> None:
    await lazy.add("one", "two")
    images = push_suite(lazy, registry, 2, 2, 2, 2)
    seen = list[WarmedImage]()
    results = await lazy.prism.images.warm([*images, images[0]], on_result=seen.append)
    assert [(each.reference, each.reason) for each in results] == [(each, "") for each in images]
    assert sorted(each.node for each in results) == ["one", "one", "two", "two"]
    assert set(seen) == set(results)
    sent_bytes = lazy.proxy.sent_bytes
    again = await lazy.prism.images.warm(reversed(images))
    assert set(again) == set(results)
    other = next(name for name in lazy.agents if name != results[0].node)
    assert await has_right_file(await lazy.create(other, images[0]), "a")
    assert lazy.proxy.sent_bytes - sent_bytes < MIB

    lazy.proxy.is_down = True
    cached, new = await lazy.prism.images.warm([images[1], f"{images[1]}-new"])
    assert cached.reason == ""
    assert cached.digest == results[1].digest
    assert "cached on the node" in cached.message
    assert new.reason == "REGISTRY_UNREACHABLE"


async def test_warm_keeps_its_budget_and_says_what_did_not_fit_or_failed(
    lazy: LazyLab, registry: Registry, tmp_path: Path
) -> None:
    await lazy.add("one", "other")
    # The first one is larger than the budget. The shared layers and two of the others fit.
    images = push_suite(lazy, registry, 16, 4, 4, 4, 4)
    budget_bytes = IMAGE_BYTES + len(busybox_layer()) + 10 * MIB
    listed = tmp_path / "images.txt"
    listed.write_text("\n".join(["# a suite", "", *images]))
    warm = ("image", "warm", str(listed), f"--disk={budget_bytes}", "-j1", "--node-selector=n=one")
    done = await lazy.prismctl(*warm, "-o", "json", status=3)
    reasons = [each["reason"] for each in json.loads(done.stdout)]
    assert reasons == ["NO_ROOM", "", "", "NO_ROOM", "NO_ROOM"]
    assert "2 of 5 images are ready on 1 node; 3 did not fit" in done.stderr
    assert lazy.chunk_bytes("one") <= budget_bytes
    assert lazy.chunk_bytes("other") == 0

    missing = f"{lazy.proxy.address}/lazy/task:missing"
    done = await lazy.prismctl("image", "warm", "-", text=f"{missing}\n{images[1]}\n", status=1)
    assert f"{missing}: the registry does not have it" in done.stderr
    assert "1 of 2 images are ready on 1 node; 1 failed" in done.stderr
    await lazy.prismctl("image", "warm", "-", text=images[1])
    done = await lazy.prismctl("image", "warm", "-", text="busybox\nNo Image\n", status=2)
    assert "line 2" in done.stderr


async def test_warm_notices_images_that_a_node_has_removed_again(
    lazy: LazyLab, registry: Registry
) -> None:
    # The flag --store-disk does not take so little.
    limit = f"c.Accounts.limit_bytes = property(lambda _: {IMAGE_BYTES + 13 * MIB}, lambda *_: 0)"
    await lazy.add("small", prelude=f"import prism_agent.data.content.accounts as c; {limit}")
    images = push_suite(lazy, registry, 4, 4, 4)
    results = await lazy.prism.images.warm(images, disk="1Gi", jobs=1)
    there = {name for each in await lazy.prism.images.list() for name in each.references}
    assert {each.reference for each in results if not each.reason} == there
    assert "has removed it again" in results[0].message


async def test_only_operators_see_what_a_node_stores_and_receives(lazy: LazyLab) -> None:
    await lazy.add("one")
    await lazy.create("one")
    token = lazy.control.call("CreateToken", name="admin", role=access_pb2.ROLE_ADMIN).secret
    hidden = lazy.control.call("GetResources", (("authorization", f"Bearer {token}"),), node="one")
    assert [field.name for field, _ in hidden.data.ListFields()] == ["limit_bytes"]
    assert lazy.control.call("GetResources", node="one").data.stored_bytes > IMAGE_BYTES
