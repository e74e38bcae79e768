"""Reverse forwards, and steps that programs mark (docs/guides/coding-agents.md)."""

import asyncio
import contextlib
import os
import resource
import sys
import time
from pathlib import Path

import pytest

from prism_client import AsyncPrism, AsyncSandbox
from tests import needs
from tests.integration.reverse_forwards import ASK, upper_case_server
from tests.rigs.cluster import Cluster
from tests.rigs.preludes import short_lease
from tests.rigs.programs import environment
from tests.rigs.shared import Project
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes

#: More connections than a sandbox may have, and each gets answers before its end.
_MANY = """
import socket
files = [socket.create_connection(("127.0.0.1", 8000)).makefile("rwb", 0) for _ in range(140)]
for group in files[:100], files[100:]:
    for number, each in [*enumerate(group)] * 2:
        each.write(b"a%d\\n" % number)
        assert each.readline() == b"A%d\\n" % number
    for each in group:
        each.close()
"""
_MARK = "curl -s 127.0.0.1:7000"


async def _ask(sandbox: AsyncSandbox) -> str:
    return (await sandbox.exec(ASK)).stdout


async def _check_streams(prism: AsyncPrism, runtime: str) -> None:
    async with upper_case_server() as to:
        sandbox = await prism.create(history="1h", mark_port=7000, runtime=runtime)
        async with sandbox.reverse_forward(8000, to=to):
            await sandbox.exec(["python3", "-c", _MANY], check=True)
            await sandbox.restore(await sandbox.snapshot())
            assert await _ask(sandbox) == "HELLO\n"
            if needs.cgroups.is_met:
                await sandbox.pause()
                await sandbox.resume()
                assert await _ask(sandbox) == "HELLO\n"
            (fork,) = await sandbox.fork(1)
            assert await _ask(fork) == ""
            for each in (sandbox, fork):
                assert "step" in (await each.exec(f"{_MARK} -d a")).stdout
        assert await _ask(sandbox) == ""
        async with sandbox.reverse_forward(8001, to="127.0.0.1:1"):
            assert (await sandbox.exec("curl 127.0.0.1:8001")).exit_code


async def test_a_reverse_forward_streams_and_stays_open(prism: AsyncPrism) -> None:
    await _check_streams(prism, "namespaces")


@pytest.mark.parametrize("runtime", ["vm"] if os.getenv("PRISM_TEST_VM") else ["gvisor"])
async def test_a_reverse_forward_streams_in_other_runtimes(
    tmp_path: Path, runtime: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if runtime == "gvisor":  # through the control node
        monkeypatch.setattr("prism_client.aio.routing.direct_sandbox", lambda _: "")
    flags = [f"--runtime={needs.runtime(runtime)}"]
    async with Cluster(tmp_path, 1, "--copies=1", agents=["one"], agent_flags=flags) as cluster:
        await _check_streams(cluster.prism, runtime)


async def test_idle_connections_leave_descriptors_for_the_client_and_other_sandboxes(
    prism: AsyncPrism, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    flood = "for n in {1..100}; do exec {fd}<>/dev/tcp/127.0.0.1/8000; done; sleep 1d"
    async with (
        upper_case_server() as to,
        contextlib.AsyncExitStack() as stack,
    ):
        monkeypatch.setattr(resource, "getrlimit", lambda _: (60, 60))
        sandboxes = [await prism.create() for _ in range(4)]
        for each in sandboxes:
            await stack.enter_async_context(each.reverse_forward(8000, to=to))
            assert await _ask(each) == "HELLO\n"
        before = len(os.listdir("/proc/self/fd"))
        for each in sandboxes[1:]:
            await stack.enter_async_context(each.start_exec(flood, bash=True))
        await asyncio.to_thread(
            wait_for, "the warnings", lambda: caplog.text.count("ulimit -n") == 3
        )
        assert await _ask(sandboxes[0]) == "HELLO\n"
        assert len(os.listdir("/proc/self/fd")) - before < 60


async def test_a_reverse_forward_follows_its_sandbox(tmp_path: Path, slack: int) -> None:
    lease = short_lease(4 * slack)
    async with (
        Cluster(tmp_path, prelude=lease, agents=["one", "two"]) as cluster,
        upper_case_server() as to,
    ):
        sandbox = await cluster.prism.create(on_node_loss="restore", mark_port=7000)
        async with sandbox.reverse_forward(8000, to=to):
            await cluster.agents[(await sandbox.info()).node].kill()
            await sandbox.files.list(".")
            assert await _ask(sandbox) == "HELLO\n"
            assert "step" in (await sandbox.exec(f"{_MARK} -d a")).stdout


async def test_prismctl_forwards_through_a_restart_until_the_sandbox_is_gone(
    tmp_path: Path,
) -> None:
    async with (
        Cluster(tmp_path, 1, "--copies=1", agents=["one"]) as cluster,
        upper_case_server() as to,
    ):
        sandbox = await cluster.prism.create(name="a", history="1h", mark_port=7000)
        process = await asyncio.create_subprocess_exec(  # noqa: TID251
            sys.executable,
            "-m",
            "prism_cli",
            f"--api={cluster.control.api}",
            "sandbox",
            "forward",
            "a",
            "-R",
            f"8000:{to}",
            stdout=asyncio.subprocess.PIPE,
            env=environment(),
        )
        try:
            assert process.stdout is not None
            assert await process.stdout.readline() == f"localhost:{to} <- a:8000\n".encode()
            assert await _ask(sandbox) == "HELLO\n"
            await cluster.agents["one"].kill()
            await cluster.agents["one"].start()
            await sandbox.exec(f"until {ASK} | grep HELLO && {_MARK} -d a; do sleep 0.1; done")
            await sandbox.delete()
            assert await process.wait() == 1
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate()


async def test_marks_are_claims_with_their_own_files_and_have_limits(
    prism: AsyncPrism, project: Project
) -> None:
    await prism.secrets.create("KEY", "a-secret-value")
    sandbox = await prism.create(history="1h", mark_port=7000, secrets=["KEY"], disk="64Mi")
    began_s = time.monotonic()
    result = await sandbox.exec(f"""
        touch a; {_MARK} -d "made a with $KEY"
        touch b; {_MARK} -d '{{"tool_name": "Write", "tool_input": {{"path": "b", "n": 1}}}}'
        yes [ | head -c 900K | {_MARK} --data-binary @-
        touch c; {_MARK}""")
    assert time.monotonic() - began_s >= 0.29
    assert result.stdout.startswith('{"step":1}\n{"step":2}\n{"step":3}\n{"error":')
    steps = (await sandbox.history())[1:]
    assert [(it.kind, it.changed_paths, it.overlaps) for it in steps] == [
        ("mark", ["/workspace/a"], False),
        ("mark", ["/workspace/b"], False),
        ("mark", [], False),
        ("command", ["/workspace/c"], True),
    ]
    assert [it.command for it in steps[:2]] == ["made a with ***", "Write path=b n=1"]
    assert project.run(f"history {sandbox.id}").count("claimed") == 3

    fill = f"head -c 33M /dev/urandom > a; {_MARK} -d a -o /dev/null -w '%{{http_code}} ';"
    assert (await sandbox.exec(fill * 3)).stdout == "200 200 429 "
