"""The pages and programs of the released manual, with the changes that upgrade steps ask for."""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tests.compatibility import releases
from tests.compatibility.upgrade_steps import BROKEN_EXAMPLES, BrokenExample

#: The advice after a failure.
HOW_TO_BREAK: Final = (
    "this breaks programs that follow the released manual. Keep them working, or, if users gain, "
    "add an upgrade step: see tests/compatibility/upgrade_steps.py"
)


def read(file: str, without: BrokenExample | None = None) -> str:
    """Return a file of the release after all upgrade steps, or after all but one."""
    text = (releases.source(releases.RELEASED) / file).read_text(encoding="utf-8")
    for each in (it for it in BROKEN_EXAMPLES if it.file == file):
        assert each.old in text, f"{file} does not contain {each.old!r}"
        if each != without:
            text = text.replace(each.old, each.new)
    return text


def files(pattern: str) -> list[str]:
    """Return the paths of the release that match a pattern."""
    root = releases.source(releases.RELEASED)
    return sorted(str(each.relative_to(root)) for each in root.glob(pattern))


def cases(paths: list[str]) -> list[tuple[str, BrokenExample | None]]:
    """Return the arguments of `read`: each file after all steps, and then without each step."""
    broken = [(each.file, each) for each in BROKEN_EXAMPLES if each.file in paths]
    return [*((each, None) for each in paths), *broken]


@contextlib.contextmanager
def expecting(without: BrokenExample | None) -> Iterator[None]:
    """Check that the block works, or that it fails if an upgrade step was left out."""
    try:
        yield
    except AssertionError as error:
        if without is None:
            error.add_note(HOW_TO_BREAK)
            raise
    else:
        assert without is None, f"the example works without the step: remove {without}"


#: The programs that run. model.py downloads 80 MB, and regions.py needs three regions.
PROGRAMS: Final = [
    each for each in files("docs/examples/*.py") if Path(each).stem not in ("model", "regions")
]
#: The pages that run, each with the headings of its sections that run; with none, all of it runs.
#: The other sections install Prism, or need other machines or services.
PAGES: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys(files("docs/sandboxes/*.md"), ()),
    "README.md": ("Use a sandbox",),
    "docs/get-started.md": ("2. Run a command", "3. Keep a sandbox", "4. Create many sandboxes"),
    "docs/sdk.md": (),
    "docs/histories.md": (),
    "docs/datasets.md": ("Data sets", "Import a new version"),
    "docs/downloads.md": ("Downloads: cache, record, replay", "Recordings"),
    "docs/rest.md": ("REST API",),
    "docs/guides/agent-code.md": ("Look at what the agent has done",),
    "docs/guides/rollouts.md": ("Watch a run, and clean up",),
    "docs/guides/moving.md": ("From Docker",),
}
