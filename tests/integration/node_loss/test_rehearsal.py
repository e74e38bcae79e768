"""The switch of a project protects a run without options from a rehearsed crash."""

import asyncio
import json
import signal
from pathlib import Path

import psutil
import pytest
from prism.node.v1 import node_pb2

from prism_client import PrismError, SandboxRestoredError
from tests import needs
from tests.integration.recoveries import HistoryLab
from tests.rigs.node_loss import run_lab
from tests.rigs.programs import prismctl
from tests.rigs.waiting import until, until_result

pytestmark = needs.sandboxes


def _runs(marker: str) -> bool:
    return any(marker in (it.info["cmdline"] or ()) for it in psutil.process_iter(["cmdline"]))


async def test_a_run_outlives_a_rehearsed_crash(tmp_path: Path, slack: int) -> None:
    async with run_lab(tmp_path, slack) as lab:
        prism = lab.prism
        async with prism.create() as prepared:
            task = await prepared.snapshot(ttl="1h")
        await until_result(prism.snapshots.list, lambda found: found[0].copies == 2)
        async with prism.create(snapshot=task, history="2h") as rollout:
            await rollout.exec("echo fixed > code")
            submission = await rollout.submission(task, ["/workspace"])
        grader = await prism.create_grader(submission)
        await lab.call("UpdateProject", name="default", on_node_loss="restore")
        noticed = await prism.create(labels={"run": "7"})
        await noticed.exec("sleep 600 >/dev/null 2>&1 &")
        hidden = await prism.create(snapshot=task, labels={"run": "7"})
        await hidden.exec("echo 42 > answer")
        tied = await prism.create(node="one")
        assert (await tied.info()).unprotected_reason == "it is tied to one node"
        paused = await prism.create(node="one")
        await paused.exec("true")
        if needs.cgroups.is_met:
            await paused.pause()
        doomed = lab.begin(
            tied.exec(["sh", "-c", "echo 1 > kept; sh -c 'sleep 600; :' $0-runs", tied.id])
        )
        marker = f"{tied.id}-runs"
        await until(lambda: asyncio.to_thread(_runs, marker))

        async def has_state(state: int) -> bool:
            return bool((await lab.call("GetNode", node="one")).state == state)

        await lab.call("UncordonNode", node="two")
        assert lab.control.reason("CrashNode", node="on") == "INVALID_ARGUMENT"
        await lab.call("CrashNode", node="one", downtime={"seconds": 8 * slack})
        await until(lambda: has_state(node_pb2.NODE_STATE_LOST))
        assert not _runs(marker)
        assert (await hidden.exec("cat answer")).stdout == "42\n"
        assert (await hidden.info()).restored_step is not None
        assert (await grader.exec("cat code")).stdout == "fixed\n"
        assert (await grader.history())[-1].command == "cat code"
        with pytest.raises(SandboxRestoredError):
            await noticed.exec("true")
        with pytest.raises(PrismError) as lost:
            await doomed
        assert lost.value.origin == "cluster"

        async def have_stopped() -> bool:
            found = [await tied.info(), await paused.info()]
            return all((it.state, it.reason) == ("STOPPED", "PROCESS_LOST") for it in found)

        await until(have_stopped)
        assert await has_state(node_pb2.NODE_STATE_READY)
        await tied.start()
        assert (await tied.exec("cat kept")).stdout == "1\n"

        for sandbox, model in ((hidden, "small"), (noticed, "large")):
            await sandbox.delete()
            await prism.histories.annotate(sandbox.id, metadata={"model": model})
        await until_result(
            lambda: lab.call("SummarizeHistories", label_selector={"run": "7"}),
            lambda it: it.total.hidden_recoveries == it.total.noticed_recoveries == 1,
        )

        def run(line: str) -> str:
            return prismctl(lab.control.api, *line.split()).stdout

        (line,) = run("history ls --filter noticed_recoveries>0 --column model").splitlines()[1:]
        assert {noticed.name, "noticed", "large"} <= {*line.split()}
        run(f"history export -l run=7 --format jsonl {tmp_path}/out")
        rows = map(json.loads, (tmp_path / "out/episodes.jsonl").read_text().splitlines())
        counts = {it["sandbox_id"]: (it["recoveries"], it["noticed_recoveries"]) for it in rows}
        assert counts == {hidden.id: (1, 0), noticed.id: (1, 1)}


async def test_a_crashed_agent_can_be_stopped(tmp_path: Path, slack: int) -> None:
    async with HistoryLab(tmp_path, None, 4 * slack, nodes=1) as lab:
        lab.control.call("CrashNode", node="one", downtime={"seconds": 600})
        lab.wait_until_lost("one")
        async with asyncio.timeout(10 * slack):
            await lab.agents["one"].end(signal.SIGTERM)
