"""The programs in docs/examples of the release print what they say, with today's Prism."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio

from tests.compatibility import releases
from tests.compatibility.programs import manual
from tests.compatibility.upgrade_steps import BrokenExample
from tests.rigs.cluster import Cluster
from tests.rigs.runbooks import check_example, provide_python

#: These programs expect output before a short timeout, which a busy machine can miss.
_MORE_TIME: Final = {
    "errors.py": {"timeout=0.5": "timeout=5"},
    "agent_tool.py": {"timeout_s=1)": "timeout_s=5)", "after 1 s": "after 5 s"},
}
#: Only against a hang.
_TIMEOUT_S: Final = 240
#: The first program of the README. It kills a node, so it gets a cluster of its own.
_CRASH: Final = "docs/examples/crash.py"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def api(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    async with Cluster(tmp_path_factory.mktemp("cluster"), agents=["one"]) as cluster:
        yield cluster.api


def _check(file: str, without: BrokenExample | None, api: str, directory: Path) -> None:
    text = manual.read(file, without)
    for old, new in _MORE_TIME.get(Path(file).name, {}).items():
        text = text.replace(old, new)
    if "python:3.12-slim" in text:
        provide_python(api, directory)
    # Some programs import their neighbours.
    released = releases.source(releases.RELEASED)
    shutil.copytree(released / "docs/examples", directory / "docs/examples")
    (directory / file).write_text(text, encoding="utf-8")
    with manual.expecting(without):
        check_example(directory / file, api, _TIMEOUT_S)


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("file", "without"), manual.cases([each for each in manual.PROGRAMS if each != _CRASH])
)
async def test_a_released_program_prints_what_it_says(
    api: str, file: str, without: BrokenExample | None, tmp_path: Path
) -> None:
    await asyncio.to_thread(_check, file, without, api, tmp_path)


@pytest.mark.parametrize(("file", "without"), manual.cases([_CRASH]))
async def test_the_program_of_the_released_readme_outlives_a_crash(
    file: str, without: BrokenExample | None, tmp_path: Path
) -> None:
    async with Cluster(tmp_path, agents=["one", "two"]) as cluster:
        await asyncio.to_thread(_check, file, without, cluster.api, tmp_path)
