"""Races of saves, removals and creates, on three real nodes. PRISM_RACE_ROUNDS repeats each."""

import asyncio
import contextlib
import io
import os
import random
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from prism_client import AsyncSandbox, NotFoundError
from prism_client.aio.building import build
from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import import_image
from prism_client.config import load_config
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import busybox_image, file, layer
from tests.rigs.saved_images import APP, BASE
from tests.rigs.stores import data_in
from tests.rigs.waiting import until, until_result, wait_for

pytestmark = needs.sandboxes

ROUNDS = int(os.environ.get("PRISM_RACE_ROUNDS", "1"))
NODES = ("one", "two", "three")


class Round:
    """One run of a case."""

    def __init__(
        self, cluster: Cluster, connection: Connection, directory: Path, number: int
    ) -> None:
        self.cluster = cluster
        self.prism = cluster.prism
        self.directory = directory
        self.connection = connection
        self.random = random.Random(number)
        self.stack = contextlib.AsyncExitStack()

    def archive(self, version: str) -> Path:
        """Return an image with the file /version, and with data that no node has."""
        files = layer([file("version", version), file("data", self.random.randbytes(1 << 20))])
        layout = busybox_image(self.directory / version, layers=[files])
        return Path(shutil.make_archive(str(layout), "tar", layout))

    async def save(self, version: str, name: str = APP) -> None:
        data = io.BytesIO(self.archive(version).read_bytes())
        await import_image(self.connection, data, name, "one")

    async def create(self, image: str, node: str) -> AsyncSandbox:
        return await self.stack.enter_async_context(
            self.prism.create(image, node_selector={"n": node})
        )

    async def changed(self, node: str) -> AsyncSandbox:
        sandbox = await self.create(BASE, node)
        await sandbox.files.write("/version", node)
        return sandbox

    async def version(self, image: str, node: str) -> str:
        return await read(await self.create(image, node))

    async def soon(self, call: Callable[[], Awaitable[object]], within_s: float = 0.15) -> None:
        await asyncio.sleep(self.random.uniform(0, within_s))  # the offset of the race
        await call()

    async def replicas(self, name: str) -> list[str]:
        def look() -> list[str] | None:
            found = self.cluster.having(name)
            return found if len(found) >= 2 else None

        return await until(lambda: asyncio.to_thread(look))


async def read(sandbox: AsyncSandbox) -> str:
    return (await sandbox.exec("cat /data > /dev/null && cat /version", check=True)).stdout


async def two_commits_to_one_name(it: Round) -> None:
    await it.save("base", BASE)
    one = await it.changed("one")
    two = await it.changed("two")
    await asyncio.gather(it.soon(lambda: one.commit(APP)), it.soon(lambda: two.commit(APP)))
    assert {await it.version(APP, node) for node in NODES} in ({"one"}, {"two"})


async def rm_after_a_create(it: Round) -> None:
    await it.save("v1")
    node = next(each for each in reversed(NODES) if each not in it.cluster.having(APP))
    spec = {"image": APP, "node_selector": {"n": node}}
    name = it.cluster.control.call("CreateSandbox", spec=spec).name
    await it.soon(lambda: it.prism.images.delete(APP))
    sandbox = await it.prism.connect(name)
    it.stack.push_async_callback(sandbox.delete)
    await until_result(sandbox.info, lambda info: info.state in ("READY", "FAILED"))
    assert await read(sandbox) == "v1"
    await sandbox.snapshot("ready")
    for each in await it.replicas("snapshot://ready"):
        assert await it.version("snapshot://ready", each) == "v1"


async def snapshot_of_a_fork_of_a_replaced_image(it: Round) -> None:
    await it.save("v1")
    (fork,) = await (await it.create(APP, "one")).fork(1)
    it.stack.push_async_callback(fork.delete)
    await it.save("v2")
    await fork.snapshot("ready")
    await it.stack.aclose()
    assert {await it.version("snapshot://ready", node) for node in NODES} == {"v1"}


async def rm_during_a_commit(it: Round) -> None:
    await it.save("base", BASE)
    await it.save("old")
    sandbox = await it.changed("one")
    await asyncio.gather(sandbox.commit(APP), it.soon(lambda: it.prism.images.delete(APP), 0.5))
    listed = it.cluster.control.call("ListImages").images
    if any(APP in image.references for image in listed):
        assert await it.version(APP, "three") == "one"


async def source_replaced_during_a_build(it: Round) -> None:
    await it.save("base", BASE)
    first = it.archive("v1")
    second = it.archive("v2")
    context = it.directory / "context"
    context.mkdir()
    (context / "Dockerfile").write_text(f"FROM {BASE}\nCOPY --from={APP} /version /version\n")

    def replace(text: str) -> None:
        if "COPY" in text:  # the build has computed its keys
            it.cluster.run(f"image import {second} {APP}")

    for on_output, expected in ((replace, "v2"), (str, "v1")):
        await import_image(it.connection, io.BytesIO(first.read_bytes()), APP)
        options = build.BuildOptions(on_output=on_output)
        await build.build_image(it.connection, context, "localhost/built:1", options, {})
        assert await it.version("localhost/built:1", "one") == expected


async def replaced_four_times(it: Round) -> None:
    await it.save("v0")
    old = await it.create(APP, "two")
    for number in range(1, 5):
        await it.save(f"v{number}")
    assert await read(old) == "v0"
    listed = it.cluster.control.call("ListImages", with_unnamed=True).images
    assert [list(image.references) for image in listed] == [[], [APP]]


CASES = (
    two_commits_to_one_name,
    rm_after_a_create,
    snapshot_of_a_fork_of_a_replaced_image,
    rm_during_a_commit,
    source_replaced_during_a_build,
    replaced_four_times,
)


def left_on_nodes(cluster: Cluster) -> list[str]:
    return [it for agent in cluster.agents.values() for it in data_in(agent.data_dir / "store")]


@pytest.mark.timeout(120 + 60 * ROUNDS)
@pytest.mark.parametrize("case", CASES)
async def test_no_data_is_lost_and_all_space_is_free_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, case: Callable[[Round], Awaitable[None]]
) -> None:
    monkeypatch.setattr(build, "SLOW_S", 0.0)
    async with Cluster(tmp_path, agents=NODES) as cluster, contextlib.AsyncExitStack() as stack:
        connection = Connection(load_config(cluster.control.api, 60))
        stack.push_async_callback(connection.close)
        for number in range(ROUNDS):
            it = Round(cluster, connection, tmp_path / "round", number)
            it.directory.mkdir()
            async with it.stack:
                await case(it)
                assert left_on_nodes(cluster)
            with contextlib.suppress(NotFoundError):
                await cluster.prism.snapshots.delete("ready")
            for image in cluster.control.call("ListImages").images:
                await cluster.prism.images.delete(image.digest)
            wait_for("all space is free", lambda: not left_on_nodes(cluster))
            shutil.rmtree(it.directory)


async def test_an_import_survives_a_change_of_the_leader(tmp_path: Path) -> None:
    class Archive(io.BytesIO):
        has_changed_leader = False

        def read(self, size: int | None = -1) -> bytes:
            if not (data := super().read(size)) and not self.has_changed_leader:
                self.has_changed_leader = True
                made.followers()[0].take_lead()
            return data

    # It is larger than all buffers, so the old leader has begun the import when the end is read.
    files = layer([file("version", "v1"), file("data", os.urandom(32 << 20))])
    layout = busybox_image(tmp_path / "image", layers=[files])
    shutil.make_archive(str(tmp_path / "archive"), "tar", layout)
    content = (tmp_path / "archive.tar").read_bytes()
    async with Cluster(tmp_path, 3, agents=["one"]) as made:
        api = made.leader().api
        sent = list[int]()
        connection = Connection(load_config(api=api))
        try:
            await import_image(connection, Archive(content), APP, on_progress=sent.append)
        finally:
            await connection.close()
        assert sum(sent) == len(content)
        async with made.prism.create(APP) as sandbox:
            assert await read(sandbox) == "v1"
