"""Sandboxes that their idle timeout stops or pauses, and the calls that wake them."""

import asyncio
import hashlib
import random
import time
from datetime import UTC, datetime
from typing import Any, Literal, TypeAlias

import pytest

from prism_client import AsyncPrism, AsyncSandbox, SandboxInfo, WrongStateError
from tests.rigs.gateway import GatewayClient
from tests.rigs.shared import Project
from tests.rigs.waiting import until_result

OnIdle: TypeAlias = Literal["stop", "pause"]

ASLEEP = {"stop": "STOPPED", "pause": "PAUSED"}
#: It listens late, so that a connection which wakes the sandbox must wait for it.
SERVER = ["sh", "-c", "sleep 0.3; exec python3 -m http.server 3000 -d /workspace"]
#: Returns each digit that it gets, after that many seconds.
SLOW_ECHO = """
import socketserver, time
class Echo(socketserver.BaseRequestHandler):
    def handle(self):
        while digit := self.request.recv(1):
            time.sleep(int(digit))
            self.request.send(digit)
socketserver.ThreadingTCPServer(("", 3000), Echo).serve_forever()
"""
both = pytest.mark.parametrize("on_idle", ["stop", "pause"])


async def asleep(box: AsyncSandbox, on_idle: OnIdle) -> SandboxInfo:
    await until_result(box.info, lambda it: it.state == ASLEEP[on_idle])
    return await box.info()


@both
async def test_servers_are_no_activity_and_each_kind_of_call_wakes(
    project: Project, prism: AsyncPrism, on_idle: OnIdle
) -> None:
    box = await prism.create(idle_timeout=0.5, on_idle=on_idle, start_command=["sleep", "900"])
    (await box.start_exec("sleep 901")).disconnect()
    assert (await asleep(box, on_idle)).reason == "IDLE_TIMEOUT"
    await box.files.write("/workspace/a", "kept")
    await asleep(box, on_idle)
    before = datetime.now(UTC)
    assert await box.files.read("/workspace/a") == "kept"
    info = await asleep(box, on_idle)
    assert info.last_activity_time is not None
    assert before < info.last_activity_time
    assert (datetime.now(UTC) - info.last_activity_time).total_seconds() >= 0.49
    assert "Last activity" in await asyncio.to_thread(project.run, f"sandbox info {box.id}")
    # The command is longer than the timeout.
    script = "sleep 1; cat /proc/[0-9]*/cmdline"
    programs = await asyncio.to_thread(project.run, f"exec {box.id} -- sh -c '{script}'")
    assert "sleep\x00900" in programs
    assert ("sleep\x00901" in programs) == (on_idle == "pause")


@both
async def test_calls_do_not_wake_what_the_owner_has_stopped_or_paused(
    prism: AsyncPrism, on_idle: OnIdle
) -> None:
    box = await prism.create(idle_timeout=0.5, on_idle=on_idle)
    await asleep(box, on_idle)
    await (box.stop() if on_idle == "stop" else box.pause())
    with pytest.raises(WrongStateError):
        await box.exec("true")
    assert (await box.info()).state == ASLEEP[on_idle]
    await box.start()
    await asleep(box, on_idle)
    await box.start()
    await asleep(box, on_idle)
    await box.exec("true", check=True)


@both
@pytest.mark.parametrize("on_node_loss", ["lost", "restore"])
@pytest.mark.parametrize("is_direct", [True, False])
async def test_calls_that_race_with_the_idle_timeout_run_once(
    prism: AsyncPrism,
    monkeypatch: pytest.MonkeyPatch,
    on_idle: OnIdle,
    on_node_loss: Any,
    is_direct: bool,
) -> None:
    if not is_direct:
        monkeypatch.setattr("prism_client.aio.routing.direct_sandbox", lambda _: "")
    timeout_s = 0.2
    box = await prism.create(idle_timeout=timeout_s, on_idle=on_idle, on_node_loss=on_node_loss)
    data = random.randbytes(3_000_000)  # more than a control node or a client keeps for a retry
    for number, offset_s in enumerate((-0.01, 0.0, 0.003, 0.01, 0.03, 0.1)):
        await asyncio.sleep(timeout_s + offset_s)  # aim at the moment of the timeout
        await asyncio.gather(
            *(box.exec(f"echo {number}{it} >> /workspace/log", check=True) for it in "ab")
        )
        await asyncio.sleep(timeout_s + offset_s)  # the same
        await box.files.write(f"/workspace/{number}", data)
        await asyncio.sleep(timeout_s + offset_s)  # the same
        await box.files.move(f"/workspace/{number}", f"/workspace/{number}.bin")
    await asleep(box, on_idle)
    lines = (await box.files.read("/workspace/log")).split()
    assert sorted(lines) == [f"{number}{it}" for number in range(6) for it in "ab"]
    digests = (await box.exec("sha256sum /workspace/*.bin")).stdout.split()[::2]
    assert digests == [hashlib.sha256(data).hexdigest()] * 6


@both
def test_a_client_without_retries_loses_no_call(project: Project, on_idle: OnIdle) -> None:
    timeout_s = 0.2
    with (
        project.blocking_client() as prism,
        prism.create(idle_timeout=timeout_s, on_idle=on_idle) as box,
    ):
        box.files.write("/workspace/0", "")
        for number in range(10):
            time.sleep(timeout_s + 0.002 * number)  # aim at the time before the node's report
            old = f"/workspace/{number}"
            new = f"/workspace/{number + 1}"
            project.call("MoveFile", sandbox=box.id, source_path=old, target_path=new)
        assert [it.name for it in box.files.list("/workspace")] == ["10"]


@both
async def test_requests_to_a_port_wake_and_wait_for_the_server(
    gateway_project: Project, gateway: GatewayClient, on_idle: OnIdle
) -> None:
    async with (
        gateway_project.client() as prism,
        await prism.create(idle_timeout=3, on_idle=on_idle, start_command=SERVER) as box,
    ):
        await box.files.write("/workspace/a", "kept")
        await box.exec("until grep -q :0BB8 /proc/net/tcp*; do sleep 0.05; done", check=True)
        await asleep(box, on_idle)
        headers = {"Host": f"3000-{box.id}.localhost"}
        answer = await asyncio.to_thread(gateway.request, "GET", "/a", headers=headers)
        assert answer.body == b"kept"


@both
async def test_only_a_connection_with_traffic_or_an_open_request_is_activity(
    prism: AsyncPrism, on_idle: OnIdle
) -> None:
    box = await prism.create(start_command=["python3", "-c", SLOW_ECHO], ready_check=3000)
    async with box.forward(3000) as address:
        host, port = address.split(":")

        async def ask(delay_s: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
            reader, writer = await asyncio.open_connection(host, int(port))
            writer.write(b"%d" % delay_s)
            assert await reader.read(1) == b"%d" % delay_s
            return reader, writer

        reader, silent = await ask(0)
        await box.update(idle_timeout=1, on_idle=on_idle)
        await asleep(box, on_idle)
        with pytest.raises(ConnectionResetError):
            await reader.read(1)
        _, slow = await ask(2)
        await asleep(box, on_idle)
        silent.close()
        slow.close()


@both
async def test_a_sandbox_still_wakes_after_a_change_of_on_idle(
    gateway_project: Project, gateway: GatewayClient, on_idle: OnIdle
) -> None:
    async with (
        gateway_project.client() as prism,
        await prism.create(idle_timeout=0.5, on_idle=on_idle) as box,
    ):
        await asleep(box, on_idle)
        url = ("sandbox", "url", box.id, "3000")
        await asyncio.to_thread(
            gateway_project.prismctl, *url, status=0, PRISM_GATEWAY=f"http://{gateway.address}"
        )
        assert gateway_project.call("GetSandbox", sandbox=box.id).epoch == 1
        await box.update(idle_timeout="1h", on_idle="delete")
        await box.files.write("/workspace/a", "")
        await box.exec("test -e /workspace/a", check=True)


async def test_start_makes_a_sandbox_run_from_each_state(
    project: Project, prism: AsyncPrism
) -> None:
    box = await prism.create()
    await box.exec("true")
    before = datetime.now(UTC)
    await box.exec("trap '' TERM; sleep 900 >/dev/null 2>&1 &")
    used = (await box.info()).last_activity_time
    assert used is not None
    assert used > before
    await box.start()
    await box.pause()
    await box.start()
    assert project.call("GetSandbox", sandbox=box.id).epoch == 1
    project.call("StopSandbox", sandbox=box.id, grace_period={"seconds": 1})
    await asyncio.gather(box.start(), box.start())
    assert project.call("GetSandbox", sandbox=box.id).epoch == 2
    await box.exec("true", check=True)


async def test_a_start_command_still_prevents_the_deletion(prism: AsyncPrism) -> None:
    kept = await prism.create(idle_timeout=1, start_command=["sleep", "900"])
    await kept.exec("true")
    other = await prism.create(idle_timeout=2, on_idle="stop")
    await asleep(other, "stop")
    assert (await kept.info()).state == "READY"
