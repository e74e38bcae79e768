"""A fork leaves no snapshot behind, whatever happens to its client or to the leader."""

import asyncio
import signal
import subprocess
import sys
from pathlib import Path

from prism.sandbox.v1.sandbox_pb2 import ForkSandboxRequest

from tests import needs
from tests.integration.held_copies import PRELUDE, holding, wait_until_held
from tests.rigs import programs
from tests.rigs.cluster import Cluster
from tests.rigs.stores import records_in
from tests.rigs.waiting import until_result, wait_for

pytestmark = needs.sandboxes


def snapshots(directory: Path) -> list[str]:
    """Return the snapshots of all agents."""
    return [it for store in directory.glob("*/store") for it in records_in(store, "snapshot")]


async def test_a_client_that_is_killed_leaves_no_snapshot(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"], agent_prelude=PRELUDE) as cluster:
        web = await cluster.prism.create(name="web")
        agent = cluster.agents["one"]
        await web.files.write("/opt/file", "original")
        # The fork waits for a node, so its snapshot must stay although nobody asks for it.
        program = (
            "from prism_client import Sandbox; "
            "web = Sandbox.connect('web'); "
            "web.fork(name='late', node_selector={'n': 'two'}, wait_for_node=True)"
        )
        environment = {**programs.environment(), "PRISM_API": cluster.control.api}
        with subprocess.Popen([sys.executable, "-c", program], env=environment) as client:  # noqa: ASYNC220
            try:
                wait_for("it is committed", lambda: len(cluster.control.list_all()) == 2)
            finally:
                client.send_signal(signal.SIGKILL)
        (needed,) = snapshots(tmp_path)
        # This call ends between the copy and the commit.
        with holding(agent):
            call = cluster.control.sandboxes.ForkSandbox.future(ForkSandboxRequest(sandbox="web"))
            wait_until_held(agent)
            call.cancel()
        wait_for("only the needed one stays", lambda: snapshots(tmp_path) == [needed])

        async with cluster.run_agents(names=["two"]):
            late = await cluster.prism.connect("late")
            await until_result(late.info, lambda info: info.state == "READY")
            assert await late.files.read("/opt/file") == "original"
            wait_for("both nodes remove it", lambda: not snapshots(tmp_path))


async def test_a_new_leader_finishes_forks_and_removes_the_snapshots_of_the_old_one(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 3, agents=["one"], agent_prelude=PRELUDE) as cluster:
        web = await cluster.prism.create(name="web")
        control = cluster.control
        sums = await web.exec("head -c 10M /dev/urandom > /opt/f; md5sum /opt/f", check=True)
        waiting = {"sandbox": "web", "request_id": "once", "spec": {"node_selector": {"n": "no"}}}
        (pending,) = control.call("ForkSandbox", **waiting).sandboxes
        (needed,) = snapshots(tmp_path)

        def kill_leader() -> None:
            wait_until_held(cluster.agents["one"])
            cluster.leader().kill()

        with holding(cluster.agents["one"]):
            forking = asyncio.gather(web.fork(2))
            await asyncio.to_thread(kill_leader)
        (forks,) = await forking
        for fork in forks:
            assert (await fork.exec("md5sum /opt/f")).stdout == sums.stdout
        assert [each.id for each in control.call("ForkSandbox", **waiting).sandboxes] == [
            pending.id
        ]
        assert len(control.list_all()) == 4
        wait_for("only the needed one stays", lambda: snapshots(tmp_path) == [needed])
        control.call("DeleteSandbox", sandbox=pending.id)
        wait_for("it is removed", lambda: not snapshots(tmp_path))
