"""What the wait for a second copy costs, beside a plain sandbox. Needs root.

python -m bench.answers
python -m bench.answers --replica store --image django.tar --rounds 3

The run fails if it misses a target. The image is a tar archive of a Debian system with `git`,
`gcc`, `python3-venv`, `python3-asgiref`, `python3-sqlparse` and `tzdata`. It has the wheels of
pandas and pytest in `/wheels`, and a git repository of Django 4.2 in `/repo`.
"""

import asyncio
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from bench.large_steps.cases import why_not
from bench.large_steps.lab import Lab, Setup, append_line, open_lab, time_step
from bench.object_store import server_name
from prism_client import AsyncSandbox
from prism_client.sync.event_loop import run

_TEST: Final = (
    "PYTHONPATH=. python3 tests/runtests.py --parallel 1 basic lookup utils_tests.test_text"
)
#: The only file of the repository that the episode changes.
EDITED: Final = "django/utils/text.py"
#: Adds a random line and prints it, so that a patch shows a lost or a repeated edit.
EDIT: Final = f"echo '#' $(od -An -N8 -tx8 /dev/urandom) | tee -a {EDITED}"
#: What a coding agent does in Django's repository, without the pauses of its model.
EPISODE: Final = (
    "grep -rn 'def slugify' --include=*.py .",
    "find . -name '*.py' | wc -l",
    "git status -s",
    "git status -s",
    _TEST,
    EDIT,
    _TEST,
    "python3 -m venv /v && /v/bin/pip install -q --no-index -f /wheels pandas pytest",
    EDIT,
    EDIT,
    "/v/bin/python -c 'import pandas'",
    "(cd /tmp; printf '#include <stdio.h>\\nint main(){puts(\"a\");}' > a.c; "
    "for i in $(seq 20); do cc a.c && ./a.out; done)",
    "git commit -qam fix",
)
#: Small commands on each side. They follow each other without a pause, which is the worst case.
_REPEATS: Final = 50
#: Sandboxes that edit at the same time, for the rate of writes.
_WRITERS: Final = 8
#: For how long they do that.
_WRITING_S: Final = 10.0
#: The highest allowed figures, by the kind of replica. An upload to the store takes 40 ms.
_TARGETS: Final = {
    "peer": {"edit_added_ms": 40, "episode_by_plain": 1.15},
    "store": {
        "edit_added_ms": 200,
        "read_added_ms": 20,
        "writes_per_s": 10,
        "episode_by_plain": 1.15,
    },
}


async def _small_commands(lab: Lab) -> None:
    sandboxes = [await lab.create_one(is_restorable=it) for it in (False, True)]
    for name, command in (("edit", "echo line >>/log"), ("read", "cat /log")):
        times_ms: tuple[list[float], ...] = [], []
        for _ in range(_REPEATS):
            for sandbox, own in zip(sandboxes, times_ms, strict=True):
                own.append(1e3 * await time_step(sandbox, command))
        plain_ms, restorable_ms = map(statistics.median, times_ms)
        lab.report(f"{name}_plain_ms", plain_ms)
        lab.report(f"{name}_added_ms", restorable_ms - plain_ms)
    await asyncio.gather(*(it.delete() for it in sandboxes))


async def _many_writers(lab: Lab) -> None:
    sandboxes = await lab.create(_WRITERS)
    times_s: list[float] = []
    before = lab.traffic()
    began_s = time.monotonic()

    async def edit(sandbox: AsyncSandbox) -> None:
        while time.monotonic() < began_s + _WRITING_S:
            times_s.append(await append_line(sandbox))

    await asyncio.gather(*map(edit, sandboxes))
    elapsed_s = time.monotonic() - began_s
    lab.report("busy_edits_per_s", len(times_s) / elapsed_s)
    lab.report("busy_edit_ms", 1e3 * statistics.median(times_s))
    if lab.setup.has_store:
        lab.report("writes_per_s", (lab.traffic() - before)["PUT"] / elapsed_s)
    await asyncio.gather(*(it.delete() for it in sandboxes))


async def _episode(lab: Lab, sandbox: AsyncSandbox, *, is_restorable: bool) -> list[float]:
    """Return the seconds of each command."""
    times_s = []
    answered_s = []
    for command in EPISODE:
        times_s.append(await time_step(sandbox, f"cd /repo && {command}"))
        answered_s.append(time.time())
    if is_restorable:
        # The time of the commands varies more than their waits, so show the waits alone too.
        steps = [it for it in await sandbox.history() if it.kind == "command"][-len(EPISODE) :]
        ended_s = (it.end_time.timestamp() for it in steps)
        lab.report("episode_waits_s", sum(answered_s) - sum(ended_s))
    return times_s


async def _episodes(lab: Lab, rounds: int) -> None:
    await lab.use_image("first")
    await lab.warm("first")
    totals_s: dict[bool, list[float]] = {True: [], False: []}
    sides = [*totals_s]  # the first create waits until the image has its second copy
    for _ in range(rounds):
        for is_restorable in sides:
            sandbox = await lab.create_one(is_restorable=is_restorable)
            times_s = await _episode(lab, sandbox, is_restorable=is_restorable)
            totals_s[is_restorable].append(sum(times_s))
            name = "restorable" if is_restorable else "plain"
            print(f"  {name:10}", *(f"{it:5.2f}" for it in times_s), file=sys.stderr)
            await asyncio.to_thread(lab.leader.call, "DeleteSandbox", sandbox=sandbox.id, wait=True)
            # With its histories goes the log, so the next episode must send all its data again.
            for history in await lab.prism.histories.list():
                await lab.prism.histories.delete(history.sandbox_id)
        sides.reverse()
    plain_s = statistics.median(totals_s[False])
    lab.report("episode_plain_s", plain_s)
    lab.report("episode_by_plain", statistics.median(totals_s[True]) / plain_s)


async def _measure(setup: Setup, rounds: int) -> dict[str, float]:
    async with open_lab(setup) as lab:
        await lab.start_node("first")
        await _small_commands(lab)
        await _many_writers(lab)
        if setup.image:
            await _episodes(lab, rounds)
        return lab.figures


def main(
    replica: Annotated[Literal["peer", "store", "both"], typer.Option()] = "both",
    image: Annotated[
        Path | None, typer.Option(exists=True, help="For the episode; see this file's docstring.")
    ] = None,
    rounds: Annotated[int, typer.Option(min=1, help="Episodes on each side.")] = 3,
) -> None:
    """Compare a restorable sandbox with a plain one. A missed target gives the exit status 1."""
    if reason := why_not([]):
        sys.exit(f"bench.answers: {reason}")
    missed: list[str] = []
    for kind in _TARGETS if replica == "both" else [replica]:
        print(f"with {server_name() if kind == 'store' else 'a peer'}:", file=sys.stderr)
        figures = run(_measure(Setup(has_store=kind == "store", image=image), rounds))
        targets = _TARGETS[kind].items()
        missed += (f"{kind}: {key} > {it}" for key, it in targets if figures.get(key, 0) > it)
    if missed:
        sys.exit(f"missed: {'; '.join(missed)}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="prism-bench-") as settings_directory:
        os.environ["XDG_CONFIG_HOME"] = settings_directory  # control nodes link their tokens there
        typer.run(main)
