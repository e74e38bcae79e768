"""Downloads in builds and with gVisor, and recordings that grow for long or lose their nodes."""

import asyncio
import json
import tarfile
from collections.abc import Awaitable
from pathlib import Path

import pytest

from prism_client import BuildError, RecordingInfo
from tests import needs
from tests.rigs.downloads import HOST, URL, World, curl, run
from tests.rigs.image_builder import busybox_image
from tests.rigs.stores import records_in
from tests.rigs.waiting import until, until_result

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]

MADE = f"{URL}/made"


async def test_a_build_records_and_replays(world: World, tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "image.tar", "w") as archive:
        archive.add(busybox_image(tmp_path / "layout"), ".")
    await world.prismctl("image", "import", str(tmp_path / "image.tar"), "busybox:1")
    (context := tmp_path / "context").mkdir()
    step = f"wget -O /got http://{HOST}/made/built"
    (context / "Dockerfile").write_text(f"FROM busybox:1\nRUN {step}\n")
    build = world.prism.build
    await build(context, "direct:1", allow_dns=[HOST])
    # The cache of builds must not leave the recording empty.
    await build(context, "recorded:1", allow_dns=[HOST], downloads="record:build")
    await build(context, "replayed:1", downloads="replay:build", cache=False)
    assert len(world.requests("/made/built")) == 2
    async with await world.prism.create("replayed:1") as sandbox:
        assert (await sandbox.exec("cat /got; ls /run/prism")).stdout == "2"
    (context / "Dockerfile").write_text(f"FROM busybox:1\nRUN {step} --header 'Cookie: a'\n")
    options = ("--tag=private:1", f"--allow-dns={HOST}", "--downloads=record:build")
    done = await world.prismctl("image", "build", *options, str(context))
    assert f"did not keep requests to {HOST}: its header cookie" in done.stderr
    (context / "Dockerfile").write_text(f"FROM busybox:1\nRUN --network=none {step}\n")
    with pytest.raises(BuildError):
        await build(context, "isolated:1", downloads="replay:build")


async def test_gvisor_records_and_replays(world: World) -> None:
    needs.gvisor.check()
    await world.add_node("gvisor", "gvisor")
    for mode in ("record", "replay"):
        async with await world.create(f"{mode}:gvisor", "gvisor") as sandbox:
            assert await curl(sandbox, f"{MADE}/gvisor", f"{MADE}/gvisor") == "11"


async def test_the_rules_of_a_replay_can_change(world: World) -> None:
    async with await world.create("record:phases") as sandbox:
        assert await curl(sandbox, f"{MADE}/phases") == "1"
    async with await world.create("replay:phases", allow_dns=["example.com"]) as sandbox:
        assert await curl(sandbox, f"{MADE}/phases") == "<6>"
        await sandbox.update(allow_dns=[HOST])
        assert await curl(sandbox, f"{MADE}/phases") == "1"
        assert "eth0" not in await run(sandbox, "cat /proc/net/dev")


async def test_a_recording_grows_by_more_saves_than_it_has_layers(world: World) -> None:
    urls = [f"{MADE}/many{number}?text={str(number).encode().hex()}" for number in range(20)]

    async def record(node: str, own: list[str]) -> None:
        for url in own:
            sandbox = await world.create("record:many", node)
            await curl(sandbox, url)
            await sandbox.stop()
            await sandbox.delete()

    def stored_objects() -> set[str]:
        found = set[str]()
        for agent in world.agents.values():
            for body in records_in(agent.data_dir / "store", "image").values():
                found.update(json.loads(body).get("names", ()))
        return found

    earlier = stored_objects()
    await asyncio.gather(record("one", urls[::2]), record("two", urls[1::2]))
    async with await world.create("replay:many") as sandbox:
        assert await curl(sandbox, *urls) == "".join(f"1{number}" for number in range(20))

    # Of the 20 versions, the nodes keep only the last one.
    await until(lambda: len(stored_objects() - earlier) == 1)


async def test_a_drain_keeps_what_a_sandbox_has_just_recorded(world: World) -> None:
    await world.add_node("three")
    sandbox = await world.create("record:drained", "three")
    assert await curl(sandbox, f"{MADE}/drained") == "1"
    await sandbox.delete()
    await world.prismctl("node", "drain", "three", "--wait")
    await world.agents["three"].end()
    async with await world.create("replay:drained") as sandbox:
        assert await curl(sandbox, f"{MADE}/drained") == "1"


async def test_a_recording_says_that_a_part_is_lost_and_gets_it_back(world: World) -> None:
    async def record(node: str, path: str) -> None:
        sandbox = await world.create("record:parts", node)
        assert await curl(sandbox, f"{MADE}/{path}") == "1"
        await sandbox.stop()
        await sandbox.delete()
        await get()  # waits for the deletion: a node that returns with the sandbox joins the parts

    def get() -> Awaitable[RecordingInfo]:
        return world.prism.recordings.get("parts")

    # Node one gets the copy of the first version, and no node gets one of the second.
    others = [name for name in world.agents if name not in ("one", "two", "three")]
    for name in others:
        await world.agents[name].kill()
    await record("two", "safe")
    await until_result(get, lambda it: it.copies >= 2)
    await world.agents["two"].kill()
    await record("one", "away")
    await world.agents["one"].kill()
    await world.agents["two"].start()
    await until_result(get, lambda it: "a part of it cannot be read" in it.problem)
    async with await world.create("replay:parts", "two") as sandbox:
        assert await curl(sandbox, f"{MADE}/safe") == "1"
        assert "on a lost node" in await curl(sandbox, f"{MADE}/away")
    await record("two", "meanwhile")
    for name in ("one", *others):
        await world.agents[name].start()
    await until_result(get, lambda it: "several parts" in it.problem)
    await record("two", "joined")
    assert (await get()).problem == ""
    async with await world.create("replay:parts") as sandbox:
        paths = ("safe", "away", "meanwhile", "joined")
        assert await curl(sandbox, *(f"{MADE}/{each}" for each in paths)) == "1111"


async def test_downloads_go_on_while_the_leader_is_away(world: World) -> None:
    sandbox = await world.create("record:away")
    assert await curl(sandbox, f"{MADE}/before") == "1"
    wait = f"until curl -sf http://{HOST}:8080/go; do sleep 0.05; done"
    await sandbox.start_exec(f"curl {MADE}/waits; {wait}; curl {MADE}/alone {MADE}/after")
    await until(lambda: bool(world.requests("/made/waits")))
    world.control.kill()
    (world.directory / "files/go").touch()
    await until(lambda: bool(world.requests("/made/after")))
    world.control.start()
    await sandbox.stop()
    async with await world.create("replay:away", "two") as sandbox:
        assert await curl(sandbox, f"{MADE}/before", f"{MADE}/alone") == "11"
