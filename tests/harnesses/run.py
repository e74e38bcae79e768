"""Checks that a lost node changes no score, and writes the table of docs/guides/rollouts.md.

It needs root. The results of each round and harness are kept, so a run can be made in parts.
"""

import argparse
import asyncio
import contextlib
import json
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

from prism_client import AsyncPrism, IncompleteListError, NotFoundError
from tests.harnesses.cluster import run_cluster
from tests.harnesses.episodes import HARNESSES, RIGHT, Episode, Harness, find_problem, run_player
from tests.harnesses.rounds import ROUNDS, run_round
from tests.providers import run as providers

_PAGE: Final = providers.ROOT / "docs/guides/rollouts.md"
_OUTPUT: Final = providers.ROOT / "build/harnesses"
#: The limit of a round, for each of its episodes.
_EPISODE_S: Final = 200


def _load(name: str, harness: Harness) -> list[Episode]:
    path = _OUTPUT / f"{name}.{harness.name}.json"
    if not path.exists():
        raise SystemExit(f"run the round {name} for {harness.name} first")
    return [Episode(**it) for it in json.loads(path.read_text())]


def _find_problems(name: str, harness: Harness) -> Iterator[str]:
    plan = ROUNDS[name]
    calm = _load("calm", harness)
    if [it.score for it in calm[:2]] != [1, 0] or any(len(it.transcripts) != 1 for it in calm):
        yield f"wrong scores or repeats without faults: {calm}"
        return
    # At random times, a fault can also hit the start of an episode.
    is_aimed = plan.kills != "each minute"
    must_hide = is_aimed and plan.has_switch and plan.script == RIGHT
    for episode, usual in zip(_load(name, harness), calm, strict=False):
        if problem := find_problem(harness, episode, usual, must_hide=must_hide):
            yield f"{problem}: {episode}"
        elif is_aimed and not all(it.startswith(harness.errors) for it in episode.errors):
            yield f"its page names other errors: {episode.errors}"


async def _count_marked(prism: AsyncPrism, sandboxes: Sequence[str]) -> int:
    count = 0
    for sandbox in sandboxes:
        with contextlib.suppress(NotFoundError):  # the gateway's own sandboxes have no history
            history = await prism.histories.get(sandbox)
            try:
                steps = await prism.history(sandbox)
            except IncompleteListError as error:  # its node was killed
                steps = error.result
            kinds = [it.kind for it in steps]
            if history.cluster_fault or "notice" in kinds:
                count += 1
    return count


async def _run(
    directory: Path, chosen: Sequence[Harness], rounds: Sequence[str], count: int
) -> bool:
    """Run rounds, and return whether all promises were kept."""
    has_passed = True
    async with run_cluster(directory) as (lab, variables), contextlib.AsyncExitStack() as stack:
        players = [
            await stack.enter_async_context(run_player(it, directory, variables)) for it in chosen
        ]
        for name in rounds:
            plan = ROUNDS[name]
            async with asyncio.timeout(_EPISODE_S * count):
                results, killed = await run_round(lab, players, plan, count)
            problems = []
            for harness, episodes in zip(chosen, results, strict=True):
                text = json.dumps([asdict(it) for it in episodes])
                (_OUTPUT / f"{name}.{harness.name}.json").write_text(text)
                problems += (f"{harness.name}: {it}" for it in _find_problems(name, harness))
            if plan.kills == "between" and not (plan.has_switch and plan.script == RIGHT):
                pairs = zip(chosen, results, strict=True)
                expected = len([it for it, [episode] in pairs if episode != _load("calm", it)[0]])
                if (marked := await _count_marked(lab.prism, killed)) < expected:
                    problems.append(f"only {marked} of {expected} histories show their fault")
            print(f"{name}: {len(killed)} sandboxes killed", *problems, sep="\n  ", flush=True)
            has_passed = has_passed and not problems
    return has_passed


#: Where the manual describes each harness.
_PAGES: Final = {
    "sdk": "../sdk.md",
    "deepagents": "../integrations/frameworks.md#deep-agents-and-langchain",
    "docker": "../integrations/docker.md",
    "e2b": "../integrations/e2b.md",
    "harbor": "../integrations/harnesses.md#harbor",
    "inspect_ai": "../integrations/harnesses.md#inspect",
    "mcp": "../integrations/editors.md#mcp",
    "mini_swe_agent": "../integrations/harnesses.md#mini-swe-agent",
    "nemo_gym": "../integrations/harnesses.md#nemo-gym",
    "openai_agents": "../integrations/frameworks.md#openai-agents-sdk",
    "sandbox_fusion": "../integrations/harnesses.md#sandboxfusion",
    "smolagents": "../integrations/frameworks.md#smolagents",
    "ssh": "../integrations/editors.md#ssh",
    "swe_rex": "../integrations/harnesses.md#swe-rex",
    "verifiers": "../integrations/harnesses.md#verifiers",
}


def _row(harness: Harness) -> str:
    page = _PAGES[harness.name]
    reaction = "raises an error" if harness.errors else "reruns the episode"
    cells = [f"[{harness.title}]({page})", reaction if harness.can_tell else "**cannot tell**"]
    usual = [it.score for it in _load("calm", harness)]
    for name in ("calm", "off", "on"):
        if not (_OUTPUT / f"{name}.{harness.name}.json").exists():
            cells += ("not run", "")
            continue
        episodes = _load(name, harness)
        scores = [it.score for it in episodes]
        if len(scores) != len(usual):
            raise SystemExit("the rounds have different numbers of episodes")
        text = f"{scores.count(1)} of {len(scores)}"
        cells.append(text if scores == usual else f"**{text}**")
        if name != "calm":
            cells.append(str(sum(max(0, it.commands - len(RIGHT)) for it in episodes)))
    return f"| {' | '.join(cells)} |\n"


def _install(chosen: Sequence[Harness]) -> None:
    with tempfile.TemporaryDirectory(prefix="prism-wheel-") as folder:
        wheel = providers.build_wheel(Path(folder))
        for name in (it.name for it in chosen if it.has_environment):
            if (python := providers.find_python(providers.oldest_python(name))) is None:
                raise SystemExit(providers.missing_python(name))
            providers.install(name, wheel, python)


def main() -> int:
    """Run the command from the command line; return 1 if a promise is broken."""
    parser = argparse.ArgumentParser(description=__doc__)
    names = [it.name for it in HARNESSES]
    parser.add_argument("--only", nargs="+", choices=names, default=names)
    parser.add_argument("--rounds", nargs="*", choices=ROUNDS, default=list(ROUNDS))
    parser.add_argument("--episodes", type=int, default=8, help="in each column of the table")
    parser.add_argument("--no-install", action="store_true", help="use build/providers as it is")
    parser.add_argument("--record", action="store_true", help="write the table")
    arguments = parser.parse_args()
    chosen = [it for it in HARNESSES if it.name in arguments.only]
    _OUTPUT.mkdir(parents=True, exist_ok=True)
    has_passed = True
    if arguments.rounds:
        if not arguments.no_install:
            _install(chosen)
        with tempfile.TemporaryDirectory(prefix="prism-harnesses-") as folder:
            directory = Path(folder)
            directory.chmod(0o755)
            try:
                work = _run(directory, chosen, arguments.rounds, arguments.episodes)
                has_passed = asyncio.run(work)
            finally:
                for log in directory.glob("*.log"):
                    shutil.copy(log, _OUTPUT)
                print(f"The results and logs are in {_OUTPUT}.")
    if arguments.record:
        rows = "".join(map(_row, HARNESSES))
        _PAGE.write_text(re.sub(r"(?m)(^\| \[.*\n)+", rows, _PAGE.read_text(), count=1))
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
