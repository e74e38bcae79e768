"""`run_agent` and the adapters: an agent goes on, or its loss is reported."""

import asyncio
import sys
from pathlib import Path

from prism_client import AsyncSandbox, Result, SandboxRestoredError
from tests.integration.replication import replicated
from tests.rigs.downloads import HOST, World, run, run_world
from tests.rigs.fakes.internet import PRIVATE
from tests.rigs.gateway import GatewayClient, run_gateway
from tests.rigs.programs import environment, run_program
from tests.rigs.saved_images import BASE, archive
from tests.rigs.waiting import until

MODEL = f"http://{HOST}"
#: Stands in for Claude Code. Only the first request for a path with `hold` gets no answer.
_CLAUDE = f"""#!/usr/bin/env python3
import datetime, json, os, sys, time, urllib.request
sessions = os.path.expanduser("~/.claude/projects")
os.makedirs(sessions, exist_ok=True)
def save(**entry):
    time.sleep(0.002)  # the times have milliseconds
    entry["timestamp"] = datetime.datetime.utcnow().isoformat(timespec="milliseconds") + "Z"
    print(json.dumps(entry, separators=",:"), file=open(sessions + "/a.jsonl", "a"), flush=True)
def ask(path):
    urllib.request.urlopen("{MODEL}/made/" + path).read()
print(*sys.argv[1:], file=open("runs", "a"), flush=True)
save(role="user")
ask("first")
if "--continue" not in sys.argv:
    save(type="tool_use")
    save(type="tool_result")
    ask("wait-" + os.environ["CASE"] + "?hold=1&size=9")
print("done")
"""
_WITH_DOCKER = f"""
import docker, prism_client, sys
box = docker.from_env().containers.run("{BASE}", "sleep 1000", detach=True)
print(prism_client.Prism(sys.argv[1]).connect(box.id[:12])._async._sandbox.spec.model)
"""


async def _protect(world: World) -> None:
    await world.add_node("one")
    settings = ("--on-node-loss=restore", "--repeat-with-network")
    await world.prismctl("project", "update", "default", *settings)


async def _add_second_node(world: World) -> None:
    await world.add_node("two")
    for each in await world.prism.sandboxes():
        await replicated(world.prism, await world.prism.connect(each.id))


async def _start_gateway(world: World, *flags: str) -> GatewayClient:
    """Start it in a thread, because its connections to the cluster pass this event loop."""
    return await asyncio.to_thread(world.stack.enter_context, run_gateway(world.api, *flags))


async def _run_agent(sandbox: AsyncSandbox, case: str) -> Result | SandboxRestoredError:
    await sandbox.files.write("claude", _CLAUDE)
    await run(sandbox, "chmod +x claude")
    try:
        return await sandbox.run_agent(["./claude", "-p"], "Work", env={"CASE": case})
    except SandboxRestoredError as error:
        return error


async def test_run_agent_goes_on_or_fails_but_never_starts_again(tmp_path: Path) -> None:
    async with run_world(tmp_path) as world, asyncio.TaskGroup() as tasks:
        await _protect(world)
        sandboxes = {
            "named": await world.prism.create(model=MODEL, repeat_with_network=False),
            "repeats": await world.prism.create(model=MODEL),
            "unnamed": await world.prism.create(allow_dns=[HOST]),
        }
        await _add_second_node(world)
        calls = {case: tasks.create_task(_run_agent(it, case)) for case, it in sandboxes.items()}
        await until(lambda: len(world.requests("/made/wait-")) == len(calls))
        await world.agents["one"].kill()
        for case in ("named", "repeats"):
            result = await calls[case]
            assert isinstance(result, Result), result
            assert result.stdout == "done\n"
            runs = await run(sandboxes[case], "cat runs")
            assert runs == "-p -- Work\n-p --continue -- Continue.\n"
        assert isinstance(await calls["unnamed"], SandboxRestoredError)
        assert len(world.requests("/made/wait-")) == len(calls)


async def test_a_command_of_verifiers_never_starts_again(tmp_path: Path) -> None:
    async with run_world(tmp_path) as world, asyncio.TaskGroup() as tasks:
        await _protect(world)
        gateway = await _start_gateway(world, "--e2b-internet")
        sandboxes = [
            await asyncio.to_thread(gateway.create, metadata={"runtime": it})
            for it in ("verifiers", "other")
        ]
        await _add_second_node(world)
        calls = []
        for made in sandboxes:
            url = f"{MODEL}/made/wait-{made.id}?hold=1&size=9"
            process = {"cmd": "curl", "args": ["-so", "/dev/null", url]}
            call = asyncio.to_thread(made.stream, "process.Process/Start", process=process)
            calls.append(tasks.create_task(call))
        await until(lambda: len(world.requests("/made/wait-")) == len(calls))
        await world.prismctl("node", "drain", "one", "--deadline=1s", "--wait")
        of_verifiers, of_other = await asyncio.gather(*calls)
    assert "was restarted" in of_verifiers[-1].get("error", {}).get("message", "")
    assert "error" not in of_other[-1]


async def test_the_apis_of_e2b_and_docker_pass_the_model_on(tmp_path: Path) -> None:
    async with run_world(tmp_path) as world:
        await world.add_node("one", "namespaces", "--private-models=10.9.0.0/24")
        private = f"http://{PRIVATE}:8080"
        flags = (f"--e2b-model={private}", "--e2b-history=1h", "--e2b-internet")
        gateway = await _start_gateway(world, *flags)
        made = await asyncio.to_thread(gateway.create)
        # As verifiers does, before it starts its agent.
        rules = {"allowOut": [PRIVATE], "denyOut": ["0.0.0.0/0"]}
        updated = await asyncio.to_thread(
            gateway.api, "PUT", f"/sandboxes/{made.id}/network", rules
        )
        assert updated.status == 204
        await asyncio.to_thread(made.run, f"curl -s {private}/made/turn")
        turns = [it.command for it in await world.prism.history(made.id) if it.kind == "turn"]
        assert turns == ["GET /made/turn"]

        await world.prismctl("image", "import", str(archive(tmp_path, "v1")), BASE)
        docker = ("-m", "prism_cli", f"--api={world.api}", "docker", f"--model={MODEL}", "--")
        argv = (sys.executable, *docker, sys.executable, "-c", _WITH_DOCKER, world.api)
        ended = await asyncio.to_thread(run_program, *argv, env=environment())
        assert ended.stdout.strip() == MODEL
