"""What survives the loss of a node: snapshots with a copy in the registry."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from prism_agent.images.credentials import Credentials
from prism_agent.images.network.client import RegistryClient
from prism_client import AsyncPrism, PrismError
from tests.image_builder import busybox_image
from tests.integration import harness
from tests.integration.agent.conftest import why_no_sandboxes
from tests.integration.agent.process import AgentProcess
from tests.integration.two_nodes import run_agents
from tests.registry import Registry, open_registries

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or bool(why_no_sandboxes()), reason="needs sandboxes with disks"
)


@pytest.fixture(autouse=True)
def only_the_registry_of_the_flag(registry: Registry, monkeypatch: pytest.MonkeyPatch) -> None:
    """The flag --registry opens the registry, which has a loopback address."""
    monkeypatch.delenv("PRISM_REGISTRIES")


@asynccontextmanager
async def two_nodes(
    directory: Path, *flags: str
) -> AsyncIterator[tuple[harness.ControlNode, dict[str, AgentProcess]]]:
    """Run a control node and two agents, which it yields by their names. Nothing is copied."""
    with harness.cluster(directory / "control", 1, "--copies=1") as cluster:
        async with run_agents(cluster.nodes[0], directory, *flags) as agents:
            yield cluster.nodes[0], agents


async def test_snapshots_survive_the_loss_of_their_node(tmp_path: Path, registry: Registry) -> None:
    async with (
        two_nodes(tmp_path, f"--registry={registry.address}/x") as (control, agents),
        AsyncPrism(control.api, timeout=60) as prism,
    ):
        original = await prism.create(env={"A": "1"})
        await original.run("echo kept > /opt/file", check=True)
        await original.snapshot("ready")
        get = partial(control.call, "GetSnapshot", name="ready")
        harness.wait_for("the copy", lambda: get().registry.is_complete)
        assert get().registry.reference == f"{registry.address}/x/snapshots:ready"
        lost = get().copies[0].node_name
        control.call("CordonNode", node=lost)
        await agents[lost].kill()
        listed = control.call("ListSnapshots").snapshots
        assert [(each.name, each.registry.is_complete) for each in listed] == [("ready", True)]
        async with prism.create(snapshot="ready") as copy:
            assert (await copy.info()).node != lost
            assert (await copy.run("echo $A; cat /opt/file")).stdout == "1\nkept\n"
            assert not control.call("DeleteSnapshot", name="ready").failures
            with pytest.raises(PrismError, match=r"was not found|there is no snapshot"):
                get()


async def test_a_snapshot_of_a_project_survives_with_the_image_that_only_its_node_had(
    tmp_path: Path, registry: Registry
) -> None:
    project, name = "p" * 63, "s" * 63  # together too long for a tag
    base = registry.push(busybox_image(tmp_path / "layout"), "base:1")
    async with (
        two_nodes(tmp_path, f"--registry={registry.address}/y") as (control, agents),
        AsyncPrism(control.api, timeout=60, project=project) as prism,
    ):
        control.call("CreateProject", name=project)
        original = await prism.create(base)
        await original.run("echo image > /image", check=True)
        await original.commit("127.0.0.1:9/app:1")
        second = await prism.create("127.0.0.1:9/app:1")
        await second.run("echo disk > /disk", check=True)
        await second.snapshot("first")
        await second.snapshot(name)
        registries = open_registries(registry.address).registries
        images, snapshots = (
            RegistryClient(registry.address, f"y/{kind}", Credentials(None), registries)
            for kind in ("images", "snapshots")
        )
        harness.wait_for("both copies", lambda: len(snapshots.tags()) == 2)
        # Both snapshots need the same image, which stays until both are removed.
        await prism.snapshots.delete("first")
        for copy in (images, snapshots):
            [tag] = copy.tags()
            assert f"_{name}" in tag
        lost = (await second.info()).node
        control.call("CordonNode", node=lost)
        await agents[lost].kill()
        async with prism.create(snapshot=name) as copy:
            assert (await copy.info()).node != lost
            assert (await copy.run("cat /image /disk")).stdout == "image\ndisk\n"


async def test_shared_volumes_follow_their_sandboxes(tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shared.mkdir()
    async with (
        two_nodes(tmp_path, "--on-exit=delete", f"--shared-volumes={shared}") as (control, _),
        AsyncPrism(control.api, timeout=60) as prism,
    ):
        assert control.call("CreateVolume", name="data", size_bytes=64 << 20, shared=True).shared
        nodes = []
        for number in range(2):
            async with prism.create(volumes={"data": "/data"}) as sandbox:
                assert (await sandbox.run("cat /data/*")).stdout == "0\n" * number
                await sandbox.run(f"echo {number} > /data/{number}", check=True)
                nodes.append((await sandbox.info()).node)
                # A second sandbox can only be on the same node.
                async with prism.create(volumes={"data": "/data:ro"}) as other:
                    assert (await other.info()).node == nodes[-1]
            control.call("CordonNode", node=nodes[-1])
        assert sorted(nodes) == ["one", "two"]
        control.call("DeleteVolume", name="data")
        harness.wait_for("its files are removed", lambda: not list(shared.glob("vol-*")))


async def test_commands_on_a_lost_node_say_so_and_what_helps(tmp_path: Path) -> None:
    async with (
        two_nodes(tmp_path) as (control, agents),
        AsyncPrism(control.api) as prism,
    ):
        control.call("CordonNode", node="two")
        lost = await prism.create()
        moved = await prism.create(on_node_loss="reschedule")
        control.call("UncordonNode", node="two")
        processes = [await each.start("sleep 600") for each in (lost, moved)]
        await agents["one"].kill()
        control.call("DeleteNode", node="one", force=True)  # instead of the end of its lease
        for process, retry in zip(processes, ("recreate", "repeat"), strict=True):
            with pytest.raises(PrismError) as failed:
                await process.wait()
            assert (failed.value.cause, failed.value.retry) == ("NODE_LOST", retry)
        assert (await moved.run("echo back")).stdout == "back\n"
