"""The first pages of the manual work from top to bottom, as a reader would type them."""

import re
from pathlib import Path
from typing import Final

import pytest

from tests.rigs.downloads import World
from tests.rigs.programs import ROOT
from tests.rigs.reader import Reader, Step, forwards
from tests.rigs.runbooks import section

_WEB: Final = 'from prism_client import Sandbox\nsandbox = Sandbox.connect("web")\n'
#: For each page, the headings of the sections to follow; none for the whole page.
_SECTIONS: Final = {
    "get-started.md": ("2. Run a command", "3. Keep a sandbox"),
    "sdk.md": (),
    "histories.md": ("Go back, or branch",),
    "rest.md": ("REST API and TypeScript",),
    "guides/rollouts.md": ("Watch a run, and clean up", "Other harnesses"),
}
#: For each page, the examples that need a step, by a text that only this example has.
_STEPS: Final = {
    "get-started.md": {
        "run python3": Step(shows="42"),
        "python3 - <": Step(shows="from my script"),
        "Sandbox.create": Step(shows="42"),
        "forward": forwards(8000),
        "web bash": Step(waits_for="# ", keys="echo $((6 * 7)); exit\n", shows="42"),
        "web:index.html": Step(then="grep Hello index.html"),
    },
    "sdk.md": {
        "/app/main.py": Step(shows="0 42"),
        "job.lines": Step(
            before="prismctl create web",
            prelude="from prism_client import Sandbox\n",
            shows="one\ntwo\nhttp://",
            then="test -d results",
        ),
        "sandbox.fork": Step(prelude=_WEB, shows=r"(?s)/workspace/answer.*\+42"),
        "sleep 60": Step(prelude=_WEB, shows="(COMMAND_TIMEOUT|NODE_OVERLOADED)"),
    },
    "histories.md": {
        "--search": Step(shows="rm answer"),
        "create branch": Step(then="prismctl exec branch grep 42 answer"),
        "prismctl restore": Step(then="prismctl exec demo grep 42 answer"),
    },
    "rest.md": {
        "curl": Step(
            before="echo fail >.curlrc",  # an error of HTTP ends curl with an error
            # After a real token, this cluster would ask the other pages for one.
            prelude="prismctl() { echo a-token; }\n",
            shows=r"(?s)\n42\n.*hello\.py",
        ),
    },
    "guides/rollouts.md": {
        "prismctl ls": Step(
            before="prismctl create episode --history 1h --label run=first", shows="episode"
        ),
        "history ls": Step(shows="episode"),
        "prismctl rm": Step(then='test -z "$(prismctl ls -o name)"'),
        "project update": Step(then="prismctl project update default --on-node-loss lost"),
    },
}


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("page", _SECTIONS)
async def test_the_examples_of_a_page_work(world: World, home: Path, page: str) -> None:
    text = (ROOT / "docs" / page).read_text(encoding="utf-8")
    if headings := _SECTIONS[page]:
        text = "".join(section(text, each) for each in headings)
    text = re.sub(r"^```text\n.*?^```$", "", text, flags=re.M | re.S)
    await Reader(world, home).follow_page(text, _STEPS[page])
