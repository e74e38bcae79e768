"""The examples of docs/concepts.md and docs/security.md work from top to bottom."""

import asyncio
from pathlib import Path

import pytest

from tests import needs
from tests.rigs.downloads import World
from tests.rigs.programs import ROOT
from tests.rigs.reader import Reader, Step

pytestmark = pytest.mark.asyncio(loop_scope="module")


async def test_the_examples_of_the_concepts_work(world: World, home: Path) -> None:
    text = await asyncio.to_thread((ROOT / "docs/concepts.md").read_text, "utf-8")
    steps = {"web cat /note": Step(shows="hello"), "old cat /note": Step(shows="hello")}
    await Reader(world, home).follow_page(text, steps)


@needs.gvisor
async def test_a_project_for_strangers_uses_gvisor(world: World, home: Path) -> None:
    text = await asyncio.to_thread((ROOT / "docs/security.md").read_text, "utf-8")
    await Reader(world, home).follow_page(text, {"dmesg": Step(shows="gVisor")})
