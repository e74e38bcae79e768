"""Recordings outlive their nodes: after a drain, and in an object store."""

import re
from pathlib import Path

from prism_client import RecordingInfo
from tests.rigs.downloads import URL, World, curl, run_world
from tests.rigs.fakes.object_store import run_object_store
from tests.rigs.stores import records_in
from tests.rigs.waiting import until, until_result

#: The mirror counts the requests for each. So a "1" is the first answer.
FIRST, SECOND, THIRD = (f"{URL}/made/{it}?h=Cache-Control:no-store" for it in "abc")


async def test_a_recording_survives_a_drain_and_then_the_loss_of_all_nodes(tmp_path: Path) -> None:
    with run_object_store() as store:
        async with run_world(tmp_path, "--copies=1") as world:
            address = re.findall(r"127\.0\.0\.1:\d+", store.url)[0]
            url = store.url.replace(address, await world.internet.bridge(False, address))

            async def replace(old: str, new: str) -> None:
                await world.agents[old].kill()
                await world.prismctl("node", "rm", old, "--force")
                await world.add_node(new, "namespaces", f"--object-store={url}")

            async def until_stored() -> None:
                def is_stored(found: RecordingInfo) -> bool:
                    return found.copies == 2

                await until_result(lambda: world.prism.recordings.get("suite"), is_stored)

            # The drain stops a sandbox whose answer is not saved yet, and which cannot move.
            for name in ("one", "two"):
                await world.add_node(name)
            drained = await world.create("record:suite")
            assert await curl(drained, FIRST) == "1"
            await world.prismctl("node", "drain", "one", "--wait", status=1)
            await replace("one", "three")
            await drained.delete()

            async with await world.create("record:suite", "three") as sandbox:
                assert await curl(sandbox, FIRST, SECOND) == "11"
            await until_stored()
            await world.agents["two"].kill()
            await replace("three", "four")
            await world.prismctl("node", "rm", "two", "--force")

            # Only the store has it: for a file, for a recorder, and for a replay.
            await world.prism.recordings.export("suite", tmp_path / "suite.tar")
            await replace("four", "five")
            async with await world.create("record:suite", "five") as sandbox:
                assert await curl(sandbox, FIRST, SECOND, THIRD) == "111"
            await until_stored()
            await replace("five", "six")
            async with await world.create("replay:suite", "six") as sandbox:
                assert await curl(sandbox, FIRST, SECOND, THIRD) == "111"
            await world.prism.recordings.delete("suite")

            async def folders() -> set[str]:
                return store.folders()

            await until_result(folders, lambda found: not found)


_NO_BACKGROUND_WRITES = """
from prism_agent.data.content import records
records._WRITE_INTERVAL_S = 3600
"""
_ONLY_THE_FIRST_SAVE = """
import asyncio
from prism_agent.network.downloads import manager
manager._SAVE_EVERY_S = 3600
manager.DownloadManager._wait_until_saved = lambda *_: asyncio.sleep(0)
"""


def unsaved_on(world: World, node: str) -> dict[str, bytes]:
    return records_in(world.agents[node].data_dir / "store", "unsaved download")


async def test_a_killed_agent_does_not_find_saved_answers_again(tmp_path: Path) -> None:
    async with run_world(tmp_path) as world:
        await world.add_node("one", prelude=_NO_BACKGROUND_WRITES)
        sandbox = await world.create("record:suite")
        assert await curl(sandbox, FIRST) == "1"
        await sandbox.stop()
        await world.agents["one"].kill()
        assert not unsaved_on(world, "one")


async def test_answers_that_outlast_their_sandbox_join_a_newer_version(tmp_path: Path) -> None:
    async with run_world(tmp_path, "--copies=1") as world:
        await world.add_node("one", prelude=_ONLY_THE_FIRST_SAVE)
        await world.add_node("two")
        async with await world.create("record:suite") as sandbox:
            await until(world.prism.recordings.list)
            assert await curl(sandbox, FIRST) == "1"
        async with await world.create("record:suite", "two") as sandbox:
            assert await curl(sandbox, SECOND) == "1"
        await world.prism.recordings.get("suite")  # waits for the deletions
        assert unsaved_on(world, "one")
        await world.restart("one")
        await until(lambda: not unsaved_on(world, "one"))
        async with await world.create("replay:suite", "two") as sandbox:
            assert await curl(sandbox, FIRST, SECOND) == "11"
