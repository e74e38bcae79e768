"""The option `model`: what a sandbox reaches, and the steps of its requests."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from prism_agent.linux.network_namespace import open_socket
from prism_client import AsyncSandbox, PrismError
from tests.rigs.downloads import HOST, INTERNAL, OTHER, STATUS, URL, World, curl, run, run_world
from tests.rigs.fakes.internet import HOST as NODE
from tests.rigs.fakes.internet import METADATA, PRIVATE
from tests.rigs.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="module")

MODEL = f"http://{PRIVATE}:8080"
_ALLOWED = "--private-models=10.9.0.0/24"
#: As on a kernel that lets no rule change packets.
_NO_REWRITES = "from prism_agent.network import tools; tools.can_rewrite_packets = lambda: False"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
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


@pytest.mark.parametrize("node", ["one", "tproxy"])
@pytest.mark.parametrize("downloads", ["direct", "cache"])
@pytest.mark.parametrize("model", [MODEL, f"http://{PRIVATE}", URL, f"http://{INTERNAL}:8080"])
async def test_each_request_to_the_unchanged_url_is_a_turn(
    nodes: World, model: str, downloads: str, node: str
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


async def test_the_option_opens_nothing_else(nodes: World) -> None:
    sandbox = await _create(nodes, MODEL)
    for url in (f"http://{PRIVATE}", "http://1.0.0.1:8080", "http://198.18.3.1:8080"):
        assert await curl(sandbox, url) == "<7>"
    assert await curl(sandbox, URL) == "<6>"
    assert await curl(sandbox, *STATUS, "-H", f"Host: {HOST}", MODEL) == "421"
    assert await curl(sandbox, *STATUS, "-H", "Upgrade: websocket", MODEL) == "426"
    named = await _create(nodes, URL)
    assert await curl(named, "--resolve", f"{HOST}:443:1.0.0.1", URL) == "<7>"
    assert await curl(named, f"http://{HOST}") == "<7>"


async def test_a_private_address_needs_the_operator(nodes: World) -> None:
    for node, model in (("strict", MODEL), ("one", f"http://{METADATA}")):
        with pytest.raises(PrismError, match="--private-models"):
            await run(await _create(nodes, model, node), "true")
    sandbox = await _create(nodes, f"https://{INTERNAL}", "strict")
    assert await curl(sandbox, *STATUS, f"https://{INTERNAL}/made/private") == "502"


async def test_the_key_stays_outside_and_no_body_is_stored(nodes: World) -> None:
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


async def test_a_reply_is_streamed_and_its_step_comes_first(nodes: World) -> None:
    sandbox = await _create(nodes, MODEL)
    body = b"first\nsecond".hex()
    half_and_hold = f"{MODEL}/made/held?size=0&text={body}&hold=1"
    process = await sandbox.start_exec(["curl", "-sN", half_and_hold])
    assert await anext(process.lines()) == "first"
    assert len(await _turns(sandbox)) == 1


async def test_the_model_stays_after_new_rules_and_a_restart(nodes: World) -> None:
    sandbox = await _create(nodes, f"http://{INTERNAL}:8080", "tproxy")
    ask = (
        f"curl -sf --retry 30 --retry-delay 1 --retry-all-errors http://{INTERNAL}:8080/made/stays"
    )
    await run(sandbox, ask)
    await sandbox.allow(OTHER)
    await run(sandbox, f"{ask} http://{OTHER}/made/other")
    await sandbox.update(allow=["9.9.9.9"], allow_dns=[])
    await run(sandbox, ask)
    await nodes.restart("tproxy")
    await run(sandbox, ask)
    assert len(await _turns(sandbox)) == 4


async def test_a_model_on_the_node_opens_no_other_port_of_the_node(nodes: World) -> None:
    await nodes.add_node("home", "namespaces", f"--private-models={NODE}")

    def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        writer.write_eof()
        stack.callback(writer.close)

    with contextlib.ExitStack() as stack:
        for port in (8000, 8001):
            listener = await open_socket(nodes.internet.host_netns_fd, socket.AF_INET)
            listener.bind((NODE, port))
            stack.callback((await asyncio.start_server(answer, sock=listener)).close)
        sandbox = await _create(nodes, f"http://{NODE}:8000", "home", allow=["192.0.2.0/24"])
        assert await curl(sandbox, f"http://{NODE}:8000") == "ok"
        assert await curl(sandbox, f"http://{NODE}:8001") == "<7>"


@pytest.mark.parametrize("downloads", ["direct", "cache"])
async def test_the_other_ports_of_the_proxy_do_not_lead_to_the_model(
    nodes: World, downloads: str
) -> None:
    if downloads == "direct":
        await nodes.prism.secrets.create("HIDDEN", "sk-0123456789abcdef", hosts=[HOST])
        sandbox = await _create(nodes, URL, secrets=["HIDDEN"])
    else:
        sandbox = await _create(nodes, URL, downloads=downloads, allow_dns=["*.example.org"])
    path = f"/made/hidden-{downloads}"
    around = "--resolve", f"{HOST}:443:127.0.0.54"
    assert await curl(sandbox, *STATUS, *around, "-d", "prompt", URL + path) == "502"
    assert not nodes.requests(path)


async def test_no_rule_is_suggested_for_the_address_of_the_models_name(nodes: World) -> None:
    sandbox = await _create(nodes, URL)
    assert await curl(sandbox, f"http://{HOST}") == "<7>"

    async def refused() -> list[Any]:
        return [it for it in (await sandbox.connections()).connections if it.port == 80]

    await until(refused)
    assert not (await refused())[0].allow_option


async def test_prismctl_names_the_rule_that_a_sandbox_with_a_model_lacks(nodes: World) -> None:
    sandbox = await _create(nodes, MODEL)
    done = await nodes.prismctl("exec", sandbox.name, "--", "curl", "-s", URL, status=6)
    assert HOST in done.stderr
    assert "has no network" not in done.stderr


async def test_rules_still_change_after_the_operator_has_forbidden_the_model(nodes: World) -> None:
    await nodes.add_node("later", "namespaces", _ALLOWED)
    sandbox = await _create(nodes, MODEL, "later", allow_dns=[OTHER])
    await run(sandbox, f"curl -sf {MODEL}/made/earlier")
    agent = nodes.agents["later"]
    agent.flags = tuple(it for it in agent.flags if it != _ALLOWED)
    await nodes.restart("later")
    await sandbox.update(allow=[], allow_dns=[HOST])
    assert await curl(sandbox, f"http://{OTHER}/made/later") == "<6>"
    assert await curl(sandbox, *STATUS, f"http://{HOST}/made/later") == "200"
    assert "--private-models" in await curl(sandbox, f"{MODEL}/made/later")
