"""The shortest path through downloads. `test_recordings.py` has several nodes, and faults."""

from pathlib import Path

from tests.rigs.downloads import STATUS, URL, curl, run_world


async def test_a_replay_has_the_recorded_answers_and_asks_no_host(tmp_path: Path) -> None:
    # The mirror answers with the number of requests for a path.
    counter = f"{URL}/made/counter?h=Cache-Control:no-store"
    async with run_world(tmp_path) as world:
        await world.add_node("one")
        async with await world.create("record:suite") as sandbox:
            assert await curl(sandbox, counter) == "1"
        async with await world.create("replay:suite") as sandbox:
            assert await curl(sandbox, counter) == "1"
            assert await curl(sandbox, *STATUS, f"{URL}/made/new") == "424"
        assert len(world.requests()) == 1
