"""Downloads and requests with secrets on a node that has an HTTP proxy, and no default route."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.integration.downloads import operator_proxy
from tests.rigs.downloads import HOST, INTERNAL, OTHER, SIX, URL, World, curl, run_world
from tests.rigs.fakes import download_mirror as mirror
from tests.rigs.fakes.internet import API, PRIVATE, PUBLIC6

pytestmark = pytest.mark.asyncio(loop_scope="module")

PROXY = "192.0.2.2"


async def add_node(world: World, name: str, **passwords: str) -> None:
    variables = {key: f"http://me:{each}@{PROXY}:8080" for key, each in passwords.items()}
    variables["NO_PROXY"] = "near.example.org"
    await world.add_node(name, prelude=f"import os; os.environ.update({variables})")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def world(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[World]:
    async with run_world(tmp_path_factory.mktemp("proxy"), module=operator_proxy.__name__) as made:
        for version in ("-4", "-6"):
            made.internet.on_host("ip", version, "route", "delete", "default")
        for address in (mirror.DNS_ADDRESS, PRIVATE):
            made.internet.on_host("ip", "route", "add", address, "via", PROXY)
        (made.directory / "tunnels").touch()
        await add_node(made, "one", HTTPS_PROXY="p%40ss", HTTP_PROXY="p%40ss")
        yield made


def new_tunnels(world: World) -> list[str]:
    targets = (world.directory / "tunnels").read_text().split()
    (world.directory / "tunnels").write_text("")
    return targets


async def test_downloads_pass_the_proxy_and_are_cached_and_logged(world: World) -> None:
    async with await world.create() as sandbox:
        for url in (f"{URL}/made/a", f"http://{HOST}/made/b", f"https://{SIX}/made/c"):
            assert await curl(sandbox, url, url) == "11"
        assert new_tunnels(world) == [f"{API}:443", f"{API}:80", f"[{PUBLIC6}]:443"]
        log = (await sandbox.connections()).connections
        assert {each.address for each in log if each.received_bytes} == {API, PUBLIC6}
    assert not any("proxy-authorization" in each for each in world.requests())


async def test_requests_with_secrets_pass_the_proxy(world: World) -> None:
    await world.prism.secrets.create("KEY", "the-secret-value", hosts=[OTHER])
    async with await world.create("direct", secrets=["KEY"], allow_dns=[]) as sandbox:
        header = "Authorization: Bearer prism-secret-KEY"
        assert await curl(sandbox, "-H", header, f"https://{OTHER}/made/key") == "1"
    assert world.requests("/made/key")[0]["authorization"] == "Bearer the-secret-value"
    assert new_tunnels(world) == [f"{API}:443"]


async def test_the_proxy_opens_no_other_destination(world: World) -> None:
    async with await world.create() as sandbox:
        assert await curl(sandbox, f"http://{HOST}:8080/") == "<7>"
        assert await curl(sandbox, "--proxy", f"{PROXY}:8080", URL) == "<7>"
        private = ("--resolve", f"{INTERNAL}:443:{API}", f"https://{INTERNAL}/")
        assert "no address that the sandbox may reach" in await curl(sandbox, *private)
        for kind, *what in (("address", API, "dev", "lo"), ("route", "prohibit", API)):
            world.internet.on_host("ip", kind, "add", *what)
            answer = await curl(sandbox, f"{URL}/made/forbidden")
            world.internet.on_host("ip", kind, "delete", *what)
            assert "cannot connect" in answer
    assert not new_tunnels(world)


async def test_private_addresses_and_hosts_in_no_proxy_are_reached_directly(world: World) -> None:
    world.internet.on_host("ip", "route", "add", API, "via", PROXY)
    async with await world.create(allow=[PRIVATE]) as sandbox:
        answer = await curl(sandbox, f"https://{INTERNAL}/made/d", "http://near.example.org/made/e")
    world.internet.on_host("ip", "route", "delete", API)
    assert answer == "11"
    assert new_tunnels(world) == []


async def test_a_program_learns_that_the_proxy_refuses(world: World) -> None:
    await add_node(world, "two", HTTPS_PROXY="wrong")
    async with await world.create(node="two") as sandbox:
        answer = await curl(sandbox, f"{URL}/made/refused")
    assert answer.endswith(f"the node's HTTP proxy refuses CONNECT {API}:443 with status 407\n")
    assert new_tunnels(world) == [f"{API}:443"]
