"""The pages of the released manual work from top to bottom, with today's Prism."""

import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from tests.compatibility.programs import manual
from tests.compatibility.programs.steps import SCRIPTS, steps_for
from tests.compatibility.upgrade_steps import BrokenExample
from tests.rigs.downloads import World
from tests.rigs.reader import Reader
from tests.rigs.runbooks import examples, section


@pytest_asyncio.fixture(loop_scope="module")
async def reader(world: World, home: Path) -> AsyncIterator[Reader]:
    # Tables are text for people, which any release can change.
    yield Reader(world, home, compares_output=False)
    # Pages use the same names, and a page with an upgrade step runs twice.
    prism = world.prism
    for kind in (prism.secrets, prism.volumes, prism.snapshots, prism.recordings):
        for each in await kind.list():
            await kind.delete(each.name)


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(("page", "without"), manual.cases(list(manual.PAGES)))
async def test_the_examples_of_a_released_page_work(
    reader: Reader, page: str, without: BrokenExample | None
) -> None:
    text = manual.read(page, without)
    if headings := manual.PAGES[page]:
        sections = [section(text, each) for each in headings]
        assert all(any(examples(each)) for each in sections)
        text = "".join(sections)
    if page in SCRIPTS:
        text = re.sub(r"^```\n(.*?^```)$", r"```bash\n\1", text, flags=re.M | re.S)
    with manual.expecting(without):
        await reader.follow_page(text, steps_for(page))
