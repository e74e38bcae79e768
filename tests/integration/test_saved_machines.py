"""Sandboxes are paused to disk, and move with their programs, on real clusters.

The tests with virtual machines are a part of `make vm`.
"""

import asyncio
from pathlib import Path

import pytest

from prism_client import AsyncPrism, AsyncSandbox
from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from tests import needs
from tests.integration.saved_machines import (
    IMAGE,
    TEMPLATE,
    WAIT_S,
    counting,
    each_runtime,
    run_machines,
    wait_for_state,
)
from tests.rigs.agent.process import received_bytes
from tests.rigs.cluster import Cluster, fake_agent
from tests.rigs.gateway import run_gateway
from tests.rigs.programs import prismctl
from tests.rigs.waiting import until_result

#: A limit of each runtime that is fixed at the start: a lower value, and the value of the test.
FIXED_LIMITS = {"vm": ("memory", "128Mi", "256Mi"), "gvisor": ("processes", 100, 4096)}


async def test_a_call_wakes_a_saved_sandbox_through_any_control_node(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2) as made, fake_agent(tmp_path, "a", made):
        api = made.followers()[0].api
        async with AsyncPrism(api) as prism:
            sandbox = await prism.create(name="box")
            await sandbox.info()
            await asyncio.to_thread(prismctl, api, "sandbox", "pause", "box", "--to-disk")
            assert (await sandbox.info()).state == "SAVED"
            assert not made.nodes[0].call("GetNode", node="a").allocated.memory_bytes
            with pytest.raises(PrismError, match="runs nothing"):
                await sandbox.files.read("/file")
            assert (await sandbox.info()).state == "READY"
            # The SDK would hide an error of the first attempt.
            await sandbox.pause(to_disk=True)
            with pytest.raises(PrismError, match="runs nothing"):
                made.leader().call("StatFile", sandbox="box", path="/file")

            await sandbox.update(labels={"prism/wake": "false"})
            await sandbox.pause(to_disk=True)
            with pytest.raises(PrismError, match="is SAVED"):
                await sandbox.exec("true")
            await sandbox.resume()
            assert (await sandbox.info()).state == "READY"


@each_runtime
async def test_a_counter_goes_on_through_a_pause_a_preemption_a_drain_and_a_lost_node(
    tmp_path: Path, runtime: str
) -> None:
    async with run_machines(tmp_path, "one", "two", runtime=runtime) as cluster:
        cluster.run("node cordon two")
        sandbox = await cluster.prism.create(IMAGE, priority="batch", memory="256Mi")
        cluster.run("node uncordon two")
        async with counting(sandbox) as counts_on:
            await counts_on("one")

            # It keeps this limit until it boots again, so it could not wake with a lower one.
            name, low, high = FIXED_LIMITS[runtime]
            await sandbox.update(**{name: low})
            with pytest.raises(PrismError, match="limit was lowered"):
                await sandbox.pause(to_disk=True)
            await sandbox.update(**{name: high})
            await sandbox.pause(to_disk=True)
            assert not cluster.control.call("GetNode", node="one").allocated.memory_bytes
            assert not cluster.agents["one"].supervised(sandbox.id)
            await sandbox.exec("true", check=True)
            await counts_on("one")

            urgent = await cluster.prism.create(
                IMAGE, priority="interactive", node_selector={"n": "one"}, memory="256Mi"
            )
            await counts_on("two")
            await urgent.delete()

            await asyncio.to_thread(cluster.run, "node drain two --deadline 1s --wait")
            assert (await sandbox.info()).state == "READY"
            await counts_on("one")

        cluster.run("node uncordon two")
        (await sandbox.start_exec(TEMPLATE["start"])).disconnect()
        ask = "until [ -p /tmp/word ]; do sleep 0.1; done; head -n 1 /tmp/word"
        word = (await sandbox.exec(ask, check=True)).stdout
        await sandbox.pause(to_disk=True)
        async with asyncio.timeout(WAIT_S):
            while "a copy in another place: two" not in await sandbox.explain():  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        await cluster.agents["one"].kill()
        cluster.run("node rm one --force")
        assert (await sandbox.exec(ask, check=True)).stdout == word
        await wait_for_state(sandbox, "READY", "two")
        await until_result(cluster.prism.snapshots.list, lambda found: not found)


@needs.time_for_vms
async def test_a_machine_goes_on_before_its_data_has_arrived_and_moves_with_its_changes(
    tmp_path: Path,
) -> None:
    only_reads = "from prism_agent.data.content import loader; loader._COMPLETION_DELAY_S = 3600"
    async with run_machines(tmp_path, "one", "two", prelude=only_reads) as cluster:
        cluster.run("node cordon two")
        original = await cluster.prism.create(IMAGE, memory="256Mi")
        fill = "head -c 100m /dev/urandom >/large; head -c 1m /dev/urandom >/small"
        show = "sync; echo 3 >/proc/sys/vm/drop_caches; cat /dev/shm/n; md5sum /small"
        before = (await original.exec(f"{fill}; echo 7 >/dev/shm/n; {show}", check=True)).stdout
        # A template gets no second replica.
        template = {"name": "step", "kind": "SNAPSHOT_KIND_TEMPLATE", "ttl": {"seconds": 3600}}
        cluster.control.call("CreateSnapshot", sandbox=original.id, **template)
        await original.delete()
        cluster.run("node uncordon two")
        cluster.run("node cordon one")

        copy = await cluster.prism.create(snapshot="step")
        assert (await copy.exec(show, check=True)).stdout == before
        stored_bytes = cluster.control.call("GetSnapshot", name="step").data_bytes
        assert 0 < received_bytes(cluster.agents["two"], "neighbour") < stored_bytes - 100 * MIB

        after = (await copy.exec(f"echo x 1<>/small; {show}", check=True)).stdout
        cluster.run("node uncordon one")
        await asyncio.to_thread(cluster.run, "node drain two --deadline 1s --wait")
        await wait_for_state(copy, "READY", "one")
        assert before != after == (await copy.exec(show, check=True)).stdout


@each_runtime
async def test_pauses_forks_and_templates_of_e2b_keep_the_programs(
    tmp_path: Path, runtime: str
) -> None:
    async with run_machines(tmp_path, "one", slots=3, runtime=runtime) as cluster:
        with run_gateway(cluster.control.api) as gateway:

            async def create() -> AsyncSandbox:
                made = await asyncio.to_thread(gateway.create, templateID=IMAGE, timeout=3600)
                return await cluster.prism.connect(made.id)

            async def word_of(sandbox: AsyncSandbox) -> str:
                return (await sandbox.exec("head -n 1 /tmp/word", check=True)).stdout

            first = await create()
            word = await word_of(first)
            await first.delete()
            second = await create()
            assert await word_of(second) == word

            path = f"/sandboxes/{second.id}"
            assert gateway.api("POST", f"{path}/pause").status == 204
            assert (await second.info()).state == "SAVED"
            assert gateway.api("GET", path).json["state"] == "paused"
            with pytest.raises(PrismError, match="is SAVED"):
                await word_of(second)
            assert gateway.api("POST", f"{path}/connect", {"timeout": 3600}).status == 201
            assert await word_of(second) == word
            (fork,) = gateway.api("POST", f"{path}/fork", {}).json
            assert await word_of(await cluster.prism.connect(fork["sandbox"]["sandboxID"])) == word
