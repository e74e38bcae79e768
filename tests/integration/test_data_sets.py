"""Data sets with real nodes: imports of directories and of S3, and a node that is too small."""

import asyncio
import hashlib
import os
import random
import re
from functools import partial
from pathlib import Path
from typing import Any, Final

import boto3
import grpc
import pytest
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_client import AsyncPrism, ClientError, PrismError
from prism_client.data_sets import sources
from prism_contract.limits import MIB
from tests import needs
from tests.integration.lazy_images import chunk_bytes
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.fakes.object_store import SECRET, run_object_store
from tests.rigs.programs import run_prismctl
from tests.rigs.shared import Project
from tests.rigs.stores import records_in
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes

SUMS: Final = "cd /data && find . -type f | LC_ALL=C sort | xargs cat | sha1sum"
#: An agent with 48 MiB for images. Its flag cannot be that small.
SMALL: Final = """
from prism_agent.data.chunks import store
from prism_agent.data.images import offers
from prism_agent.data.content.accounts import Accounts
store.LATEST_CHUNKS, offers._READ_BYTES_MIN = 32, 16 << 20
init = Accounts.__init__
def small(self, *arguments):
    init(self, *arguments)
    self.limit_bytes = 48 << 20
Accounts.__init__ = small
"""


def blobs(agent: AgentProcess) -> list[str]:
    return os.listdir(agent.data_dir / "store/chunks/blobs")


async def run_with(cluster: Cluster, image: str, node: str, script: str = SUMS) -> str:
    """Return the output of a script in a sandbox that mounts a data set at /data."""
    options: Any = {"mounts": [f"{image}:/data"], "node_selector": {"n": node}}
    async with cluster.prism.create(**options) as sandbox:
        return (await sandbox.exec(script, check=True)).stdout


def write(directory: Path, sizes: dict[str, int]) -> Path:
    for name, size in sizes.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(random.Random(f"{name} {size}").randbytes(size))
    return directory


def sums(directory: Path) -> str:
    files = sorted(str(it) for it in directory.rglob("*") if it.is_file() and not it.is_symlink())
    data = b"".join(Path(each).read_bytes() for each in files)
    return f"{hashlib.sha1(data, usedforsecurity=False).hexdigest()}  -\n"


@pytest.fixture
def read_bytes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return the size of each read of a source. All that is read is also sent."""
    sizes = list[int]()
    open_source = sources.open_source

    def counting(*arguments: Any) -> Any:
        source: Any = open_source(*arguments)
        read = source.read
        source.read = lambda file, offset, size: sizes.append(size) or read(file, offset, size)
        return source

    monkeypatch.setattr("prism_client.aio.operations.data_sets.open_source", counting)
    return sizes


async def test_another_node_mounts_a_directory_and_a_second_import_sends_none_of_its_data(
    prism: AsyncPrism, project: Project, tmp_path: Path
) -> None:
    data = write(tmp_path / "data", {"empty": 0, "train/small": 777, "train/large": MIB})
    line = f"image import --dir {data} data/set:v1 --node two"
    assert "unchanged: 0" in project.run(line)
    assert re.search(r"bytes sent: [\d.]+(Ki)?, unchanged: 1\S*Mi", project.run(line))
    async with prism.create(mounts=["data/set:v1:/data"], node="one") as sandbox:
        assert (await sandbox.exec(SUMS, check=True)).stdout == sums(data)


async def test_new_version_sends_and_stores_only_what_differs(
    tmp_path: Path, read_bytes: list[int]
) -> None:
    small = {f"train/{number // 100}/{number}": 20_000 for number in range(3000)}
    data = write(tmp_path / "data", {**small, "dev": 10, "empty": 0, "x" * 200: 9 * MIB + 1})
    (data / "link").symlink_to("/etc/passwd")
    (data / "none").mkdir()
    (data / "dev").chmod(0o700)
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one", "two"]) as cluster:
        for summary in (r"70\S*Mi, unchanged: 0", r"[\d.]+(Ki)?, unchanged: 70\S*Mi"):
            done = await asyncio.to_thread(
                run_prismctl,
                f"--api={cluster.control.api}",
                "image",
                "import",
                "--dir",
                str(data),
                "data/set:v1",
                "--node=two",
                "--links=keep",
            )
            assert done.stdout == "data/set:v1\n", done.stderr
            assert re.search(f"prismctl: bytes sent: {summary}\n$", done.stderr)
        first = sums(data)
        before_bytes = chunk_bytes(cluster.agents["two"])
        write(data, {"train/1/new": 777})

        progress = list[tuple[int, int]]()
        made = await cluster.prism.images.import_dir(
            data, "data/set:v2", links="keep", on_progress=lambda *each: progress.append(each)
        )
        assert made.nodes == ("two",)
        assert progress == sorted(progress)
        assert progress[-1][0] == progress[-1][1] > 60_000_000
        assert sum(read_bytes) < 12 * MIB
        assert chunk_bytes(cluster.agents["two"]) - before_bytes < 12 * MIB
        assert await run_with(cluster, "data/set:v1", "one") == first
        script = "stat -c %.9Y /data /data/dev /data/train/1 | uniq"
        old, new = [float(await run_with(cluster, f"data/set:v{n}", "one", script)) for n in (1, 2)]
        assert old != new > (data / "train/1/new").stat().st_mtime
        with pytest.raises(PrismError, match="is a data set: use --mount"):
            await (await cluster.prism.create("data/set:v1")).exec("true")
        await cluster.prism.images.delete("data/set:v1")
        assert await run_with(cluster, "data/set:v2", "one") == sums(data)
        script = "cd /data; LC_ALL=C ls -A | cut -c-5; stat -c %a dev empty; readlink link"
        assert (await run_with(cluster, "data/set:v2", "two", script)).split() == [
            "dev",
            "empty",
            "link",
            "none",
            "train",
            "xxxxx",
            "755",
            "644",
            "/etc/passwd",
        ]


@pytest.mark.parametrize("runtime", ["namespaces", "gvisor"])
async def test_lmdb_learns_that_a_data_set_is_read_only(tmp_path: Path, runtime: str) -> None:
    locks = ("db/lock.mdb", "train.lmdb-lock")
    data = write(tmp_path / "data", dict.fromkeys(locks, 10))
    flags = [f"--runtime={needs.runtime(runtime)}"]
    async with Cluster(tmp_path, agents=["one"], agent_flags=flags) as cluster:
        prism = cluster.prism
        await prism.images.import_dir(data, "data/set:v1")
        sandbox = await prism.create(mounts=["data/set:v1:/data"])
        for name in locks:
            result = await sandbox.exec(f"true <> /data/{name}", user="1000")
            assert "Read-only file system" in result.stderr


async def test_import_goes_on_by_itself_when_the_control_node_restarts(
    tmp_path: Path, read_bytes: list[int]
) -> None:
    data = write(tmp_path / "data", {"large": 80 * MIB})
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one"]) as cluster:
        restarts = [cluster.control]

        def restart(done_bytes: int, _: int) -> None:
            if done_bytes > 70 * MIB and restarts:
                restarts.pop().kill()
                cluster.control.start()

        await cluster.prism.images.import_dir(data, "data/set:v1", on_progress=restart)
        assert 80 * MIB < sum(read_bytes) < 130 * MIB
        assert await run_with(cluster, "data/set:v1", "one") == sums(data)


async def test_interrupted_import_goes_on(tmp_path: Path, read_bytes: list[int]) -> None:
    data = write(tmp_path / "data", {"large": 80 * MIB})
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one"]) as cluster:

        def interrupt(done_bytes: int, _: int) -> None:
            if done_bytes > 70 * MIB:
                raise ClientError("interrupted")

        with pytest.raises(ClientError, match="interrupted"):
            await cluster.prism.images.import_dir(data, "data/set:v1", on_progress=interrupt)
        store = cluster.agents["one"].data_dir / "store"
        wait_for("the node has kept the beginning", lambda: records_in(store, "spare-layer"))
        assert await cluster.prism.images.list() == []
        await cluster.agents["one"].end()
        await cluster.agents["one"].start()

        # Other imports cannot read it, although they know its id.
        (blob,) = blobs(cluster.agents["one"])
        thief = image_pb2.ImportImageRequest(image="other:1", data_set_bytes=1024, bases=[blob])
        with grpc.insecure_channel(cluster.agents["one"].address) as channel:
            call = image_pb2_grpc.ImageServiceStub(channel).ImportImage
            with pytest.raises(grpc.RpcError, match="has removed its base"):
                call(iter([thief]), timeout=30)

        read_bytes.clear()
        await cluster.prism.images.import_dir(data, "data/set:v1")
        assert 8 * MIB < sum(read_bytes) < 40 * MIB
        assert await run_with(cluster, "data/set:v1", "one") == sums(data)
        await cluster.prism.images.delete("data/set:v1")
        wait_for("all space is free", lambda: not blobs(cluster.agents["one"]))


async def test_client_reads_s3_with_credentials_that_the_cluster_never_gets(
    tmp_path: Path, read_bytes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    data = write(
        tmp_path / "data", {"a/large": 9 * MIB, "b": 0, **{f"c/{n}": n for n in range(40)}}
    )
    # The daemons start before the credentials are in the environment.
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one"]) as cluster:
        with run_object_store() as store:
            endpoint, bucket, _ = store.url.rsplit("/", 2)
            monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
            s3 = boto3.session.Session().client("s3")
            for path in filter(Path.is_file, data.rglob("*")):
                s3.put_object(
                    Bucket=bucket, Key=f"set/{path.relative_to(data)}", Body=path.read_bytes()
                )
            for key in ("set/folder/", "set-old/other"):
                s3.put_object(Bucket=bucket, Key=key)
            await cluster.prism.images.import_dir(f"s3://{bucket}/set", "data/set:v1")
            assert await run_with(cluster, "data/set:v1", "one") == sums(data)
            assert await run_with(cluster, "data/set:v1", "one", "ls /data") == "a\nb\nc\nfolder\n"

            read_bytes.clear()
            s3.put_object(Bucket=bucket, Key="set/c/7", Body=b"changed")
            await cluster.prism.images.import_dir(f"s3://{bucket}/set/", "data/set:v1")
            assert 0 < sum(read_bytes) < 1000
            assert await run_with(cluster, "data/set:v1", "one", "cat /data/c/7") == "changed"
            with pytest.raises(ClientError, match="s3://no-such-bucket/ cannot be read"):
                await cluster.prism.images.import_dir("s3://no-such-bucket", "data/set:v1")
            s3.close()
    kept = (each for top in ("one", "n1") for each in (tmp_path / top).rglob("*"))
    assert not any(SECRET.encode() in each.read_bytes() for each in kept if each.is_file())


@pytest.mark.parametrize("source", ["node", "object store"])
async def test_sandbox_reads_a_data_set_that_is_larger_than_the_space_of_its_node(
    tmp_path: Path, source: str
) -> None:
    data = write(tmp_path / "data", dict.fromkeys("abcde", 16 * MIB))
    with run_object_store() as store:
        flags = (f"--object-store={store.url}",) if source != "node" else ()
        async with Cluster(tmp_path, 1, "--copies=1") as cluster:
            await cluster.add_agents(*flags, names=["one"])
            await cluster.add_agents(*flags, names=["small"], prelude=SMALL)
            with pytest.raises(PrismError, match="raise --store-disk"):
                await cluster.prism.images.import_dir(data, "data/set:v1", node="small")
            await cluster.prism.images.import_dir(data, "data/set:v1", node="one")
            if flags:
                find = partial(cluster.control.call, "GetImage", image="data/set:v1")
                wait_for("the store has it", lambda: find().redundancy.in_object_store)
                await cluster.agents["one"].kill()
                cluster.control.call("DeleteNode", node="one", force=True)
            again = (
                "for f in *; do dd if=$f iflag=nocache count=0 status=none; done; cat a | sha1sum"
            )
            output = await run_with(cluster, "data/set:v1", "small", f"{SUMS}; {again}")
            assert output == sums(data) + sums(write(tmp_path / "a", {"a": 16 * MIB}))
            assert chunk_bytes(cluster.agents["small"]) < 56 * MIB
