"""The part of the suite that CI runs: our own tasks on Prism, without Harbor.

Harbor needs a newer Python than Prism, and takes minutes to install. So this module does the steps
of a trial itself. Start it with `network.ISOLATED`; it prints its results as JSON.
"""

import asyncio
import json
import os
import sys
from pathlib import Path

from prism_client import AsyncPrism
from prism_client.integrations.task_images import INTERNET
from tests.rigs.prismctl_up import USUAL_API
from tests.suite import network
from tests.suite.daemons import SuiteDaemons


async def _score(prism: AsyncPrism, task: Path, image: str, *, is_solved: bool) -> int:
    async with await prism.create(image, **INTERNET, cpu=1) as sandbox:
        await sandbox.files.make_directory("/logs/verifier")
        for script in ("solution/solve.sh", "tests/test.sh")[not is_solved :]:
            done = await sandbox.exec(["bash", "-c", (task / script).read_text()])
            print(task.name, script, done.stdout, done.stderr, file=sys.stderr)
        return int((await sandbox.exec(["cat", "/logs/verifier/reward.txt"])).stdout)


async def _scores(task: Path) -> list[int]:
    """Return the rewards of a task with its solution, and without."""
    async with AsyncPrism(USUAL_API) as prism:
        await prism.build(task / "environment", task.name, **INTERNET)
        return [await _score(prism, task, task.name, is_solved=each) for each in (True, False)]


async def _all_scores(tasks: list[Path]) -> dict[str, list[int]]:
    scores = await asyncio.gather(*map(_scores, tasks))
    return {task.name: each for task, each in zip(tasks, scores, strict=True)}


def main(scratch: Path, site: Path, *tasks: Path) -> None:
    """Run tasks behind a mirror that serves `site`."""
    os.environ["XDG_CONFIG_HOME"] = str(scratch)
    link = network.Link(round_trip_ms=1, megabits=10_000)  # this part measures no time
    network.connect(scratch, link)
    with network.mirror(site, scratch, link), SuiteDaemons(scratch / "cluster", scratch):
        print(json.dumps(asyncio.run(_all_scores(list(tasks)))))


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
