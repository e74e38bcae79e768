"""What the loss of a node does to cells, and to paused sandboxes of E2B's API."""

import asyncio
import json
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import Any

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.watching import watch
from prism_gateway.e2b.lifecycle import is_paused
from tests import needs
from tests.integration.node_loss.rounds import RESTORES
from tests.rigs import faults
from tests.rigs.gateway import Answer, E2BSandbox, run_gateway
from tests.rigs.node_loss import run_lab
from tests.rigs.waiting import until_result, wait_for

pytestmark = [needs.sandboxes, needs.cgroups]


def send_cell(sandbox: E2BSandbox, code: str) -> Answer:
    return sandbox.gateway.request("POST", "/execute", {"code": code}, sandbox.headers(49999))


def run_cell(sandbox: E2BSandbox, code: str) -> dict[str, Any]:
    """Return the last event of each type."""
    answer = send_cell(sandbox, code)
    assert answer.status == 200, answer.body
    return {event["type"]: event for event in map(json.loads, answer.body.splitlines())}


async def test_the_files_of_a_cell_and_of_a_pause_outlive_the_node(
    tmp_path: Path, slack: int
) -> None:
    async with run_lab(tmp_path, slack) as lab:
        with run_gateway(lab.control.api, prelude=RESTORES) as gateway:
            running = gateway.create()
            paused = gateway.create()
            assert "error" not in run_cell(running, "x = 1; open('cell', 'w').write('42')")
            # Requests to a port are no steps, so only the pause can protect this file.
            paused.run("python3 -m http.server 8000 >/dev/null 2>log &")
            request = partial(gateway.request, "GET", "/?seen", headers=paused.headers(8000))
            wait_for("the server", lambda: request().status == 200)
            assert gateway.api("POST", f"/sandboxes/{paused.id}/pause", {}).status == 204
            await lab.strike("kill")

            report = await asyncio.to_thread(send_cell, running, "1")
            assert "variables of earlier cells are lost" in report.json["message"]
            assert "server.py" not in report.json["message"]
            events = run_cell(running, "open('cell').read()")
            assert events["result"]["text"] == "42"
            assert "interpreter was restarted" in events["stderr"]["text"]
            assert "stderr" not in run_cell(running, "1")

            assert gateway.api("POST", f"/sandboxes/{paused.id}/connect", {}).status in (200, 201)
            read = partial(gateway.request, "GET", "/files?path=log", headers=paused.headers())
            assert b"was restarted" in read().body
            assert b"/?seen" in read().body


async def test_a_paused_sandbox_counts_as_paused_on_its_whole_way_to_another_node(
    tmp_path: Path, slack: int
) -> None:
    async with run_lab(tmp_path, slack) as lab:
        with run_gateway(lab.control.api, prelude=RESTORES) as gateway:
            paused = gateway.create()
            path = f"/sandboxes/{paused.id}"
            assert gateway.api("POST", f"{path}/pause", {}).status == 204
            before = await lab.call("GetSandbox", sandbox=paused.id)
            await lab.strike("drain")
            request = pb.WatchSandboxesRequest(sandbox=before.id, revision=before.revision)
            async with aclosing(watch(lab.connection, request)) as changes:
                async for seen in changes:
                    assert is_paused(seen), seen
                    if seen.epoch > before.epoch and seen.state == pb.SANDBOX_STATE_PAUSED:
                        break
            assert gateway.api("POST", f"{path}/connect", {}).status == 201
            after = await lab.call("GetSandbox", sandbox=paused.id)
            assert not is_paused(after)
            assert after.HasField("expire_time")


async def test_a_sandbox_whose_node_is_away_is_never_not_found(tmp_path: Path, slack: int) -> None:
    async with run_lab(tmp_path, slack) as lab:
        with run_gateway(lab.control.api) as gateway:
            paused = gateway.create()
            running = gateway.create()
            run_cell(paused, "x = 42")
            assert gateway.api("POST", f"/sandboxes/{paused.id}/pause", {}).status == 204
            connect = partial(gateway.api, "POST", f"/sandboxes/{paused.id}/connect", {})
            async with faults.agent_killed(lab.agents["one"]):
                get = partial(lab.call, "GetSandbox", sandbox=paused.id)
                await until_result(get, lambda it: it.state == pb.SANDBOX_STATE_LOST)
                for answer in (
                    connect(),
                    send_cell(running, "1"),
                    running.call("process.Process/List"),
                    gateway.request("GET", "/health", headers=running.headers()),
                    gateway.request("GET", "/files?path=a", headers=running.headers()),
                ):
                    assert answer.status == 503, answer.body
                    assert "when the node is back" in answer.json["message"]
                [end] = running.stream("process.Process/Start", process={"cmd": "true"})
                assert "when the node is back" in end["error"]["message"]
                listed = gateway.api("GET", "/v2/sandboxes?order=asc").json
                assert [it["state"] for it in listed] == ["paused", "running"]
                assert gateway.api("GET", f"/sandboxes/{paused.id}").json["state"] == "paused"
                assert gateway.api("DELETE", f"/sandboxes/{running.id}").status == 204
                assert gateway.api("GET", f"/sandboxes/{running.id}").status == 404
            await until_result(get, lambda it: it.state == pb.SANDBOX_STATE_PAUSED)
            assert connect().status == 201
            assert run_cell(paused, "x")["result"]["text"] == "42"
