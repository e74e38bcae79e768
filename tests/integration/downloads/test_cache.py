"""The cache of downloads: one download for the cluster, and no trust in any sandbox."""

import asyncio
import hashlib
import json
import os
from typing import Any, NamedTuple

import grpc.aio
import pytest
import pytest_asyncio
from prism.agent.v1 import downloads_pb2, downloads_pb2_grpc

from prism_client import AsyncPrism, AsyncSandbox, ConnectionLog
from prism_contract.rpc.channels import open_channel
from tests.rigs.apt import apt_script, write_repository
from tests.rigs.downloads import HOST, INTERNAL, OTHER, SIX, STATUS, URL, World, curl, digest, run
from tests.rigs.fakes.download_mirror import content
from tests.rigs.fakes.internet import API, PRIVATE
from tests.rigs.programs import run_program
from tests.rigs.waiting import until, until_result

pytestmark = pytest.mark.asyncio(loop_scope="module")

MADE = f"{URL}/made"
SECRET = "a-secret/of+the=project"


class Pair(NamedTuple):
    """Two sandboxes of one project, on different nodes."""

    one: AsyncSandbox
    two: AsyncSandbox

    async def get(self, *arguments: str) -> list[str]:
        return [await curl(each, *arguments) for each in self]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pair(world: World) -> Pair:
    return Pair(*await asyncio.gather(world.create(), world.create(node="two")))


async def test_many_requests_on_all_nodes_cause_one_download(world: World) -> None:
    # Not those of the other tests, whose logs have more.
    pair = await asyncio.gather(world.create(), world.create(node="two"))
    url = f"{MADE}/many?size=1500000&delay=0.3"
    script = (
        f"mkdir /tmp/many; cd /tmp/many; curl -fsSZ --parallel-immediate -o '#1' '{url}#[1-20]'; "
        "for each in *; do sha256sum < $each; done"
    )
    outputs = await asyncio.gather(*(run(each, script) for each in pair))
    assert outputs == [digest("/made/many", 1_500_000) * 20] * 2
    assert len(world.requests("/made/many")) == 1
    logs = [entry for each in pair for entry in (await each.connections()).connections]
    assert sum(each.cached_bytes for each in logs) == 39 * 1_500_000


async def test_the_host_decides_what_is_cached(world: World, pair: Pair) -> None:
    for number, header in enumerate(
        (
            "Cache-Control:no-store",
            "Cache-Control:private,max-age=99",
            "X-Nothing:1",
            "Cache-Control:max-age=99&h=Vary:*",
            "Cache-Control:max-age=99&status=503",
        )
    ):
        assert await pair.get(f"{MADE}/not{number}?h={header}") == ["1", "2"]
    # It is asked again, but sends the body only once.
    url = f"{MADE}/checked?h=Cache-Control:no-cache&h=ETag:%22a%22"
    assert [await curl(pair.one, url), *await pair.get(url)] == ["1", "1", "1"]
    conditions = [each.get("if-none-match") for each in world.requests("/made/checked")]
    assert conditions == [None, '"a"', '"a"']
    # A program cannot force a download.
    assert await pair.get("-H", "Cache-Control: no-cache", f"{MADE}/forced") == ["1", "1"]


async def test_a_package_that_is_rebuilt_under_its_name_is_new_at_once(
    world: World, pair: Pair
) -> None:
    repository = world.directory / "files/rebuilt"
    for modified_s, text in enumerate(("first", "second"), 10**9):
        await asyncio.to_thread(write_repository, repository, 7, text)
        for path in repository.iterdir():
            os.utime(path, (modified_s, modified_s))
        for sandbox in pair:
            assert await run(sandbox, apt_script(f"{URL}/rebuilt")) == f"{text}\n"
    asked = world.requests("/rebuilt/./a.deb")
    assert ["if-modified-since" in each for each in asked] == [False, True, True, True]


async def test_ranges_conditions_and_redirects_are_served_from_the_whole_answer(
    world: World, pair: Pair
) -> None:
    url = f"{MADE}/range?text={b'23456'.hex()}&h=Cache-Control:max-age=99&h=ETag:%22a%22"
    assert await curl(pair.one, "-r", "0-1", url) == "123456"  # not stored: the host gets the range
    assert await curl(pair.one, url) == "223456"
    assert await curl(pair.one, "-r", "2-3", url) == "34"
    assert await curl(pair.one, "-H", 'If-None-Match: "a"', *STATUS, url) == "304"
    assert await curl(pair.two, url) == "223456"
    assert [each.get("range") for each in world.requests("/made/range")] == ["bytes=0-1", None]
    # The program follows a redirect itself, so its own rules decide.
    away = f"{MADE}/away?status=301&h=Cache-Control:max-age=99&h=Location:https://example.com/"
    assert await pair.get("-L", away) == ["<6>", "<6>"]
    assert len(world.requests("/made/away")) == 1


async def test_answers_to_credentials_are_not_served_to_others(pair: Pair) -> None:
    for number, header in enumerate(("Authorization: Bearer a", "Cookie: a=b", "X-Whatever: a")):
        url = f"{MADE}/private{number}?h=Cache-Control:public,max-age=99"
        assert await curl(pair.one, "-H", header, url) == "1"
        assert await curl(pair.one, url) == "2"
        assert await curl(pair.one, "-H", header, url) == "3"


async def test_a_cookie_reaches_no_other_sandbox(pair: Pair) -> None:
    url = f"{MADE}/cookie?h=Set-Cookie:session=1&h=Cache-Control:max-age=99"
    first, second = await pair.get("-i", url)
    assert "session=1" in first
    assert first[-1] == "1"
    assert second[-1] == "2"
    answers = await pair.get("-i", f"{url},public")
    assert [("session" in each, each[-1]) for each in answers] == [(False, "3")] * 2


async def test_a_host_gets_nothing_of_a_shared_request_but_its_key(pair: Pair) -> None:
    url = f"{MADE}/echo?echo=1&h=Cache-Control:max-age=99&h=Vary:User-Agent,Accept"
    planted = ("-A", "planted", "-e", "planted", "-H", "Accept-Language: planted")
    seen = json.loads(await curl(pair.one, *planted, url))
    assert seen == {
        "host": HOST,
        "accept": "*/*",
        "user-agent": "prism",
        "accept-encoding": "identity",
    }
    assert json.loads(await curl(pair.one, "-H", "Accept: a/b", url))["accept"] == "a/b"
    assert json.loads(await curl(pair.two, url)) == seen


async def test_a_request_for_another_host_is_refused(world: World, pair: Pair) -> None:
    assert await curl(pair.one, "-H", f"Host: {OTHER}", *STATUS, f"{MADE}/mismatch") == "421"
    assert world.requests("/made/mismatch") == []
    # Each host and each port has its own answers.
    urls = (f"{each}/made/own" for each in (URL, f"https://{OTHER}", f"http://{HOST}"))
    assert await curl(pair.one, *urls) == "123"


async def test_a_hidden_request_plants_no_answer(world: World, pair: Pair) -> None:
    # The mirror does not read the body of a GET, and takes it for the next request.
    hidden = f"GET /made/hidden?delay=0.3&text={b'planted'.hex()} HTTP/1.1\r\nHost: {HOST}\r\n\r\n"
    urls = ("-X", "GET", "--data-binary", hidden, f"{MADE}/first", "--next", "-s", f"{MADE}/victim")
    assert await curl(pair.one, *urls) == "11"
    await until(lambda: bool(world.requests("/made/hidden")))
    assert await curl(pair.two, f"{MADE}/victim") == "1"


async def test_a_body_for_head_plants_no_answer(pair: Pair) -> None:
    planted = b"HTTP/1.1 200 OK\r\nCache-Control: max-age=99\r\nContent-Length: 7\r\n\r\nplanted"
    head = ("-Io", "/dev/null", f"{MADE}/head?late=1&size=0&text={planted.hex()}")
    await curl(pair.one, *head, "--next", "-s", f"{MADE}/after-head")
    assert await curl(pair.two, f"{MADE}/after-head") == "1"


async def test_a_sandbox_cannot_choose_the_address_of_a_name(world: World) -> None:
    async with await world.create(allow=[PRIVATE]) as sandbox:
        url = f"http://{HOST}/made/chosen"
        assert await curl(sandbox, "--resolve", f"{HOST}:80:{PRIVATE}", url) == "1"
        addresses = {each.address for each in (await sandbox.connections()).connections}
        assert API in addresses
        assert PRIVATE not in addresses


async def test_half_an_answer_is_not_stored(world: World, pair: Pair) -> None:
    for number, framing in enumerate(("", "&chunked=1")):
        url = f"{MADE}/cut{number}?size=700000&cut=1{framing}"
        assert await curl(pair.one, "-fo", "/dev/null", url) in ("<18>", "<56>", "<22>")
        before = len(world.requests(f"/made/cut{number}"))
        assert await curl(pair.one, "-fo", "/dev/null", url) in ("<18>", "<56>", "<22>")
        assert len(world.requests(f"/made/cut{number}")) > before


async def test_a_download_goes_on_when_the_sandbox_that_began_it_ends(
    world: World, pair: Pair
) -> None:
    script = f"curl -fsSNo /tmp/held '{MADE}/held?size=3000000&hold=1'; sha256sum < /tmp/held"
    async with await world.create() as first:
        await first.start_exec(script)
        await until(lambda: bool(world.requests("/made/held")))
        followers = asyncio.gather(*(run(each, script) for each in pair))
        for each in pair:
            await run(each, "until [ -s /tmp/held ]; do sleep 0.01; done")
    assert await followers == [digest("/made/held", 3_000_000)] * 2


async def test_the_rules_of_a_sandbox_apply_to_cached_answers(world: World, pair: Pair) -> None:
    inside = f"https://{INTERNAL}/made/inside"
    url = f"{MADE}/ruled"
    async with await world.create(allow=[f"{PRIVATE}:443"]) as sandbox:
        assert await curl(sandbox, inside, inside, url, f"https://{OTHER}/made/ruled") == "1112"
        # Another sandbox may look up the name, but has no rule for its private address.
        assert await curl(pair.one, inside) == "<6>"
        trick = ("--connect-to", f"::{HOST}:")
        assert await curl(pair.one, *trick, *STATUS, inside) == "502"
        await sandbox.update(allow_dns=[f"{OTHER}:443", f"{HOST}:80"])
        assert await curl(sandbox, url) == "<7>"
        # The address is open for the other name, and the request goes there. The cache is not
        # asked.
        trick = ("--connect-to", f"::{OTHER}:")
        assert await curl(sandbox, "-k", *trick, url) == "3"


async def test_other_ports_protocols_and_addresses_work_as_without_the_cache(pair: Pair) -> None:
    port = f"http://{HOST}:8080/made/port"
    address = f"http://{API}/made/address"
    assert await curl(pair.one, port, port, address, address) == "1212"
    assert await curl(pair.one, *[f"https://{SIX}/made/six"] * 2) == "11"
    await run(pair.one, "python3 -c \"import socket; socket.create_server(('', 443))\"")


async def test_a_program_that_refuses_the_certificate_gets_an_explanation(pair: Pair) -> None:
    assert await curl(pair.one, "--cacert", "/etc/ssl/certs/ca-certificates.crt", URL) == "<60>"

    def explains(log: ConnectionLog) -> bool:
        details = (it.detail for it in log.connections if it.allow_option == "--downloads direct")
        return any("/run/prism/ca-certificates.crt" in each for each in details)

    await until_result(pair.one.connections, explains)


async def test_the_trust_store_for_java_comes_before_the_options_of_a_user(pair: Pair) -> None:
    result = await pair.one.exec("echo $GRADLE_OPTS", env={"GRADLE_OPTS": "-Xmx1g"})
    assert result.stdout == "-Djavax.net.ssl.trustStore=/run/prism/ca-certificates.jks -Xmx1g\n"


async def test_projects_share_nothing_and_have_their_own_default(world: World, pair: Pair) -> None:
    await world.prismctl("project", "create", "other", "--downloads", "cache")
    assert await curl(pair.one, f"{MADE}/project") == "1"
    async with AsyncPrism(world.api, project="other") as prism:
        async with await world.create("", prism=prism) as sandbox:
            assert await curl(sandbox, *[f"{MADE}/project"] * 2) == "22"
        async with await world.create("direct", prism=prism) as sandbox:
            assert await curl(sandbox, "-k", f"{MADE}/project") == "3"


async def test_secrets_are_never_stored(world: World) -> None:
    await world.prism.secrets.create("KEY", SECRET)
    await world.prism.secrets.create("FOR_HOST", "another-secret-value", hosts=[OTHER])
    echoed = f"{MADE}/echoed?text={SECRET.encode().hex()}"
    async with await world.create(secrets=["KEY", "FOR_HOST"]) as sandbox:
        in_url = ("-G", "--data-urlencode", f"key={SECRET}", f"{MADE}/in-url")
        assert [await curl(sandbox, *in_url) for _ in range(2)] == ["1", "2"]
        assert await curl(sandbox, echoed, echoed) == f"1{SECRET}2{SECRET}"
        # After the beginning was stored, and the program has got it.
        late = await run(sandbox, f"curl -fsS '{echoed}&size=2000000' | sha256sum")
        whole = content("/made/echoed", 2_000_000) + SECRET.encode()
        assert late.split()[0] == hashlib.sha256(whole).hexdigest()
        assert await curl(sandbox, *[f"https://{OTHER}/made/for-host"] * 2) == "12"
    # grep goes on if the collector removes a file meanwhile.
    store = world.agents["one"].data_dir / "store"
    assert store.is_dir()
    found = await asyncio.to_thread(run_program, "grep", "-rlsF", SECRET, store, status=None)
    assert found.stdout == ""


async def test_a_node_gets_answers_only_for_its_own_sandboxes(world: World, pair: Pair) -> None:
    async with open_channel(world.api) as channel:
        leader: Any = downloads_pb2_grpc.DownloadServiceStub(channel)
        own = downloads_pb2.FindAnswerRequest(node_id="two", sandbox_id=pair.two.id)
        await leader.FindAnswer(own)
        own.sandbox_id = pair.one.id
        save = downloads_pb2.SaveRecordingRequest(node_id="two", sandbox_id=pair.two.id)
        for call in (leader.FindAnswer(own), leader.SaveRecording(save)):
            with pytest.raises(grpc.aio.AioRpcError, match="PERMISSION_DENIED"):
                await call


async def test_the_cache_outlives_the_agent(world: World, pair: Pair) -> None:
    assert await curl(pair.two, f"{MADE}/restart") == "1"
    await world.restart("two")
    assert await curl(pair.two, f"{MADE}/restart") == "1"
