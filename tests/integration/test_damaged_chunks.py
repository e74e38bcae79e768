"""The disk of a node changes or loses chunks."""

import asyncio
import hashlib
import random
import shutil
from pathlib import Path

import pytest

from prism_agent.data.chunks.blob import CHUNK_BYTES, FIRST_READS, blake3_digest
from prism_client import PrismError
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import busybox_image, file, layer
from tests.rigs.preludes import QUICK_RETRIES
from tests.rigs.saved_images import APP
from tests.rigs.stores import damage
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes

SNAPSHOT = "snapshot://ready"
#: Each is one chunk. The first two are in the image, and the others in the snapshot.
FILES = {name: random.Random(name).randbytes(CHUNK_BYTES) for name in "abcde"}
NO_SCRUB = """
from prism_agent.data.chunks import scrubber
scrubber.Scrubber._find_damaged = lambda *_: set()
"""
QUICK_SCRUB = f"""{QUICK_RETRIES}
from prism_agent.data.chunks import scrubber
scrubber._WATCH_INTERVAL_S = scrubber._SCRUB_INTERVAL_S = scrubber._RETRY_S = 0.3
scrubber._SCRUB_AGE_S = scrubber._PAUSE_S = 0
"""


async def save(cluster: Cluster, directory: Path) -> None:
    layout = busybox_image(directory / "image", layers=[layer(file(it, FILES[it]) for it in "ab")])
    cluster.run(f"image import {shutil.make_archive(str(layout), 'tar', layout)} {APP} --node one")
    async with cluster.prism.create(APP, node_selector={"n": "one"}) as sandbox:
        for name in "cde":
            await sandbox.files.write(f"/{name}", FILES[name])
        await sandbox.snapshot("ready")
    wait_for_copies(cluster, 2)


def wait_for_copies(cluster: Cluster, count: int) -> None:
    def counts() -> set[int]:
        images = cluster.control.call("GetImage", image=APP)
        snapshots = cluster.control.call("GetSnapshot", name="ready")
        return {images.redundancy.reachable, snapshots.redundancy.reachable}

    wait_for(f"{count} copies", lambda: counts() == {count})


def links(cluster: Cluster, node: str, name: str) -> list[Path]:
    """Return the paths of a file's chunk: in its blob, and in the pool."""
    return sorted(cluster.agents[node].data_dir.glob(f"*/chunks/*/*/{blake3_digest(FILES[name])}"))


async def check_files(cluster: Cluster, node: str, names: str) -> None:
    async with cluster.prism.create(snapshot="ready", node_selector={"n": node}) as sandbox:
        for name in names:
            result = await sandbox.exec(f"sha256sum /{name}", check=True)
            assert result.stdout.split()[0] == hashlib.sha256(FILES[name]).hexdigest()


async def test_reads_repair_damaged_and_deleted_chunks(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"], agent_prelude=NO_SCRUB) as cluster:
        await save(cluster, tmp_path)
        await cluster.agents["one"].kill()  # its next mounts have nothing in the page cache
        await cluster.agents["one"].start()
        for node in ("one", "two"):
            for name in "ace":
                damage(path := links(cluster, node, name)[0])
                path.with_name(FIRST_READS).write_bytes(b"")  # so the server reads in C
            for path in (*links(cluster, node, "b"), *links(cluster, node, "d")):
                path.unlink()
            await check_files(cluster, node, "abcde")
            assert all(links(cluster, node, it)[0].read_bytes() == FILES[it] for it in FILES)


async def test_a_repair_waits_for_the_leader_after_a_restart_of_either_side(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        await save(cluster, tmp_path)
        agent = cluster.agents["one"]
        await agent.kill()
        for path in (*links(cluster, "one", "a"), *links(cluster, "one", "c")):
            path.unlink()
        await agent.start()  # it finds the loss before it has a session
        await check_files(cluster, "one", "ac")
        assert "stays damaged" not in agent.log.read_text()

        async with cluster.prism.create(snapshot="ready", node_selector={"n": "one"}) as sandbox:
            damage(links(cluster, "one", "e")[0])
            process = await sandbox.start_exec("read _; sha256sum /e", stdin=True)
            losses = agent.log.read_text().count("no session")
            cluster.control.kill()
            wait_for("the loss", lambda: agent.log.read_text().count("no session") > losses)
            result, _ = await asyncio.gather(
                process.communicate("\n"), asyncio.to_thread(cluster.control.start().wait_ready)
            )
            assert hashlib.sha256(FILES["e"]).hexdigest() in result.stdout


async def test_the_scrub_repairs_replicas_and_damaged_ones_do_not_count(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"], agent_prelude=QUICK_SCRUB) as cluster:
        await save(cluster, tmp_path)
        # Both nodes lose `a` and `c`, so they cannot be repaired at first.
        for agent in cluster.agents.values():
            await agent.kill()
        for node, names in (("one", "abcd"), ("two", "ace")):
            for name in names:
                damage(links(cluster, node, name)[0])
        for agent in cluster.agents.values():
            await agent.start()
        wait_for_copies(cluster, 0)
        with pytest.raises(PrismError, match="DATA_UNAVAILABLE"):
            await check_files(cluster, "one", "c")

        def heal(node: str, name: str) -> None:
            pattern = f"*/chunks/blobs/*/{blake3_digest(FILES[name])}.damaged"
            wait_for("the scrub", lambda: any(cluster.agents[node].data_dir.glob(pattern)))
            next(cluster.agents[node].data_dir.glob(pattern)).write_bytes(FILES[name])

        heal("one", "a")
        heal("two", "c")
        wait_for_copies(cluster, 2)

        index = links(cluster, "one", "c")[0].with_name("index")
        damage(index)
        wait_for("the index", lambda: blake3_digest(index.read_bytes()) == index.parent.name)
        await cluster.agents["two"].kill()
        await check_files(cluster, "one", "abcde")
