"""The examples of the SDK print what their docstrings say, and the commands of guides work."""

import asyncio
import runpy
import threading
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from prism_client import Prism
from tests import needs
from tests.integration.replication import replicated
from tests.rigs.cluster import Cluster
from tests.rigs.faults import kill_node
from tests.rigs.programs import ROOT
from tests.rigs.runbooks import check_example, commands, provide_python, run
from tests.rigs.waiting import WAIT_S, until

#: Without model.py, which downloads 80 MB: `make providers PROVIDER=huggingface` tests it.
#: `make regions` tests regions.py, and `.ci/newcomer` tests crash.py.
EXAMPLES = sorted(
    path
    for path in (ROOT / "docs/examples").glob("*.py")
    if path.stem not in ("model", "regions", "crash")
)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Cluster]:
    """A cluster of its own, because examples and guides may do what an operator does."""
    async with Cluster(tmp_path_factory.mktemp("cluster"), agents=["one"]) as made:
        yield made


def needs_image(example: Path) -> bool:
    return "python:3.12-slim" in example.read_text()


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
async def test_example_prints_what_it_says(cluster: Cluster, path: Path, tmp_path: Path) -> None:
    if needs_image(path):
        await asyncio.to_thread(provide_python, cluster.nodes[0].api, tmp_path)
    await asyncio.to_thread(check_example, path, cluster.nodes[0].api)


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("heading", "output"),
    [
        ("Look at what the agent has done", "tee report.txt"),
        ("Move from Docker", "hello\n"),
    ],
)
async def test_commands_of_a_guide_work(
    cluster: Cluster, heading: str, output: str, tmp_path: Path
) -> None:
    api = cluster.nodes[0].api
    lines = commands(heading)
    if "python:3.12-slim" in "".join(lines):
        await asyncio.to_thread(provide_python, api, tmp_path)
    assert output in await asyncio.to_thread(run, lines, tmp_path, PRISM_API=api)


@needs.root
@pytest.mark.asyncio(loop_scope="module")
async def test_training_rewards_only_the_right_completion(cluster: Cluster) -> None:
    folder = ROOT / "docs/examples/training"
    score = runpy.run_path(str(folder / "rewards.py"))["score"]
    problem = runpy.run_path(str(folder / "problems.py"))["PROBLEMS"][0]

    def reward(completion: str) -> float:
        program = f"{problem['prompt']} {completion}\n{problem['test']}"
        with Prism(cluster.nodes[0].api) as prism:
            return score(prism, program, problem["answer"], problem["task"])

    completions = "items[-1]", "items[0]", "items[", "sum(iter(int, 1))"
    assert [await asyncio.to_thread(reward, each) for each in completions] == [1, 0, 0, 0]
    assert not await asyncio.to_thread(reward, "items[-1]\nprint('wrong', ' ' * 70_000_000)")
    assert await asyncio.to_thread(reward, "items[-1]  # \ud800")


@needs.root
@pytest.mark.asyncio(loop_scope="module")
async def test_an_episode_resumes_before_its_first_turn_and_with_a_broken_server(
    cluster: Cluster,
) -> None:
    episode = runpy.run_path(str(ROOT / "docs/examples/episode.py"))
    turns = list[dict]()
    check = "test ! -e broken"

    def run() -> None:
        with (
            Prism(cluster.nodes[0].api) as prism,
            prism.create(history="1h", start_command=check.split(), ready_check=check) as sandbox,
        ):
            for commands in (["touch broken", None], ["", "rm broken", None]):
                episode["COMMANDS"][:] = commands
                episode["resume"](prism, sandbox.id, turns, lambda *_: None)

    await asyncio.to_thread(run)
    assert "is not ready" in turns[0]["output"]
    assert turns[1]["output"] == "exit status 0"


@needs.root
async def test_graded_rollouts_continue_after_the_loss_of_their_node(tmp_path: Path) -> None:
    program = (ROOT / "docs/examples/graded_rollouts.py").read_text()
    program = program.replace("range(4)", "range(1)")
    has_asked = threading.Event()
    has_crashed = threading.Event()
    questions = []

    def think(outputs: list[str]) -> None:
        questions.append(len(outputs))
        if len(outputs) == 2:  # the model has fixed the file
            has_asked.set()
            assert has_crashed.wait(WAIT_S)

    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        program = program.replace("Prism()", f"Prism({cluster.control.api!r})")
        program = program.replace("    return [", "    think(outputs)\n    return [")
        names = {"think": think}
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(asyncio.to_thread(exec, program, names))
            await until(has_asked.is_set)
            (sandbox,) = await cluster.prism.sandboxes(labels={"run": "first"})
            # The task's snapshot gets its second copy in the background.
            await replicated(cluster.prism, await cluster.prism.connect(sandbox.id))
            await kill_node(cluster.agents[sandbox.node])
            has_crashed.set()
        (episode,) = await cluster.prism.histories.list(labels={"run": "first"})
    assert questions == [0, 1, 2]
    assert episode.recoveries == 1
    assert episode.scores == {"reward": 1}
