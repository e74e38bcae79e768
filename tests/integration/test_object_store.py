"""Snapshots and saved images in an object store, with real agents and a real S3 server."""

import contextlib
import re
import time
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path

import pytest

from prism_client import AsyncSandbox, PrismError
from prism_contract.limits import MIB
from tests import needs
from tests.integration.recoveries import remove_node, store_flags
from tests.integration.replication import replicated
from tests.rigs.cluster import Cluster
from tests.rigs.fakes.object_store import SECRET, ObjectStore, run_object_store
from tests.rigs.preludes import QUICK_RETRIES
from tests.rigs.programs import run_prismd
from tests.rigs.saved_images import APP, BASE, archive
from tests.rigs.waiting import until_result, wait_for

pytestmark = needs.root
#: It is in the middle of the random data, which zstd leaves as it is.
MARK = "the-middle"
RANDOM = "busybox head -c 10000000 /dev/urandom"
FILL = f"({RANDOM}; echo {MARK}; {RANDOM}) > /data"
SUM = "busybox sha1sum /data"
#: A leader that looks for garbage ten times as often.
_QUICK_SWEEPS = "from prism_control.data import collector; collector._STORE_MIN_S /= 10"


@pytest.fixture
def store() -> Iterator[ObjectStore]:
    with run_object_store() as running_store:
        yield running_store


@contextlib.asynccontextmanager
async def start(
    directory: Path, store: ObjectStore, *names: str, prelude: str = ""
) -> AsyncIterator[Cluster]:
    """Run nodes that get no copies from each other. The node `plain` has no object store."""
    async with Cluster(directory, 1, "--copies=1", prelude=_QUICK_SWEEPS) as cluster:
        for name in names:
            flags = store_flags(None if name == "plain" else store)
            await cluster.add_agents(*flags, names=[name], prelude=prelude)
        cluster.run(f"image import {archive(directory, 'v1')} {BASE} --node one")
        yield cluster


async def filled(cluster: Cluster, fill: str = FILL) -> tuple[AsyncSandbox, str]:
    """Return a sandbox on node `one` with random data, and the digest of that."""
    sandbox = await cluster.prism.create(BASE, node_selector={"n": "one"}, env={"A": "1"})
    return sandbox, (await sandbox.exec(f"{fill}; {SUM}", check=True)).stdout


def wait_until_stored(cluster: Cluster, *names: str) -> None:
    def is_stored(name: str) -> bool:
        call = cluster.control.call
        found = call("GetImage", image=name) if ":" in name else call("GetSnapshot", name=name)
        return bool(found.redundancy.in_object_store)

    wait_for(f"the store has {names}", lambda: all(map(is_stored, names)))


async def wait_for_a_removal(cluster: Cluster, store: ObjectStore) -> None:
    """Make garbage on node `two`. When it is gone, the leader has seen all earlier garbage too."""
    before = store.folders()
    async with cluster.prism.create(node_selector={"n": "two"}) as sandbox:
        await sandbox.snapshot("later")
    wait_until_stored(cluster, "later")
    await cluster.prism.snapshots.delete("later")
    wait_for("later garbage is removed", lambda: store.folders() <= before)


async def test_what_was_saved_survives_the_loss_of_all_its_nodes(
    tmp_path: Path, store: ObjectStore
) -> None:
    async with start(tmp_path, store, "one", "two") as cluster:
        sandbox, expected = await filled(cluster, "busybox head -c 1000000 /dev/urandom > /data")
        await sandbox.commit(APP)
        await sandbox.snapshot("ready")
        wait_until_stored(cluster, BASE, APP, "ready")
        assert "one, (object store)" in cluster.run("snapshot ls")
        assert "object store has 3 of" in cluster.run(f"backup {tmp_path / 'backup'}")
        # Only the snapshot has its image now.
        cluster.run(f"image import {archive(tmp_path, 'v2')} {BASE} --node one")
        await remove_node(cluster, "one")

        async with cluster.prism.create(APP, node_selector={"n": "two"}) as lazy:
            assert (await lazy.exec(SUM)).stdout == expected
        async with cluster.prism.create(snapshot="ready", node_selector={"n": "two"}) as copy:
            assert (await copy.exec(f"echo $A $VERSION; {SUM}")).stdout == f"1 v1\n{expected}"
            everything = "env; cat /proc/[0-9]*/environ /proc/[0-9]*/cmdline"
            assert SECRET not in (await copy.exec(everything)).stdout


async def test_a_node_without_the_store_reads_it_through_another_one(
    tmp_path: Path, store: ObjectStore
) -> None:
    async with start(tmp_path, store, "one", "two", "plain") as cluster:
        sandbox, expected = await filled(cluster)
        await sandbox.commit(APP)
        await sandbox.snapshot("ready")
        wait_until_stored(cluster, APP, "ready")
        await remove_node(cluster, "one")
        for image in (APP, "snapshot://ready"):
            async with cluster.prism.create(image, node_selector={"n": "plain"}) as copy:
                assert (await copy.exec(SUM)).stdout == expected


async def test_the_store_keeps_only_what_is_needed(tmp_path: Path, store: ObjectStore) -> None:
    async with start(tmp_path, store, "one", "two") as cluster:
        prism = cluster.prism
        wait_until_stored(cluster, BASE)
        of_image = store.folders()
        sandbox, expected = await filled(cluster)
        store.fault = "refuses"
        await sandbox.snapshot("first")
        failed = 'prism_object_store_uploads_total{result="failed"}'
        wait_for("it has failed", lambda: cluster.leader().metric(failed))
        assert "object store" not in cluster.run("snapshot ls")
        store.fault = ""
        wait_until_stored(cluster, "first")
        before = store.written_bytes
        await sandbox.exec("echo second > /more", check=True)
        await sandbox.snapshot("second")
        wait_until_stored(cluster, "second")
        assert store.written_bytes - before < 2 * MIB
        of_both = store.folders()

        await sandbox.commit(APP)
        wait_until_stored(cluster, APP)
        await prism.snapshots.delete("first")
        cluster.run(f"image rm {APP}")
        wait_for("only the image is removed", lambda: store.folders() == of_both)
        await remove_node(cluster, "one")
        async with prism.create(snapshot="second", node_selector={"n": "two"}) as copy:
            assert (await copy.exec(f"cat /more; {SUM}")).stdout == f"second\n{expected}"
        await prism.snapshots.delete("second")
        wait_for("the snapshots are removed", lambda: store.folders() == of_image)


async def test_a_replaced_image_stays_for_the_sandboxes_that_still_load_it(
    tmp_path: Path, store: ObjectStore
) -> None:
    async with start(tmp_path, store, "one") as cluster:
        wait_until_stored(cluster, BASE)
        old = store.folders()
        async with cluster.prism.create(BASE) as sandbox:
            store.fault = "refuses"  # so the new image does not use the folder of the old one
            cluster.run(f"image import {archive(tmp_path, 'v2')} {BASE}")
            cluster.run(f"image rm {BASE}")
            store.fault = ""
            await sandbox.snapshot("removed-later")
            wait_until_stored(cluster, "removed-later")
            of_snapshot = store.folders() - old
            await cluster.prism.snapshots.delete("removed-later")
            wait_for("later garbage is removed", lambda: of_snapshot.isdisjoint(store.folders()))
            assert store.folders() == old
        wait_for("the image is removed", lambda: not store.folders())


async def test_sandboxes_load_a_replaced_image_when_only_the_store_has_it(
    tmp_path: Path, store: ObjectStore
) -> None:
    async with start(tmp_path, store, "one", "two", "plain") as cluster:
        prism = cluster.prism
        sandbox, expected = await filled(cluster)
        await sandbox.commit(APP)
        wait_until_stored(cluster, APP)
        original = await prism.create(APP, node_selector={"n": "one"})
        (fork,) = await original.fork(1, node_selector={"n": "plain"})
        await fork.exec("true", check=True)
        await original.delete()
        await remove_node(cluster, "one")
        cluster.run(f"image import {archive(tmp_path, 'v2')} {APP} --node two")
        wait_until_stored(cluster, APP)
        await wait_for_a_removal(cluster, store)
        assert (await fork.exec(SUM)).stdout == expected


@pytest.mark.parametrize("source", ["image", "snapshot"])
async def test_a_fork_keeps_the_image_that_was_removed_before_it_was_made(
    source: str, tmp_path: Path, store: ObjectStore
) -> None:
    async with start(tmp_path, store, "one", "two", "three") as cluster:
        prism = cluster.prism
        sandbox, expected = await filled(cluster)
        wait_until_stored(cluster, BASE)
        of_base = store.folders()
        await sandbox.commit(APP)
        wait_until_stored(cluster, APP)
        old = store.folders() - of_base
        await sandbox.delete()
        if source == "snapshot":
            async with prism.create(APP, node_selector={"n": "one"}) as first:
                await first.snapshot("ready")
            wait_until_stored(cluster, "ready")
        await remove_node(cluster, "one")
        store.fault = "breaks"  # so the image stays incomplete
        store.fault_at = MARK.encode()
        image = APP if source == "image" else "snapshot://ready"
        async with prism.create(image, node_selector={"n": "three"}) as original:
            cluster.run(f"image import {archive(tmp_path, 'v2')} {APP} --node two")
            wait_until_stored(cluster, APP)
            if source == "snapshot":
                await prism.snapshots.delete("ready")
            await wait_for_a_removal(cluster, store)
            (fork,) = await original.fork(1, node_selector={"n": "three"})
            await fork.exec("true", check=True)
        await wait_for_a_removal(cluster, store)
        store.fault = ""
        again = partial(fork.exec, f"{SUM} || true")  # the node remembers a failure for a moment
        await until_result(again, lambda it: it.stdout == expected)
        await fork.delete()
        wait_for("the old image is removed", lambda: old.isdisjoint(store.folders()))


async def test_a_snapshot_keeps_a_removed_image_of_which_its_node_has_only_a_part(
    tmp_path: Path, store: ObjectStore
) -> None:
    async with start(tmp_path, store, "one", "two", "plain") as cluster:
        prism = cluster.prism
        sandbox, expected = await filled(cluster)
        await sandbox.commit(APP)
        wait_until_stored(cluster, APP)
        await sandbox.delete()
        await remove_node(cluster, "one")
        store.fault = "breaks"  # so the image stays incomplete
        store.fault_at = MARK.encode()
        async with prism.create(APP, node_selector={"n": "two"}) as lazy:
            await lazy.snapshot("ready")
            cluster.run(f"image import {archive(tmp_path, 'v2')} {APP} --node two")
            wait_until_stored(cluster, APP)
        await wait_for_a_removal(cluster, store)
        store.fault = ""
        wait_until_stored(cluster, "ready")
        async with prism.create(snapshot="ready", node_selector={"n": "plain"}) as copy:
            assert (await copy.exec(SUM)).stdout == expected


async def test_no_registry_is_asked_for_a_saved_image_if_the_store_fails(
    tmp_path: Path, store: ObjectStore
) -> None:
    """In a registry, anybody could own the name."""
    async with start(tmp_path, store, "one", "two", "plain") as cluster:
        sandbox, _ = await filled(cluster)
        await sandbox.commit(APP)
        wait_until_stored(cluster, APP)
        await remove_node(cluster, "one")
        store.fault = "breaks"
        with pytest.raises(PrismError, match=f"image {APP}: the object store: it cannot be used"):
            await cluster.prism.create(APP, node_selector={"n": "plain"})


@pytest.mark.parametrize(("fault", "problem"), [("lies", "wrong data"), ("breaks", "be used")])
async def test_programs_never_see_wrong_data_from_the_store(
    tmp_path: Path, store: ObjectStore, fault: str, problem: str
) -> None:
    async with start(tmp_path, store, "one", "two", prelude=QUICK_RETRIES) as cluster:
        sandbox, expected = await filled(cluster)
        await sandbox.commit(APP)
        await sandbox.snapshot("ready")
        wait_until_stored(cluster, APP, "ready")
        await remove_node(cluster, "one")
        store.fault = fault
        store.fault_at = MARK.encode()
        # It starts, because it loads its image on demand.
        async with cluster.prism.create(APP) as lazy:
            with pytest.raises(PrismError, match=r"Input/output error \(DATA_UNAVAILABLE"):
                await lazy.exec(SUM)
            copy = await cluster.prism.create(snapshot="ready", node_selector={"n": "two"})
            with pytest.raises(PrismError, match=r"Input/output error \(DATA_UNAVAILABLE"):
                await copy.exec(SUM)
            cause = f"the object store: [^;]*{problem}"
            await until_result(copy.info, lambda it: re.search(cause, it.message))
            store.fault = ""
            again = partial(lazy.exec, f"{SUM} || true")
            await until_result(again, lambda it: it.stdout == expected)


async def test_a_restored_cluster_with_new_nodes_has_what_the_store_has(
    tmp_path: Path, store: ObjectStore
) -> None:
    backup = tmp_path / "backup"
    async with start(tmp_path, store, "one") as cluster:
        sandbox, expected = await filled(cluster)
        await sandbox.snapshot("ready")
        wait_until_stored(cluster, BASE, "ready")
        await sandbox.delete()
        cluster.run(f"backup {backup} --keep 0")
        known = store.folders()
        await (await cluster.prism.create()).snapshot("later")
        wait_until_stored(cluster, "later")
        forgotten = store.folders() - known
    async with Cluster(tmp_path / "restored", start=False) as cluster:
        control = cluster.control
        prism = cluster.prism
        run_prismd("restore", f"--from={backup}", *control.address_flags[:4])
        cluster.start()
        control.call("DeleteNode", node="one", force=True)
        await cluster.add_agents(*store_flags(store), names=["new"])
        file = tmp_path / "image.tar"
        assert "only the object store has it" in cluster.run(
            f"image export {BASE} {file}", status=1
        )
        cluster.run(f"image pull {BASE}")
        cluster.run(f"image export {BASE} {file}")
        async with prism.create(snapshot="ready", node_selector={"n": "new"}) as copy:
            assert (await copy.exec(SUM)).stdout == expected
        await prism.snapshots.delete("ready")
        cluster.run(f"image rm {BASE}")
        wait_for("what the state has forgotten stays", lambda: store.folders() == forgotten)


async def test_the_next_leader_repeats_an_upload_and_removes_the_first_one(
    tmp_path: Path, store: ObjectStore
) -> None:
    async with Cluster(tmp_path, 3, agents=["one"], agent_flags=store_flags(store)) as cluster:
        prism = cluster.prism
        store.fault = "holds"
        await (await prism.create()).snapshot("ready")
        first = wait_for("the upload has begun", store.folders)
        cluster.leader().kill()
        wait_for("the next one has begun", lambda: store.folders() - first)
        store.go.set()
        wait_until_stored(cluster, "ready")
        wait_for("the first one is removed", lambda: first.isdisjoint(store.folders()))
        assert len(store.folders()) == 1


async def test_a_sandbox_goes_on_from_the_steps_in_the_store(
    tmp_path: Path, store: ObjectStore
) -> None:
    async with start(tmp_path, store, "one", "two") as cluster:
        cluster.run("node cordon two")  # so only the store gets the steps
        sandbox = await cluster.prism.create(BASE, on_node_loss="restore")
        expected = (await sandbox.exec(f"{FILL}; {SUM}", check=True)).stdout
        await remove_node(cluster, "one")
        cluster.run("node uncordon two")
        assert (await sandbox.exec(SUM)).stdout == expected
        assert (await sandbox.history())[1].output == expected


async def test_a_node_writes_once_a_second_if_no_answer_waits(
    tmp_path: Path, store: ObjectStore
) -> None:
    async with start(tmp_path, store, "one") as cluster:
        sandboxes = await cluster.prism.create_many(4, image=BASE, history="1h")
        await replicated(cluster.prism, sandboxes[0])
        requests = store.requests
        began_s = time.monotonic()
        for sandbox in 40 * [*sandboxes]:
            await sandbox.exec("echo >> /log", check=True)
        await replicated(cluster.prism, sandboxes[-1])
        assert store.requests - requests <= 3 + time.monotonic() - began_s
