"""Recordings: many writers, replays without a network, files, quotas, and lost nodes."""

import asyncio
import json
from pathlib import Path

import pytest
import pytest_asyncio

from prism_client import AlreadyExistsError, AsyncPrism, NotFoundError, WrongStateError
from tests.rigs.apt import apt_script, write_repository
from tests.rigs.downloads import HOST, OTHER, STATUS, URL, World, curl, digest, run
from tests.rigs.fakes.internet import API
from tests.rigs.waiting import until_result

pytestmark = pytest.mark.asyncio(loop_scope="module")

MADE = f"{URL}/made"
NO_STORE = "h=Cache-Control:no-store"
LARGE = f"curl -fsS '{MADE}/large?size=1500000' | sha256sum"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def suite(world: World) -> None:
    """Let sandboxes on all nodes record at the same time. They see one world."""
    sandboxes = await asyncio.gather(*(world.create("record:suite", it) for it in ("one", "two")))
    shared = f"{MADE}/shared?{NO_STORE}&delay=0.2"
    urls = [(shared, f"{MADE}/own{number}?{NO_STORE}", shared) for number in range(2)]
    assert await asyncio.gather(*map(curl, sandboxes, *zip(*urls, strict=True))) == ["111"] * 2
    one, two = sandboxes
    assert await run(one, LARGE) == digest("/made/large", 1_500_000)
    assert await curl(one, "-r", "1-2", f"{MADE}/part?text={b'2345'.hex()}") == "23"
    assert await curl(one, f"https://{OTHER}/made/other", f"{MADE}/gone?status=404") == "11"
    assert await curl(two, "-H", "Authorization: a", f"{MADE}/private?token=hidden") == "1"
    assert await curl(two, *[f"{MADE}/busy?status=503"] * 2) == "12"
    log = (await two.connections()).connections
    assert sorted(each.url for each in log if "not recorded" in each.detail) == [
        f"{MADE}/busy?...",
        f"{MADE}/private?...",
    ]
    with pytest.raises(WrongStateError, match="uses it"):
        await world.prism.recordings.delete("suite")
    # The answers that an agent has not saved outlive it.
    await world.restart("two")
    await world.prism.delete_many(sandboxes)


async def test_a_replay_has_the_same_bytes_and_no_network(world: World, suite: None) -> None:
    before = len(world.requests())
    async with await world.create("replay:suite", "two") as sandbox:
        names = ("shared?{}&delay=0.2", "own0?{}", "own1?{}", f"part?text={b'2345'.hex()}")
        urls = (f"{MADE}/{name.format(NO_STORE)}" for name in names)
        assert await curl(sandbox, *urls) == "11112345"
        assert await run(sandbox, LARGE) == digest("/made/large", 1_500_000)
        assert await curl(sandbox, *STATUS, f"{MADE}/gone?status=404") == "404"
        head = await curl(sandbox, "--head", f"{MADE}/large?size=1500000")
        assert "content-length: 1500000" in head.lower()
        for missing in (f"{MADE}/new", f"{MADE}/private?token=hidden", "http://example.com/a"):
            assert await curl(sandbox, *STATUS, missing) == "424"
        assert await curl(sandbox, *STATUS, "-d", "a", f"{MADE}/post") == "424"
        refused = {it.url for it in (await sandbox.connections()).connections if not it.is_allowed}
        assert refused >= {f"{MADE}/new", f"{MADE}/private?...", "http://example.com/a"}
        assert await curl(sandbox, f"http://{API}/made/own0") == "<7>"
        assert await curl(sandbox, f"http://{HOST}:8080/made/own0") == "<7>"
        assert "eth0" not in await run(sandbox, "cat /proc/net/dev")
        await run(sandbox, f"getent ahostsv4 {HOST}")
    async with await world.create("replay:suite", allow_dns=[OTHER]) as sandbox:
        assert await curl(sandbox, f"https://{OTHER}/made/other") == "1"
        own = f"{MADE}/own0?{NO_STORE}"
        assert await curl(sandbox, own) == "<6>"
        assert (await curl(sandbox, "--connect-to", f"::{OTHER}:", own)).startswith("<")
    assert len(world.requests()) == before


async def test_a_recording_moves_as_one_file_and_counts_in_the_quota(
    world: World, suite: None, tmp_path: Path
) -> None:
    file = tmp_path / "suite.tar"
    await world.prism.recordings.export("suite", file)
    assert b"hidden" not in file.read_bytes()
    await world.prismctl("project", "create", "small", "--images", "1", "--image-size", "2Mi")
    async with AsyncPrism(world.api, project="small") as prism:
        with pytest.raises(NotFoundError, match="recording ls"):
            await world.create("replay:suite", prism=prism)
        done = await world.prismctl(
            "--project=small", "-o", "json", "recording", "import", str(file), "copy"
        )
        assert json.loads(done.stdout)["name"] == "copy"
        with pytest.raises(AlreadyExistsError):
            await prism.recordings.import_(file, "copy")
        assert await prism.images.list() == []
        async with await world.create("record:copy", prism=prism) as sandbox:
            assert await run(sandbox, LARGE) == digest("/made/large", 1_500_000)
            assert await curl(sandbox, f"{MADE}/more") == "1"
        assert len(world.requests("/made/large")) == 1
        async with await world.create("replay:copy", "two", prism=prism) as sandbox:
            assert await curl(sandbox, f"{MADE}/more") == "1"
        # A second recording would be a second image.
        async with await world.create("record:second", prism=prism) as sandbox:
            numbers = iter(range(10**6))
            await until_result(
                lambda: curl(sandbox, *STATUS, f"{MADE}/full{next(numbers)}"),
                lambda status: status == "507",
            )
        await prism.recordings.delete("copy")
        assert await prism.recordings.list() == []


async def test_a_recording_is_in_use_before_its_first_version_is_saved(world: World) -> None:
    async with await world.create("record:unsaved"):
        with pytest.raises(WrongStateError, match="uses it"):
            await world.prism.recordings.delete("unsaved")


async def test_apt_accepts_an_expired_index_only_with_a_recording(world: World) -> None:
    await asyncio.to_thread(write_repository, world.directory / "files/old", valid_days=-365)
    for mode in ("record", "replay"):
        async with await world.create(f"{mode}:old") as sandbox:
            assert await run(sandbox, apt_script(f"{URL}/old")) == "hello\n"
    async with await world.create("cache") as sandbox:
        assert "is expired" in (await sandbox.exec(apt_script(f"{URL}/old"))).stderr


async def test_a_signed_url_is_replayed_after_it_has_expired(world: World) -> None:
    old = "h=Date:Sun,+09+Sep+2001+01:46:40+GMT&h=Cache-Control:private,max-age=60"
    url = f"{MADE}/release?status=302&{old}&h=Location:https://{OTHER}/signed?expires=1000000060"
    (file := world.directory / "files/signed").write_text("hello")
    for mode in ("record", "record", "replay"):
        async with await world.create(f"{mode}:signed") as sandbox:
            assert await curl(sandbox, "-L", url) == "hello"
        file.unlink(missing_ok=True)


async def test_a_recording_says_what_it_did_not_keep(world: World, tmp_path: Path) -> None:
    async def gaps() -> tuple[str, ...]:
        return (await world.prism.recordings.get("gaps")).not_recorded

    header = f"{HOST}: its header x-new may be a credential"
    port = f"{HOST}:8080: only the TCP ports 80 and 443 are recorded"
    done = await world.prismctl(
        "run", "--downloads=record:gaps", f"--allow-dns={HOST}", "curl", f"http://{HOST}:8080/"
    )
    assert f"did not keep requests to {port}" in done.stderr
    half = f"{MADE}/half?size=2000000&hold=1"
    async with await world.create("record:gaps") as sandbox:
        assert await curl(sandbox, "-H", "X-New: 1", f"{MADE}/hidden") == "1"
        await until_result(gaps, lambda it: header in it)
        await sandbox.exec(f"curl -s '{half}' | head -c 1")
    assert await gaps() == (header, f"{HOST}: the download was interrupted", port)
    # A later answer fills its gap.
    async with await world.create("record:gaps", "two") as sandbox:
        await run(sandbox, f"curl -fsSo /dev/null '{half}'")
    assert await gaps() == (header, port)
    assert header in (await world.prismctl("recording", "ls")).stderr
    file = tmp_path / "gaps.tar"
    assert header in (await world.prismctl("recording", "export", "gaps", str(file))).stderr
    assert b"hidden" not in file.read_bytes()
    assert (await world.prism.recordings.import_(file, "moved")).not_recorded == (header, port)


async def test_a_gap_has_no_secret(world: World) -> None:
    await world.prism.secrets.create("NAME", "Secret-Name")
    async with await world.create("record:secret", secrets=["NAME"]) as sandbox:
        await run(sandbox, f'curl -H "$NAME: 1" {MADE}/name')
    (gap,) = (await world.prism.recordings.get("secret")).not_recorded
    assert "secret-name" not in gap.lower()


async def test_a_recording_survives_the_loss_of_a_node(world: World) -> None:
    async with await world.create("record:last") as sandbox:
        assert await curl(sandbox, f"{MADE}/last?{NO_STORE}") == "1"
    await until_result(lambda: world.prism.recordings.get("last"), lambda it: it.copies == 2)
    await world.agents["one"].kill()
    try:
        async with await world.create("replay:last", "two") as sandbox:
            assert await curl(sandbox, f"{MADE}/last?{NO_STORE}") == "1"
    finally:
        await world.agents["one"].start()
