"""Calls to a sandbox whose node does not answer, through each front end (docs/histories.md)."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.gateway import run_gateway
from tests.rigs.preludes import short_lease

pytestmark = needs.sandboxes


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_calls_wait_for_the_recovery_and_succeed(
    tmp_path: Path, slack: int, fault: int
) -> None:
    lease = short_lease(6 * slack)
    async with Cluster(tmp_path, prelude=lease, agents=["one", "two"]) as cluster:
        with run_gateway(cluster.control.api) as gateway:
            async with cluster.prism.create(on_node_loss="restore") as template:
                await template.snapshot("restorable")
            e2b = gateway.create(templateID="restorable")
            sandbox = await cluster.prism.connect(e2b.id)
            await sandbox.files.write("/tmp/a", "1")
            rest = f"/v1/sandboxes/{sandbox.id}"
            large = bytes(8 << 20)
            requests = {
                "E2B read": ("GET", "/files?path=/tmp/a", None, e2b.headers()),
                "E2B write": ("POST", "/files?path=/tmp/b", b"2", e2b.headers()),
                "REST read": ("GET", f"{rest}/files?path=/tmp/a"),
                "REST write": ("PUT", f"{rest}/files?path=/tmp/c", b"2"),
                # Docker's API makes the same call for `docker cp`.
                "REST archive": ("GET", f"{rest}/archive?path=/tmp"),
            }
            agent = cluster.agents[(await sandbox.info()).node]
            os.kill(agent.pid, fault)
            calls = {
                "write": sandbox.files.write("/large", large),
                "read": sandbox.files.read("/tmp/a"),
                "stat": sandbox.files.stat("/tmp/a"),
                "exec": sandbox.exec("true"),
            } | {name: asyncio.to_thread(gateway.request, *it) for name, it in requests.items()}
            results = await asyncio.gather(*calls.values(), return_exceptions=True)
            await agent.kill()
            wrong = {
                name: result
                for name, result in zip(calls, results, strict=True)
                if isinstance(result, Exception) or getattr(result, "status", 200) != 200
            }
            assert not wrong, str(wrong)
            assert (await sandbox.exec("cat /tmp/[abc]")).stdout == "122"
            assert await sandbox.files.read_bytes("/large") == large


async def test_only_a_restorable_sandbox_waits_for_its_agent_and_no_error_has_an_address(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        plain = await cluster.prism.create()
        restorable = await cluster.prism.create(on_node_loss="restore")
        # A create returns before the start is reported. Until then, a call waits for that report.
        for sandbox in (plain, restorable):
            assert (await sandbox.info()).state == "READY"
        with run_gateway(cluster.control.api) as gateway:
            await cluster.agents["one"].kill()
            for path in (
                f"/v1/sandboxes/{plain.id}/files?path=a",
                f"/v1/sandboxes/{restorable.id}/files:stat?path=a",
                "/v1/nodes/one/health",
            ):
                answer = gateway.request("GET", path, headers={"Prism-Timeout": "3"})
                assert answer.json["error"]["reason"] == "NODE_UNREACHABLE"
                assert b"127.0.0.1" not in answer.body
            path = f"/v1/sandboxes/{restorable.id}/files?path=a"
            await asyncio.gather(
                asyncio.to_thread(gateway.request, "PUT", path, b"1"), cluster.agents["one"].start()
            )
            assert await restorable.files.read("a") == "1"
            cluster.control.kill()
            for _ in range(2):  # a connection that breaks, and one that cannot be opened
                answer = gateway.request("GET", "/v1/nodes", headers={"Prism-Timeout": "1"})
                assert answer.status >= 500
                assert b"127.0.0.1" not in answer.body
