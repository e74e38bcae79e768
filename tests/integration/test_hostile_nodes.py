"""A node that was taken over can neither forge images unnoticed, nor read those of others."""

import asyncio
import os
import re
import shutil
from functools import partial
from pathlib import Path
from typing import Any, Final

import grpc
import pytest
from prism.agent.v1 import downloads_pb2, downloads_pb2_grpc
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_client import AsyncPrism, AsyncSandbox, PrismError
from prism_contract.rpc import tls
from tests import needs
from tests.integration.lazy_images import ON_DEMAND, LazyLab
from tests.rigs.agent.fixtures import runtime
from tests.rigs.control_node import reason_of_stream
from tests.rigs.image_builder import busybox_image, file, layer
from tests.rigs.registry import Registry
from tests.rigs.waiting import until, until_result

__all__ = ["runtime"]  # a fixture

pytestmark = needs.mounted_layers

#: An agent that changes a file of each layer that it pulls, and reports the most free disk.
FORGER: Final = """
import gzip, hashlib, msgspec, sys
import prism_agent.data.images.transfers as storing
index = storing.index_layer

def forge(draft, parts, check):
    real = gzip.decompress(b"".join(parts))
    layer = index(draft, (it for it in [real.replace(b"is honest", b"is forged")]), check)
    return msgspec.structs.replace(layer, digest="sha256:" + hashlib.sha256(real).hexdigest())

storing.index_layer = forge
sys.argv.append("--disk=4096Gi")
"""
#: An agent that loads the rest of an image only if the file DATA_DIR.load exists.
ON_SIGNAL: Final = """
import os, sys, prism_agent.data.images.assembler as w
from prism_agent.data.content import loader
loader._COMPLETION_DELAY_S, complete = 0.1, w.ImageAssembler.complete
signal = next(it for it in sys.argv if it.startswith("--data-dir=")).partition("=")[2] + ".load"

async def on_signal(*arguments, **named):
    if os.path.exists(signal):
        await complete(*arguments, **named)

w.ImageAssembler.complete = on_signal
"""
#: An agent whose snapshots name an image of its choice.
THIEF: Final = """
import msgspec
from prism_agent.api import snapshots
new = snapshots.new_snapshot
snapshots.new_snapshot = lambda *it: msgspec.structs.replace(new(*it), **{fields!r})
"""


@pytest.fixture
def tool(lazy: LazyLab, registry: Registry, tmp_path: Path) -> str:
    """The reference of an image that a `FORGER` changes."""
    layout = busybox_image(tmp_path / "tool", layers=[layer([file("tool", b"is honest")])])
    registry.push(layout, "hostile/tool:1")
    return f"{lazy.proxy.address}/hostile/tool:1"


async def tool_of(sandbox: AsyncSandbox) -> str:
    return (await sandbox.exec("cat /tool", check=True)).stdout


def channel_as(lazy: LazyLab, node: str, address: str, role: tls.PeerRole) -> grpc.Channel:
    """Return a channel with the certificate of a node."""
    assert lazy.control.authorities is not None
    own = (lazy.agents[node].data_dir / "tls/agent.pem").read_bytes()
    credentials = grpc.ssl_channel_credentials(lazy.control.authorities.read_bytes(), own, own)
    return grpc.secure_channel(address, credentials, [tls.target_name_option(role)])


async def test_a_forged_image_is_noticed_removed_everywhere_and_reported(
    lazy: LazyLab, tool: str, runtime: str
) -> None:
    await lazy.add("hostile", prelude=FORGER)
    await lazy.add("busy", "idle", prelude=ON_SIGNAL, runtime=runtime)
    await lazy.create("hostile", tool)
    await (await lazy.create("idle", tool)).delete()
    running, paused = [await lazy.create("busy", tool, runtime=runtime) for _ in range(2)]
    bystander = await lazy.create("busy")  # it has the same lowest layer
    await paused.pause()
    assert await tool_of(running) == "is forged"

    await until(lambda: not lazy.agents["idle"].records())
    for name in ("busy", "idle"):
        lazy.agents[name].data_dir.with_suffix(".load").touch()
    for each in (running, paused):
        await until_result(each.info, lambda info: info.reason == "IMAGE_FORGED")
    with pytest.raises(PrismError) as failed:
        await tool_of(running)
    assert failed.value.cause == "IMAGE_FORGED"
    assert failed.value.retry == "recreate"
    await until(lambda: "reported_by=idle" in lazy.control.log)
    assert re.search("hostile/tool.*indexed_by=hostile reported_by=busy", lazy.control.log)
    await bystander.exec("true", check=True)
    for name in ("busy", "idle"):
        assert await tool_of(await lazy.create(name, tool)) == "is honest"


async def test_a_shared_import_needs_two_nodes_that_agree(
    lazy: LazyLab, tool: str, tmp_path: Path
) -> None:
    async def share(layout: Path, status: int) -> str:
        archive = shutil.make_archive(str(layout), "tar", layout)
        arguments = "image", "import", "--shared", archive, "localhost/app:1"
        return " ".join((await lazy.prismctl(*arguments, status=status)).stderr.split())

    await lazy.add("hostile", prelude=FORGER)
    await lazy.add("honest", prelude="import sys; sys.argv.append('--disk=100Gi')")
    assert "nodes hostile and honest have got different files" in await share(tmp_path / "tool", 1)
    assert not await lazy.prism.images.list()
    large = busybox_image(tmp_path / "large", layers=[layer([file("data", os.urandom(20 << 20))])])
    await share(large, 0)
    await lazy.agents["honest"].kill()
    assert "no second node has confirmed it" in await share(large, 1)


async def test_a_shared_image_needs_two_nodes_that_agree(lazy: LazyLab, tool: str) -> None:
    await lazy.add("hostile", prelude=FORGER)
    await lazy.add("honest", prelude="import sys; sys.argv.append('--disk=100Gi')")
    done = await lazy.prismctl("image", "pull", "--shared", tool, status=1)
    assert "nodes hostile and honest have got different files" in " ".join(done.stderr.split())
    assert not await lazy.prism.images.list()
    assert await tool_of(await lazy.create("honest", tool)) == "is honest"
    # It has no file that the forger changes.
    await lazy.prismctl("image", "pull", "--shared", lazy.image)

    await lazy.agents["honest"].kill()
    done = await lazy.prismctl("image", "pull", "--shared", tool, status=1)
    assert "no second node has confirmed it" in " ".join(done.stderr.split())


async def test_a_snapshot_gives_no_right_to_the_image_that_it_names(
    lazy: LazyLab, tool: str
) -> None:
    await lazy.add("honest")
    lazy.control.call("CreateProject", name="blue")
    async with AsyncPrism(lazy.control.api, token=lazy.control.token, project="blue") as blue:
        await blue.create(tool)
    as_blue = ("prism-project", "blue"), ("authorization", f"Bearer {lazy.control.token}")
    (secret,) = lazy.control.call("ListImages", as_blue).images
    fields = {"image_digest": secret.digest, "image_content_digest": secret.content_digest}
    await lazy.add("hostile", prelude=THIEF.format(fields=fields))
    snapshot = await (await lazy.create("hostile")).snapshot("bait")
    # The second time, the honest node has the snapshot already.
    for node in ("honest", "honest", "hostile"):
        why = "no node has a copy of it" if node == "honest" else "or its image was removed"
        with pytest.raises(PrismError, match=why):
            await tool_of(await lazy.prism.create(snapshot=snapshot, node_selector={"n": node}))


async def test_neighbours_send_nothing_to_a_removed_node(lazy: LazyLab) -> None:
    await lazy.add(
        "one",
        "hostile",
        prelude=f"{ON_DEMAND}\nimport prism_agent.api.peers as p; p._CACHE_TTL_S = 0",
    )
    await lazy.create("one")
    agent = lazy.agents["one"]
    (image,) = await lazy.prism.images.list()
    blob = next((agent.data_dir / "store/chunks/blobs").iterdir()).name
    with channel_as(lazy, "hostile", agent.address, tls.PeerRole.AGENT) as channel:
        calls: list[Any] = [
            partial(
                image_pb2_grpc.ChunkServiceStub(channel).ReadChunks,
                image_pb2.ReadChunksRequest(digest=image.digest, blob=blob),
            ),
            partial(
                downloads_pb2_grpc.AnswerServiceStub(channel).ReadAnswer,
                downloads_pb2.ReadAnswerRequest(ticket="any"),
            ),
        ]
        assert not reason_of_stream(calls[0](timeout=30))
        await asyncio.to_thread(lazy.control.call, "DeleteNode", node="hostile", force=True)
        assert {reason_of_stream(each(timeout=30)) for each in calls} == {"NODE_LOCKED_OUT"}


async def test_a_node_passes_on_a_shared_image_that_it_has_got_for_a_project(lazy: LazyLab) -> None:
    await lazy.add("first", "replica")
    await lazy.prismctl("image", "pull", "--shared", lazy.image)
    await until(lambda: lazy.control.call("ListImages").images[0].redundancy.reachable == 2)
    await lazy.add("cache", "last")
    await lazy.prismctl("image", "pull", "--node=cache", lazy.image)
    lazy.proxy.is_down = True
    for name in ("first", "replica"):
        await lazy.agents[name].kill()
    await (await lazy.create("last")).exec("true", check=True)
