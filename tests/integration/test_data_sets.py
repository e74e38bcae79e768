"""Data sets with real nodes: imports of directories and of S3, and a node that is too small."""

import asyncio
import contextlib
import hashlib
import os
import random
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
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
from tests.integration import harness
from tests.integration.agent.conftest import running
from tests.integration.agent.process import AgentProcess
from tests.integration.test_origins import connect
from tests.object_store import SECRET, run_object_store
from tests.stores import records_in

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


@dataclass
class Cluster:
    control: harness.ControlNode
    prism: AsyncPrism
    agents: dict[str, AgentProcess]

    def chunk_bytes(self, node: str) -> int:
        pool = self.agents[node].data_dir / "store/chunks/pool"
        return sum(each.stat().st_size for each in pool.glob("*/*"))

    def blobs(self, node: str) -> list[str]:
        return os.listdir(self.agents[node].data_dir / "store/chunks/blobs")

    async def run(self, image: str, node: str, script: str = SUMS) -> str:
        options: Any = {"mounts": [f"{image}:/data"], "node_selector": {"n": node}}
        async with self.prism.create(**options) as sandbox:
            return (await sandbox.exec(script, check=True)).stdout


@contextlib.asynccontextmanager
async def start(
    directory: Path, *names: str, flags: tuple[str, ...] = ()
) -> AsyncIterator[Cluster]:
    with harness.cluster(directory / "control", 1, "--copies=1") as made:
        async with contextlib.AsyncExitStack() as stack:
            control = made.nodes[0]
            agents = {}
            for name in names:
                agent = AgentProcess(
                    directory / name,
                    control.api,
                    f"--name={name}",
                    f"--label=n={name}",
                    "--runtime=namespaces",
                    *flags,
                )
                agent.program = f"{SMALL if name == 'small' else ''}\n{agent.program}"
                agents[name] = await stack.enter_async_context(running(agent))
            control.wait_for_nodes(len(names))
            prism = await stack.enter_async_context(AsyncPrism(control.api, request_timeout=90))
            yield Cluster(control, prism, agents)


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

    monkeypatch.setattr("prism_client.aio.data_sets.open_source", counting)
    return sizes


async def test_new_version_sends_and_stores_only_what_differs(
    tmp_path: Path, read_bytes: list[int]
) -> None:
    small = {f"train/{number // 100}/{number}": 20_000 for number in range(3000)}
    data = write(tmp_path / "data", {**small, "dev": 10, "empty": 0, "x" * 200: 9 * MIB + 1})
    (data / "link").symlink_to("/etc/passwd")
    (data / "none").mkdir()
    (data / "dev").chmod(0o700)
    async with start(tmp_path, "one", "two") as cluster:
        for summary in (r"70\S*Mi, unchanged: 0", r"[\d.]+(Ki)?, unchanged: 70\S*Mi"):
            done = await asyncio.to_thread(
                harness.run_prismctl,
                f"--api={cluster.control.api}",
                "image",
                "import",
                "--dir",
                str(data),
                "data/set:v1",
                "--node=two",
                "--links=keep",
            )
            assert done.returncode == 0, done.stderr
            assert done.stdout == "data/set:v1\n", done.stderr
            assert re.search(f"prismctl: bytes sent: {summary}\n$", done.stderr)
        first = sums(data)
        before_bytes = cluster.chunk_bytes("two")
        write(data, {"train/1/new": 777})

        progress = list[tuple[int, int]]()
        made = await cluster.prism.images.import_dir(
            data, "data/set:v2", links="keep", on_progress=lambda *each: progress.append(each)
        )
        assert made.nodes == ("two",)
        assert progress == sorted(progress)
        assert progress[-1][0] == progress[-1][1] > 60_000_000
        assert sum(read_bytes) < 12 * MIB
        assert cluster.chunk_bytes("two") - before_bytes < 12 * MIB
        assert await cluster.run("data/set:v1", "one") == first
        script = "stat -c %.9Y /data /data/dev /data/train/1 | uniq"
        old, new = [float(await cluster.run(f"data/set:v{n}", "one", script)) for n in (1, 2)]
        assert old != new > (data / "train/1/new").stat().st_mtime
        with pytest.raises(PrismError, match="is a data set: use --mount"):
            await (await cluster.prism.create("data/set:v1")).exec("true")
        await cluster.prism.images.delete("data/set:v1")
        assert await cluster.run("data/set:v2", "one") == sums(data)
        script = "cd /data; LC_ALL=C ls -A | cut -c-5; stat -c %a dev empty; readlink link"
        assert (await cluster.run("data/set:v2", "two", script)).split() == [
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
    async with connect(tmp_path, runtime) as prism:
        await prism.images.import_dir(data, "data/set:v1")
        sandbox = await prism.create(mounts=["data/set:v1:/data"])
        for name in locks:
            result = await sandbox.exec(f"true <> /data/{name}", user="1000")
            assert "Read-only file system" in result.stderr


async def test_import_goes_on_by_itself_when_the_control_node_restarts(
    tmp_path: Path, read_bytes: list[int]
) -> None:
    data = write(tmp_path / "data", {"large": 80 * MIB})
    async with start(tmp_path, "one") as cluster:
        restarts = [cluster.control]

        def restart(done_bytes: int, _: int) -> None:
            if done_bytes > 70 * MIB and restarts:
                restarts.pop().kill()
                cluster.control.start()

        await cluster.prism.images.import_dir(data, "data/set:v1", on_progress=restart)
        assert 80 * MIB < sum(read_bytes) < 130 * MIB
        assert await cluster.run("data/set:v1", "one") == sums(data)


async def test_interrupted_import_goes_on(tmp_path: Path, read_bytes: list[int]) -> None:
    data = write(tmp_path / "data", {"large": 80 * MIB})
    async with start(tmp_path, "one") as cluster:

        def interrupt(done_bytes: int, _: int) -> None:
            if done_bytes > 70 * MIB:
                raise ClientError("interrupted")

        with pytest.raises(ClientError, match="interrupted"):
            await cluster.prism.images.import_dir(data, "data/set:v1", on_progress=interrupt)
        store = cluster.agents["one"].data_dir / "store"
        harness.wait_for(
            "the node has kept the beginning", lambda: records_in(store, "spare-layer")
        )
        assert await cluster.prism.images.list() == []
        await cluster.agents["one"].end()
        await cluster.agents["one"].start()

        # Other imports cannot read it, although they know its id.
        (blob,) = cluster.blobs("one")
        thief = image_pb2.ImportImageRequest(image="other:1", data_set_bytes=1024, bases=[blob])
        with grpc.insecure_channel(cluster.agents["one"].address) as channel:
            call = image_pb2_grpc.ImageServiceStub(channel).ImportImage
            with pytest.raises(grpc.RpcError, match="has removed its base"):
                call(iter([thief]), timeout=30)

        read_bytes.clear()
        await cluster.prism.images.import_dir(data, "data/set:v1")
        assert 8 * MIB < sum(read_bytes) < 40 * MIB
        assert await cluster.run("data/set:v1", "one") == sums(data)
        await cluster.prism.images.delete("data/set:v1")
        harness.wait_for("all space is free", lambda: not cluster.blobs("one"))


async def test_client_reads_s3_with_credentials_that_the_cluster_never_gets(
    tmp_path: Path, read_bytes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    data = write(
        tmp_path / "data", {"a/large": 9 * MIB, "b": 0, **{f"c/{n}": n for n in range(40)}}
    )
    async with start(tmp_path, "one") as cluster:  # before the credentials are in the environment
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
            assert await cluster.run("data/set:v1", "one") == sums(data)
            assert await cluster.run("data/set:v1", "one", "ls /data") == "a\nb\nc\nfolder\n"

            read_bytes.clear()
            s3.put_object(Bucket=bucket, Key="set/c/7", Body=b"changed")
            await cluster.prism.images.import_dir(f"s3://{bucket}/set/", "data/set:v1")
            assert 0 < sum(read_bytes) < 1000
            assert await cluster.run("data/set:v1", "one", "cat /data/c/7") == "changed"
            with pytest.raises(ClientError, match="s3://no-such-bucket/ cannot be read"):
                await cluster.prism.images.import_dir("s3://no-such-bucket", "data/set:v1")
            s3.close()
    kept = (each for top in ("one", "control") for each in (tmp_path / top).rglob("*"))
    assert not any(SECRET.encode() in each.read_bytes() for each in kept if each.is_file())


@pytest.mark.parametrize("source", ["node", "object store"])
async def test_sandbox_reads_a_data_set_that_is_larger_than_the_space_of_its_node(
    tmp_path: Path, source: str
) -> None:
    data = write(tmp_path / "data", dict.fromkeys("abcde", 16 * MIB))
    with run_object_store() as store:
        flags = (f"--object-store={store.url}",) if source != "node" else ()
        async with start(tmp_path, "one", "small", flags=flags) as cluster:
            with pytest.raises(PrismError, match="raise --store-disk"):
                await cluster.prism.images.import_dir(data, "data/set:v1", node="small")
            await cluster.prism.images.import_dir(data, "data/set:v1", node="one")
            if flags:
                find = partial(cluster.control.call, "GetImage", image="data/set:v1")
                harness.wait_for("the store has it", lambda: find().redundancy.in_object_store)
                await cluster.agents["one"].kill()
                cluster.control.call("DeleteNode", node="one", force=True)
            again = (
                "for f in *; do dd if=$f iflag=nocache count=0 status=none; done; cat a | sha1sum"
            )
            output = await cluster.run("data/set:v1", "small", f"{SUMS}; {again}")
            assert output == sums(data) + sums(write(tmp_path / "a", {"a": 16 * MIB}))
            assert cluster.chunk_bytes("small") < 56 * MIB
