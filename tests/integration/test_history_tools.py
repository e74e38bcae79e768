"""Histories through prismctl, ssh, compose, MCP, E2B's API and Docker's API."""

import asyncio
import json
import shlex
import sys
from pathlib import Path

import pytest

from prism_client import AsyncPrism
from prism_client.aio.connection import Connection
from prism_client.config import load_config
from prism_client.integrations.mcp.tools import Tools, expose_at_gateway
from tests import needs
from tests.integration.ssh_clients import Ssh
from tests.rigs.cluster import Cluster
from tests.rigs.gateway import run_gateway
from tests.rigs.programs import environment, run_program
from tests.rigs.saved_images import BASE, archive
from tests.rigs.waiting import wait_for

pytestmark = needs.sandboxes

_WITH_DOCKER = f"""
import docker
container = docker.from_env().containers.run("{BASE}", "sleep 1000", detach=True, name="box")
container.top()
container.exec_run(["sh", "-c", "echo a > /a"])
"""


async def commands(prism: AsyncPrism, sandbox: str) -> list[str]:
    return [each.command for each in await prism.history(sandbox) if each.command]


async def test_prismctl_shows_exports_and_removes_the_steps_of_a_project(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        run = cluster.run
        run("project update default --history 7d")
        assert "kept for 7d" in run("project info default")
        run("create rollout --label run=7")
        run("create unseen --history 0")
        assert "kept for 7d" in run("sandbox info rollout")
        sandbox = await cluster.prism.connect("rollout")
        await sandbox.files.write("main.py", "one\n")
        await sandbox.exec(r"echo two > main.py; printf '\033[2Jbroken\n'; exit 3")
        await sandbox.exec("true")
        assert "still exists" in run("history rm rollout", 1)
        assert "there is no history" in run("history unseen", 1)
        run("rm -f rollout")

        print(listed := run("history rollout"))
        *rows, warning = [line.split() for line in listed.splitlines()[1:]]
        assert "there is no other node" in " ".join(warning)
        assert [row[0] for row in rows] == ["0", "1", "2", "3", "4"]
        assert rows[2][3] == "3"
        assert rows[2][5:8] == ["main.py", "echo", "two"]
        print(shown := run("history rollout 2"))
        assert "\n  \\x1b[2Jbroken\n" in shown
        assert "\n  -one\n  +two\n" in shown
        found = run("history rollout --search main.py -o name").split()
        assert run(f"snapshot cat {found[0]} /workspace/main.py") == "one\n"
        exported = [*map(json.loads, run("history export --label run=7").splitlines())]
        assert [it["exit_code"] for it in exported if it["kind"] == "command"] == [3, 0]
        print(run("history ls"), run("history info rollout"))
        assert run("history ls -o name").partition("prismctl:")[0] == f"{sandbox.id}\n"
        run("history rm rollout")
        assert run("history ls -o name") == ""


@needs.programs("scp")
async def test_each_tool_tells_what_a_recovery_has_lost(tmp_path: Path) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        run = cluster.run
        ssh = Ssh(tmp_path, cluster.control.api)
        (file := tmp_path / "file").write_text("data")
        run("create web --on-node-loss restore")
        run(f"cp {file} web:kept")

        def move() -> None:
            run("exec web touch /dev/shm/lost")
            node = cluster.control.call("GetSandbox", sandbox="web").node_name
            assert "stopping" not in run(f"node drain {node} --wait")
            run(f"node uncordon {node}")

        def check(said: str) -> None:
            print(said)
            assert "in memory are gone: `/dev/shm/lost`" in said

        for line, status in (("exec web touch a", 125), (f"cp {file} web:a", 1)):
            move()
            check(run(line, status))
        for words in (("ssh", "web.prism", "touch a"), ("scp", str(file), "web.prism:a")):
            move()
            status, _, said = await ssh.run(*words)
            assert status
            check(said)
        assert run("exec web ls") == "kept\n"
        assert run("exec web ls /a", 2)
        assert "gone back to step" in run("sandbox info web")
        print(listed := run("history web"))
        assert listed.count("went on from step") == 4

        run("sandbox snapshot web --name ready")
        run("rm -f web")
        with run_gateway(cluster.control.api) as gateway:
            made = gateway.create(templateID="ready")  # with the options of the snapshot
            made.run("touch /dev/shm/lost")
            node = cluster.control.call("GetSandbox", sandbox=made.id).node_name
            run(f"node drain {node} --wait")
            (end,) = made.stream("process.Process/Start", process={"cmd": "true"})
            assert end["error"]["code"] == "failed_precondition"
            assert "in memory are gone" in end["error"]["message"]
            assert made.run("cat /workspace/kept") == (0, "data")


async def test_tools_record_the_commands_of_their_users_and_not_their_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        prism = cluster.prism
        api = cluster.control.api
        cluster.run(f"image import {archive(tmp_path, 'v1')} {BASE}")

        with run_gateway(api, "--e2b-history=1h") as gateway:
            made = gateway.create()
            made.run("echo a > a")
            for path in ("b", "/etc/c"):  # only root may write the second one
                assert (
                    gateway.request("POST", f"/files?path={path}", b"1", made.headers()).status
                    < 300
                )
        # The first step adds E2B's user.
        wanted = ["upload /", "echo a > a", "write /home/user/b", "write /etc/c"]
        assert await commands(prism, made.id) == wanted

        line = f"-m prism_cli --api={api} docker --history 1h --label tool=docker --"
        argv = [sys.executable, *shlex.split(line), sys.executable, "-c", _WITH_DOCKER]
        await asyncio.to_thread(run_program, *argv, env=environment())
        wait_for("its history", lambda: cluster.run("history ls -l tool=docker -o name"))
        (container,) = await prism.histories.list(labels={"tool": "docker"})
        assert (await commands(prism, container.sandbox_id))[0] == "echo a > /a"

        monkeypatch.setenv("PRISM_HISTORY", "1h")
        connection = Connection(load_config(api))
        tools = Tools(lambda: connection, expose_at_gateway)
        name = (await tools.create_sandbox()).split()[2]
        await tools.run_code(name, "echo $((6 * 7))", "bash")
        await connection.close()
        assert await commands(prism, name) == ["echo $((6 * 7))"]

        # A service is built, has a command that never ends, and a health check.
        cluster.run("project update default --history 1h")
        (project := tmp_path / "project").mkdir()
        (project / "Dockerfile").write_text(f"FROM {BASE}\nRUN touch /built\n")
        service = {"build": ".", "command": "sleep 1000", "healthcheck": {"test": "test -e /built"}}
        (project / "compose.yaml").write_text(json.dumps({"services": {"main": service}}))
        async with prism.compose(project / "compose.yaml") as services:
            await services["main"].exec("touch /a")
            steps = (await services["main"].history())[1:]
            assert [(it.command, it.overlaps) for it in steps] == [("touch /a", False)]
        wait_for("the end", lambda: "[deleted]" in cluster.run(f"history {services['main'].id}"))
        assert (await prism.histories.get(services["main"].id)).last_exit_code == 0
        assert len(await prism.histories.list()) == 4  # none is that of the build
