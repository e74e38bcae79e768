"""The option `model`: its network, its turns, and which lost agents may resume (docs/adr/0265)."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import pytest_asyncio

from prism_client import AsyncSandbox, PrismError, SandboxRestoredError
from tests import needs
from tests.rigs.downloads import HOST, INTERNAL, OTHER, STATUS, URL, World, curl, run, run_world
from tests.rigs.fakes.internet import METADATA, PRIVATE
from tests.rigs.waiting import until

MODEL = f"http://{PRIVATE}:8080"
_ALLOWED = "--private-models=10.9.0.0/24"
#: As on a kernel that lets no rule change packets.
_NO_REWRITES = "from prism_agent.network import tools; tools.can_rewrite_packets = lambda: False"


@pytest_asyncio.fixture(scope="class", loop_scope="class")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[World]:
    async with run_world(tmp_path_factory.mktemp("model")) as world:
        await world.add_node("one", "namespaces", _ALLOWED)
        await world.add_node("tproxy", "namespaces", _ALLOWED, prelude=_NO_REWRITES)
        await world.add_node("strict")
        yield world


async def _create(world: World, model: str, node: str = "one", **options: Any) -> AsyncSandbox:
    return await world.prism.create(model=model, node=node, history="1h", **options)


async def _turns(sandbox: AsyncSandbox) -> list[Any]:
    return [it for it in await sandbox.history() if it.kind == "turn"]


@pytest.mark.asyncio(loop_scope="class")
class TestRequests:
    @pytest.mark.parametrize("node", ["one", "tproxy"])
    @pytest.mark.parametrize("downloads", ["direct", "cache"])
    @pytest.mark.parametrize("model", [MODEL, f"http://{PRIVATE}", URL, f"http://{INTERNAL}:8080"])
    async def test_each_request_to_the_unchanged_url_is_a_turn(
        self, nodes: World, model: str, downloads: str, node: str
    ) -> None:
        names = ["*.example.org"] if downloads == "cache" else []
        sandbox = await _create(nodes, f"{model}/v1", node, downloads=downloads, allow_dns=names)
        async with sandbox:
            await run(sandbox, f"touch a; curl -sf {model}/made/a?key=1 {model}/made/b; touch b")
            if names:
                await run(sandbox, f"curl -sf https://{OTHER}/made/c http://{OTHER}/made/c")
            first, second = await _turns(sandbox)
            assert [*first.argv] == ["GET", "/made/a"]
            assert "/workspace/a" in first.changed_paths
            assert not second.changed_paths

    async def test_the_option_opens_nothing_else(self, nodes: World) -> None:
        sandbox = await _create(nodes, MODEL)
        for url in (f"http://{PRIVATE}", "http://1.0.0.1:8080", "http://198.18.3.1:8080"):
            assert await curl(sandbox, url) == "<7>"
        assert await curl(sandbox, URL) == "<6>"
        assert await curl(sandbox, *STATUS, "-H", f"Host: {HOST}", MODEL) == "421"
        assert await curl(sandbox, *STATUS, "-H", "Upgrade: websocket", MODEL) == "426"
        named = await _create(nodes, URL)
        assert await curl(named, "--resolve", f"{HOST}:443:1.0.0.1", URL) == "<7>"
        assert await curl(named, f"http://{HOST}") == "<7>"

    async def test_a_private_address_needs_the_operator(self, nodes: World) -> None:
        for node, model in (("strict", MODEL), ("one", f"http://{METADATA}")):
            with pytest.raises(PrismError, match="--private-models"):
                await run(await _create(nodes, model, node), "true")
        sandbox = await _create(nodes, f"https://{INTERNAL}", "strict")
        assert await curl(sandbox, *STATUS, f"https://{INTERNAL}/made/private") == "502"

    async def test_the_key_stays_outside_and_no_body_is_stored(self, nodes: World) -> None:
        key = "sk-0123456789abcdef"
        await nodes.prism.secrets.create("KEY", key, hosts=[HOST])
        sandbox = await _create(nodes, URL, secrets=["KEY"])
        send = f'curl -sf -H "X-Api-Key: $KEY" -d "$((6 * 7))-prompt" {URL}/v1/messages'
        assert await run(sandbox, f"echo $KEY; {send}") == "prism-secret-KEY\n{}"
        assert nodes.requests("/v1/messages")[0]["x-api-key"] == key
        assert len(turns := await _turns(sandbox)) == 1
        assert "42-prompt" not in repr(turns)
        assert not turns[0].output
        with pytest.raises(PrismError, match="a secret is sent only to"):
            await run(await _create(nodes, f"http://{HOST}", secrets=["KEY"]), "true")

    async def test_a_reply_is_streamed_and_its_step_comes_first(self, nodes: World) -> None:
        sandbox = await _create(nodes, MODEL)
        body = b"first\nsecond".hex()
        half_and_hold = f"{MODEL}/made/held?size=0&text={body}&hold=1"
        process = await sandbox.start_exec(["curl", "-sN", half_and_hold])
        assert await anext(process.lines()) == "first"
        assert len(await _turns(sandbox)) == 1

    async def test_the_model_stays_after_new_rules_and_a_restart(self, nodes: World) -> None:
        sandbox = await _create(nodes, f"http://{INTERNAL}:8080", "tproxy")
        ask = f"curl -sf --retry 30 --retry-delay 1 --retry-all-errors http://{INTERNAL}:8080/made/stays"
        await run(sandbox, ask)
        await sandbox.allow(OTHER)
        await run(sandbox, f"{ask} http://{OTHER}/made/other")
        await sandbox.update(allow=["9.9.9.9"], allow_dns=[])
        await run(sandbox, ask)
        await nodes.restart("tproxy")
        await run(sandbox, ask)
        assert len(await _turns(sandbox)) == 4


@pytest.mark.parametrize("runtime", ["namespaces", "gvisor"])
async def test_a_turn_lists_only_the_programs_besides_the_agent(
    tmp_path: Path, runtime: str
) -> None:
    if runtime == "gvisor":
        needs.gvisor.check()
    async with run_world(tmp_path) as world:
        await world.add_node("one", runtime, _ALLOWED)
        sandbox = await _create(world, MODEL)
        await sandbox.exec(_agent("child", "daemon", "ask", "ask"), check=True)
        listed = [sorted(it.programs) for it in await _turns(sandbox)]
        assert listed == [[], *[["sleep 601", "sleep 602"]] * 2]


_AGENT = f"""
import http.client, subprocess, sys
def ask(path):
    model = http.client.HTTPConnection("{PRIVATE}", 8080)
    model.request("GET", path)
    model.getresponse().read()
quiet = dict(stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
own_part = subprocess.Popen(["sleep", "600"], **quiet)
ask("/made/first")
for action in sys.argv[1:]:
    open("session", "a").write(action + " ")
    if action == "ask":
        ask("/made/next")
    elif action == "child":
        subprocess.Popen(["sleep", "601"], **quiet)
    elif action == "daemon":
        subprocess.Popen(["setsid", "-f", "sleep", "602"], **quiet).wait()
        while subprocess.run(["pgrep", "-xf", "sleep 602"], **quiet).returncode:
            pass
    elif action.startswith("/made/"):
        ask(action + "?hold=1&size=9")
    else:
        subprocess.run(action, shell=True, check=True)
"""


def _agent(*actions: str) -> list[str]:
    """Return an agent that asks the model once, and then carries out some actions."""
    return ["python3", "-c", _AGENT, *actions]


@pytest.mark.parametrize("fault", ["crash", "drain"])
async def test_only_an_agent_that_has_lost_nothing_else_may_resume(
    tmp_path: Path, fault: str
) -> None:
    cached = {"downloads": "cache", "allow_dns": [f"{HOST}:443/tcp"]}
    download = f"curl -sf {URL}/made/package"
    post = f"curl -sfd 1 {URL}/post"
    #: The options, what the agent does before it waits for the model, and whether it may resume.
    cases: dict[str, tuple[dict[str, Any], list[str], bool]] = {
        "waits": ({}, ["ask"], True),
        "download": (cached, [download], True),
        "allowed": (cached | {"repeat_with_network": True}, [post], True),
        "polled": ({}, [], True),
        "changed": ({}, [], False),
        "post": (cached, [post], False),
        "open": ({"allow_dns": [HOST]}, [], False),
        "child": ({}, ["child"], False),
        "daemon": ({}, ["daemon"], False),
        "memory": ({}, ["touch /dev/shm/a"], False),
    }
    async with run_world(tmp_path) as world, asyncio.TaskGroup() as tasks:
        await world.add_node("one", "namespaces", _ALLOWED)

        async def lose(sandbox: AsyncSandbox, *actions: str) -> SandboxRestoredError:
            with pytest.raises(SandboxRestoredError) as raised:
                await sandbox.exec(_agent(*actions))
            return raised.value

        async def create(**options: Any) -> AsyncSandbox:
            return await world.prism.create(model=MODEL, on_node_loss="restore", **options)

        sandboxes = {name: await create(**it[0]) for name, it in cases.items()}
        in_tool = await create()
        await world.add_node("two", "namespaces", _ALLOWED)
        errors = {
            name: tasks.create_task(lose(sandboxes[name], *actions, f"/made/wait-{name}"))
            for name, (_, actions, _) in cases.items()
        }
        # The test looks for a process, because a read of the sandbox would add a step.
        marker = f"tool-of-{in_tool.id}"
        tool = f"touch half-done; sh -c 'sleep 600; :' tool-of-$(echo {in_tool.id})"
        tool_error = tasks.create_task(lose(in_tool, "ask", tool))
        await until(lambda: len(world.requests("/made/wait-")) == len(cases))
        await until(lambda: asyncio.to_thread(_runs, marker))
        await run(sandboxes["polled"], "true")
        await run(sandboxes["changed"], "touch later")
        if fault == "crash":
            await world.agents["one"].kill()
        else:
            await world.prismctl("node", "drain", "one", "--deadline=1s", "--wait")

        found = {name: (await it).resumable for name, it in errors.items()}
        assert found == {name: it[2] for name, it in cases.items()}
        assert "sleep 601" in (await errors["child"]).lost_programs
        assert await run(sandboxes["waits"], "cat session") == "ask /made/wait-waits "
        assert (await tool_error).resumable
        assert not await in_tool.files.exists("half-done")
        assert len(world.requests("/made/first")) == len(cases) + 1
        assert await curl(in_tool, *STATUS, f"{MODEL}/made/after") == "200"


def _runs(marker: str) -> bool:
    return any(marker in (it.info["cmdline"] or ()) for it in psutil.process_iter(["cmdline"]))
