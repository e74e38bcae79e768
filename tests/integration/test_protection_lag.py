"""Users see how far the protection of histories lags, and why."""

import json
import re
from pathlib import Path

from tests import needs
from tests.integration.recoveries import QUICK_REPORTS
from tests.integration.replication import replicated
from tests.rigs.cluster import Cluster
from tests.rigs.preludes import short_lease
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes

METRIC = "prism_history_lag_seconds"


async def test_a_cordon_of_the_only_other_node_is_shown_until_it_ends(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 2, prelude=QUICK_REPORTS, agents=["one", "two"]) as cluster:
        cluster.run("node cordon two")
        sandbox = await cluster.prism.create(name="web", on_node_loss="restore")
        await sandbox.exec("touch a")
        lag = (await cluster.prism.histories.get("web")).protection_lag
        assert lag is not None
        assert lag.steps == 2
        assert lag.since_time
        assert "two is cordoned" in lag.reason
        for line in ("sandbox info web", "history info web", "history web", "history ls"):
            assert re.search(r"lags by 2 steps and \d+[sm]: .*two is cordoned", cluster.run(line))
        shown = json.loads(cluster.run("sandbox info web -o json"))
        assert shown["history"]["protection_lag"]["reason"] == lag.reason
        wait_for("the metric", lambda: cluster.leader().metric(METRIC) > 0)
        # `info` shows the state of the follower that answers, which applies it after the leader.
        wait_for("a warning", lambda: cluster.control.cluster().warnings)
        for line in ("info", "node info one"):
            assert re.search(r"lags by \d+.*two is cordoned", cluster.run(line))
        assert "protection lags by" in cluster.run("node ls")
        wait_for("a finding", lambda: "PROBLEM: steps on node one are not" in cluster.run("info"))

        cluster.run("node uncordon two")
        wait_for("no warning", lambda: not cluster.control.cluster().warnings)
        await replicated(cluster.prism, sandbox)
        assert "moving" not in cluster.run("node info one")
        assert "all steps have a second replica" in cluster.run("sandbox info web")
        assert (await cluster.prism.histories.get("web")).protection_lag is None
        wait_for("the metric is 0", lambda: cluster.leader().metric(METRIC) == 0)

        await cluster.agents["two"].kill()
        await sandbox.exec("touch b")
        for line in ("info", "sandbox info web"):
            wait_for("a warning", lambda: cluster.control.cluster().warnings)
            assert re.search(r"lags by .*: .*two", cluster.run(line))


async def test_a_sandbox_says_that_its_history_is_unreachable_and_then_lost(
    tmp_path: Path, slack: int
) -> None:
    lease = short_lease(4 * slack)
    async with Cluster(tmp_path, prelude=lease, agents=["one", "two"]) as cluster:
        cluster.run("node cordon two")
        sandbox = await cluster.prism.create(name="web", on_node_loss="restore")
        await sandbox.exec("touch a")
        await cluster.agents["one"].kill()
        cluster.run("node uncordon two")
        wait_for("it waits", lambda: "HISTORY_UNREACHABLE" in cluster.run("ls"))
        assert "1 sandbox waits for a history" in cluster.run("info")
        wait_for("its log is missed", lambda: "logs of histories: 1" in cluster.run("info"))
        for line in ("sandbox info web", "sandbox explain web", "history ls"):
            assert "on node one, which is LOST" in cluster.run(line)
        assert "on node one" in (await cluster.prism.histories.get("web")).warning

        cluster.run("node rm one --force")
        wait_for("it fails", lambda: "HISTORY_LOST" in cluster.run("ls"))
        assert "try again in a new sandbox" in cluster.run("sandbox explain web")
        assert "Warning" not in cluster.run("info")


async def test_the_loss_of_the_only_replica_is_shown_without_a_new_step(
    tmp_path: Path, slack: int
) -> None:
    prelude = QUICK_REPORTS + short_lease(4 * slack)
    async with Cluster(tmp_path, prelude=prelude, agents=["one", "two"]) as cluster:
        sandbox = await cluster.prism.create(history="1h", node_selector={"n": "one"})
        await replicated(cluster.prism, sandbox)
        await cluster.agents["two"].kill()
        wait_for("a warning", lambda: "two is LOST" in cluster.run("info"))
        await cluster.agents["two"].start()
        wait_for("no warning", lambda: not cluster.control.cluster().warnings)


async def test_a_node_that_gets_no_orders_does_not_look_protected(tmp_path: Path) -> None:
    deaf = """
import asyncio
from prism_agent.api.steps import StepService
async def hang(self, request, context):
    await asyncio.Event().wait()
StepService.UpdateLogs = hang
"""
    async with Cluster(
        tmp_path, prelude=QUICK_REPORTS, agents=["one"], agent_prelude=deaf
    ) as cluster:
        await cluster.prism.create(history="1h")
        wait_for("the metric", lambda: cluster.leader().metric(METRIC) > 0)
        wait_for("a finding", lambda: "PROBLEM: unknown for node one" in cluster.run("info"))
