"""Devices in a real cluster, through prismctl and the SDK."""

import json
from pathlib import Path

from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.waiting import wait_for

pytestmark = needs.root
KIND = "test.local/full"


async def test_a_sandbox_waits_for_the_device_of_another(tmp_path: Path) -> None:
    node = {"path": "/dev/test", "hostPath": "/dev/full"}
    device = {"name": "0", "containerEdits": {"deviceNodes": [node]}}
    (tmp_path / "test.json").write_text(json.dumps({"kind": KIND, "devices": [device]}))
    async with Cluster(
        tmp_path, agents=["one"], agent_flags=[f"--cdi-spec-dir={tmp_path}"]
    ) as cluster:
        first = await cluster.prism.create(devices={KIND: 1})
        assert f"1/1 {KIND} allocated" in cluster.run("node info one")
        cluster.run(f"create second --device {KIND} --no-wait")
        reason = f"needs 1 {KIND}, 0 of 1 free"
        wait_for("the reason", lambda: reason in cluster.run("sandbox info second"))
        await first.delete()
        # A command does not wait for a sandbox that has no node yet.
        wait_for("its start", lambda: "READY" in cluster.run("sandbox info second"))
        assert cluster.run("exec second stat -c %F /dev/test") == "character special file\n"
