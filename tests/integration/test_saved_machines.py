"""Sandboxes are paused to disk, and move with their programs, on real clusters.

The tests with virtual machines are a part of `make vm`.
"""

import asyncio
import base64
import contextlib
import json
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from prism_agent.runtime.vm.kernel import find_kernel
from prism_client import AsyncPrism, AsyncSandbox
from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from prism_gateway.e2b.templates.labels import LABEL
from tests import needs
from tests.image_builder import busybox_image, file, layer
from tests.integration import harness
from tests.integration.agent.conftest import running
from tests.integration.agent.process import AgentProcess
from tests.integration.agent.runtimes.test_vm import WITHOUT_TEST
from tests.integration.conftest import prismctl
from tests.integration.gateway.conftest import run_gateway
from tests.integration.test_catalogue import Cluster, received_bytes

IMAGE = "counter:1"
#: Its number is only in memory. It ends when it finds a file.
COUNTER = "n=0; until [ -e /done ]; do n=$((n + 1)); echo $n; sleep 0.1; done"
#: The program of a template, which can be asked for a word that it has only in memory.
TEMPLATE = {
    "start": "word=$(cat /proc/sys/kernel/random/uuid); mkfifo /tmp/word; "
    "while :; do echo $word > /tmp/word; sleep 0.1; done",
    "ready": "test -p /tmp/word",
}
WAIT_S = 300


async def test_a_call_wakes_a_saved_sandbox_through_any_control_node(tmp_path: Path) -> None:
    with harness.cluster(tmp_path / "control", 2) as made, harness.fake_agent(tmp_path, "a", made):
        api = made.followers()[0].api
        async with AsyncPrism(api) as prism:
            sandbox = await prism.create(name="box")
            await sandbox.info()
            done = await asyncio.to_thread(prismctl, api, "sandbox", "pause", "box", "--to-disk")
            assert done.returncode == 0, done.stderr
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


def new_agent(directory: Path, control: harness.ControlNode, *flags: str) -> AgentProcess:
    """Return an agent that runs only virtual machines, and has the name of its directory."""
    needs.vm.check()
    own = (f"--name={directory.name}", f"--label=n={directory.name}", "--on-exit=delete")
    flags = (*own, "--runtime=vm", f"--vm-kernel={find_kernel()}", *flags)
    agent = AgentProcess(directory, control.api, *flags)
    agent.program = f"{WITHOUT_TEST}\n{agent.program}"
    return agent


def import_image(cluster: Cluster, directory: Path, node: str) -> None:
    layout = busybox_image(
        directory / "image",
        layers=[layer([file("bin/bash", b'#!/bin/sh\nexec sh "$@"\n', mode=0o755)])],
        labels={LABEL: base64.urlsafe_b64encode(json.dumps(TEMPLATE).encode()).decode()},
    )
    archive = shutil.make_archive(str(layout), "tar", layout)
    cluster.run(f"image import {archive} {IMAGE} --node {node}")


@contextlib.asynccontextmanager
async def start(
    directory: Path, *names: str, slots: int = 1, flags: tuple[str, ...] = (), prelude: str = ""
) -> AsyncIterator[Cluster]:
    """Yield a cluster whose nodes run only virtual machines, and have IMAGE."""
    async with contextlib.AsyncExitStack() as stack:
        control = stack.enter_context(harness.cluster(directory / "control", 1)).leader()
        agents = {}
        for name in names:
            agent = new_agent(directory / name, control, f"--slots={slots}", *flags)
            agent.program = f"{prelude}\n{agent.program}"
            agents[name] = await stack.enter_async_context(running(agent))
        await asyncio.to_thread(control.wait_for_nodes, len(names))
        prism = await stack.enter_async_context(AsyncPrism(control.api, request_timeout=WAIT_S))
        cluster = Cluster(control, control, agents, prism)
        import_image(cluster, directory, names[0])
        yield cluster


async def wait_for_state(sandbox: AsyncSandbox, state: str, node: str) -> None:
    async with asyncio.timeout(WAIT_S):
        while ((info := await sandbox.info()).state, info.node) != (state, node):
            assert info.state not in ("STOPPED", "FAILED", "LOST"), info.message
            await asyncio.sleep(0.1)


@contextlib.asynccontextmanager
async def counting(sandbox: AsyncSandbox) -> AsyncIterator[Callable[[str], Awaitable[None]]]:
    """Follow COUNTER during the block, and check that no number is missing or comes twice.

    Yields:
        A function that waits until the sandbox counts on a node.
    """
    numbers: list[int] = []

    async def follow() -> None:
        async with await sandbox.start_exec(COUNTER, on_disconnect="kill") as counter:
            async for line in counter.lines():
                numbers.append(int(line))
            assert counter.exit_code == 0

    async def counts_on(node: str) -> None:
        await wait_for_state(sandbox, "READY", node)
        wanted = len(numbers) + 3
        async with asyncio.timeout(WAIT_S):
            while len(numbers) < wanted:  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async with asyncio.TaskGroup() as group:
        group.create_task(follow())
        yield counts_on
        await sandbox.files.write("/done", "")
    assert numbers == list(range(1, len(numbers) + 1))


@needs.time_for_vms
async def test_a_counter_goes_on_through_a_pause_a_preemption_a_drain_and_a_lost_node(
    tmp_path: Path,
) -> None:
    async with start(tmp_path, "one", "two") as cluster:
        cluster.run("node cordon two")
        sandbox = await cluster.prism.create(IMAGE, priority="batch", memory="256Mi")
        cluster.run("node uncordon two")
        async with counting(sandbox) as counts_on:
            await counts_on("one")

            # It keeps its memory until it boots again, so it could not wake with a lower limit.
            await sandbox.update(memory="128Mi")
            with pytest.raises(PrismError, match="limit was lowered"):
                await sandbox.pause(to_disk=True)
            await sandbox.update(memory="256Mi")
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
        await harness.until_result(cluster.prism.snapshots.list, lambda found: not found)


@needs.time_for_vms
async def test_a_machine_goes_on_before_its_data_has_arrived_and_moves_with_its_changes(
    tmp_path: Path,
) -> None:
    only_reads = "from prism_agent.data.content import loader; loader._COMPLETION_DELAY_S = 3600"
    async with start(tmp_path, "one", "two", prelude=only_reads) as cluster:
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


@needs.time_for_vms
async def test_pauses_forks_and_templates_of_e2b_keep_the_programs(tmp_path: Path) -> None:
    async with start(tmp_path, "one", slots=3) as cluster:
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
