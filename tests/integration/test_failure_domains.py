"""Replicas go to different machines and zones, and `info` says when they cannot."""

import asyncio
from pathlib import Path

import pytest

from tests import needs
from tests.integration.recoveries import HistoryLab, recovered
from tests.rigs.cluster import Cluster
from tests.rigs.preludes import QUICK_RETRIES, short_lease
from tests.rigs.saved_images import BASE, archive
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes


def wait_for_info(cluster: Cluster, text: str) -> None:
    wait_for(f"info says {text!r}", lambda: text in " ".join(cluster.run("info").split()))


async def test_nothing_acknowledged_is_lost_with_a_whole_zone(tmp_path: Path, slack: int) -> None:
    cluster = Cluster(tmp_path, 3, prelude=short_lease(6 * slack))
    for control_node in cluster.nodes:
        control_node.flags += (f"--zone=zone-{control_node.name}",)
    async with cluster:
        leader = cluster.leader()
        doomed = ["a1", "a2", "a3"]
        for names, zone in (doomed, leader.name), (["b1"], cluster.control.name):
            flags = f"--zone=zone-{zone}", f"--control={cluster.api}"
            await cluster.add_agents(*flags, names=names, prelude=QUICK_RETRIES)
        wait_for_info(cluster, "replicas go to different zones")
        sandboxes = [await cluster.prism.create(on_node_loss="restore") for _ in range(4)]
        lost = [it for it in sandboxes if (await it.info()).node in doomed]
        assert lost

        cluster.run(f"image import {archive(tmp_path, '1')} {BASE}")
        async with cluster.prism.create(BASE, node="a1") as source:
            await source.exec("echo saved > /file", check=True)
            await source.snapshot("kept")
            await source.commit("kept:1")
        saved = "snapshot://kept", "kept:1"
        wait_for("second copies", lambda: all(len(cluster.having(it)) > 1 for it in saved))
        for number in range(1, 4):
            await asyncio.gather(*(it.exec(f"echo {number} >> a", check=True) for it in lost))

        leader.kill()
        await asyncio.gather(*(cluster.agents[it].kill() for it in doomed))
        assert [await recovered(it) for it in lost] == ["123"] * len(lost)
        for image in saved:
            async with cluster.prism.create(image) as sandbox:
                assert (await sandbox.exec("cat /file")).stdout == "saved\n"
        wait_for_info(cluster, "PROBLEM: all nodes that take replicas are on one machine")


async def test_replicas_share_the_only_machine_and_leave_it_when_there_is_a_second(
    tmp_path: Path, slack: int
) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack) as lab:
        sandbox, owner = await lab.episode(1)
        await sandbox.snapshot("kept")
        wait_for("a second copy", lambda: len(lab.having("snapshot://kept")) == 2)
        wait_for_info(lab, "all nodes that take replicas are on one machine")
        assert "machines-and-zones" not in lab.run("info")

        await lab.add_agents("--label=prism/machine=other", names=["far"], prelude=QUICK_RETRIES)
        wait_for("the log has moved", lambda: lab.holders() == [owner, "far"])
        wait_for("the snapshot is there", lambda: "far" in lab.having("snapshot://kept"))
        wait_for_info(lab, "replicas go to different machines")
        await sandbox.exec("echo 2 >> a", check=True)
        await lab.lose("one", "two")
        assert await recovered(sandbox) == "12"


def test_info_says_when_most_voters_share_a_machine_or_a_zone(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 3)
    for control_node, zone in zip(cluster.nodes, "aab", strict=True):
        control_node.flags += (f"--zone={zone}",)
    with cluster:
        wait_for_info(cluster, "3 of 3 voters (n1, n2, n3) are on one machine")
        wait_for_info(cluster, "2 of 3 voters (n1, n2) are in zone a")


@pytest.mark.usefixtures("local_nodes")
def test_prismd_and_node_groups_give_their_nodes_a_zone(tmp_path: Path) -> None:
    flags = "--zone=a", "--agent=true", "--agent-flags=--runtime=fake"
    with Cluster(tmp_path, 1, *flags) as cluster:
        control = cluster.control

        def zones() -> list[str]:
            return sorted(it.labels["prism/zone"] for it in control.call("ListNodes").nodes)

        options = "--option runtime=fake --option zone=b"
        cluster.run(f"node-group create cpu --provider local --min 1 --max 1 {options}")
        try:
            wait_for("both nodes", lambda: zones() == ["a", "b"])
        finally:
            cluster.run("node-group update cpu --min 0 --max 0")
            wait_for("it stops", lambda: not control.call("GetNodeGroup", name="cpu").instances)
            control.stop()  # its agent would outlive a kill
