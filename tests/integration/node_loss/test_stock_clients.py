"""What E2B's own package and Docker's own CLI show when a node is lost."""

import asyncio
import importlib.util
from functools import partial
from pathlib import Path

import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from tests import needs
from tests.integration.node_loss.front_ends import E2bPackage, docker
from tests.integration.node_loss.rounds import (
    FRONT_END_CASES,
    RESTORES,
    begin_models,
    run_engine,
    run_round,
)
from tests.rigs.gateway import run_gateway
from tests.rigs.node_loss import reached, run_lab
from tests.rigs.saved_images import BASE
from tests.rigs.waiting import until, until_result

pytestmark = needs.sandboxes

_needs_e2b = needs.Need(
    "the package e2b", lambda: importlib.util.find_spec("e2b"), "make install-dev"
)


@_needs_e2b
@needs.cgroups
async def test_the_package_of_e2b_keeps_the_contract(tmp_path: Path, slack: int) -> None:
    import e2b

    async with run_lab(tmp_path, slack) as lab:
        with run_gateway(lab.control.api, prelude=RESTORES) as gateway:
            options = {
                "api_url": f"http://{gateway.address}/e2b",
                "sandbox_url": f"http://{gateway.address}",
                "api_key": "e2b_00",
                "request_timeout": 600,
            }

            async def create() -> e2b.AsyncSandbox:
                return await e2b.AsyncSandbox.create(timeout=3600, **options)

            models = await begin_models([E2bPackage(await create()) for _ in FRONT_END_CASES])
            server = await create()
            await server.commands.run("sleep 600 >/dev/null 2>&1 &")
            worker = await create()
            await worker.commands.run("seq 50 | xargs -n1 true")  # the next node has lower pids
            command = await worker.commands.run("sleep 601", background=True, timeout=0)
            await run_round(lab, "kill", models, iter(FRONT_END_CASES))

            with pytest.raises(e2b.SandboxException, match=r"was restarted.*sleep 600"):
                await server.commands.run("true")
            await server.commands.run("true")

            async def is_repeated() -> bool:
                (supervisor,) = lab.agents["two"].supervised(worker.sandbox_id)
                return any(it.name() == "sleep" for it in psutil.Process(supervisor).children())

            await until(is_repeated)  # an earlier call would make the command a loss
            assert [it.pid for it in await worker.commands.list()] == [command.pid]
            assert await command.kill()
            with pytest.raises(e2b.CommandExitException):
                await command.wait()

            # No node has room now, so the sandboxes stay on their way.
            await lab.call("DrainNode", node="two")
            get = partial(lab.call, "GetSandbox", sandbox=server.sandbox_id)
            await until_result(get, lambda it: it.state != pb.SANDBOX_STATE_READY)
            pausing = lab.begin(server.pause())
            listed = await e2b.AsyncSandbox.list(**options).next_items()
            assert server.sandbox_id in [it.sandbox_id for it in listed]
            assert await server.is_running()
            await lab.call("UncordonNode", node="one")
            await pausing
            assert (await get()).state == pb.SANDBOX_STATE_PAUSED


@needs.programs("docker")
async def test_docker_shows_a_loss_and_a_second_start(tmp_path: Path, slack: int) -> None:
    (shared := tmp_path / "shared").mkdir()
    server = "sh", "-c", "sleep 600 >/dev/null 2>&1 &"
    async with run_lab(tmp_path, slack) as lab:
        with run_engine(lab.control.api, tmp_path) as host:
            run = partial(docker, host)
            idle = (await run("run", "-d", BASE, "sleep", "1000")).stdout[:12]
            started = await run("run", "-d", "-v", f"{shared}:/shared", BASE, "sleep", "1000")
            bound = await lab.prism.connect(started.stdout[:12])
            for each in (idle, bound.name):
                await run("exec", each, *server)
            ran = lab.hold(bound.id, "ran")
            call = lab.begin(run("exec", bound.name, "true", status=255))
            await reached(ran, call)
            # The next call that arrives copies the files back, and so meets the loss.
            arrived = lab.hold(bound.id, "arrived")
            ran.unlink()
            await reached(arrived, call)
            doomed = await lab.prism.connect(
                (await run("run", "-d", BASE, "sleep", "1000")).stdout[:12]
            )
            restarting = lab.hold(doomed.id, "requested", node=1)
            await lab.strike("kill")
            for done in (await call, await run("exec", idle, "true", status=255)):
                assert done.stdout == ""
                assert "sleep 600" in done.stderr
            await run("exec", bound.name, "touch", "/shared/a")
            assert (shared / "a").exists()
            await until_result(partial(run, "logs", idle), lambda it: "again" in it.stderr)

            # The signal reaches the next node before the second start of the command.
            signalled = lab.hold(doomed.id, "looked_up")
            removal = lab.begin(run("rm", "-f", doomed.name))
            await reached(signalled, removal)
            await reached(restarting, removal)
            signalled.unlink()
            await doomed.execs()  # this call passes the same point
            restarting.unlink()
            await asyncio.wait_for(removal, 30 * slack)


@needs.programs("docker")
async def test_the_next_exec_learns_of_a_lost_server_of_docker(tmp_path: Path, slack: int) -> None:
    server = BASE, "sh", "-c", "echo started; sleep 1000"
    async with run_lab(tmp_path, slack) as lab:
        with run_engine(lab.control.api, tmp_path) as host:
            run = partial(docker, host)

            async def until_logged(name: str, text: str, count: int) -> None:
                logs = partial(run, "logs", name)
                await until_result(logs, lambda it: (it.stdout + it.stderr).count(text) == count)

            await run("run", "-d", "--name=idle", BASE, "sleep", "1000")
            await run("run", "-d", "--name=ends", *server)
            await run("run", "-d", "--name=returns", "--restart=on-failure", *server)
            await run("run", "-d", "--name=unused", *server)
            for name in ("idle", "ends", "returns"):
                await run("exec", name, "true")
            await until_logged("unused", "started\n", 1)
            await lab.strike("kill")
            await run("exec", "idle", "true")

            assert (await run("wait", "ends")).stdout == "255\n"
            assert "was restarted" in (await run("exec", "ends", "true", status=1)).stderr
            for name, text in (("returns", "was restarted"), ("unused", "its command again")):
                await until_logged(name, "started\n", 2)
                assert text in (await run("exec", name, "true", status=255)).stderr
                await run("exec", name, "true")
