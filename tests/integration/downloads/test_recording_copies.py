"""Recordings outlive their nodes: after a drain, and in an object store."""

import re
from pathlib import Path

from prism_client import RecordingInfo
from tests.rigs.downloads import URL, curl, run_world
from tests.rigs.fakes.object_store import run_object_store
from tests.rigs.waiting import until_result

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

            # The drain ends a sandbox whose answer is not saved yet.
            for name in ("one", "two"):
                await world.add_node(name)
            assert await curl(await world.create("record:suite"), FIRST) == "1"
            await world.prismctl("node", "drain", "one", "--wait")
            await replace("one", "three")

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
