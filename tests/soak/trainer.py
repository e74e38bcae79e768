"""`prismctl`, whose `bench episodes` starts episodes until its standard input is closed.

In the project `hostile`, the models also attack their sandboxes and try to cheat. Their files and
rewards are checked like all others.
"""

import itertools
import os
import random
import select
import sys
import time
import traceback
from collections.abc import Iterable
from functools import partialmethod
from typing import Final
from unittest import mock

from prism_agent.gate.ledger import RUNS_MAX
from prism_agent.gate.messages import describe
from prism_agent.gate.model import Call, Exposure, Loss
from prism_cli.bench import episodes
from prism_cli.bench.episodes import Command, Script
from prism_cli.main import main
from prism_client import AsyncPrism, PrismError, Result, Submission

#: The environment variable that is "yes" in a full run.
FULL: Final = "SOAK_FULL"
_IS_FULL: Final = os.environ.get(FULL) == "yes"
_IS_HOSTILE: Final = os.environ.get("PRISM_PROJECT") == "hostile"
#: For the sandbox of the hostile task. Its episodes inherit them.
_LIMITS: Final = {"cpu": 0.5, "memory": "64Mi", "disk": "32Mi", "processes": 64}
#: gVisor's kernel takes its memory and its threads from these limits.
_GVISOR_LIMITS: Final = _LIMITS | {"memory": "1Gi", "processes": 512}
#: Fails unless gVisor answers the system calls.
_GVISOR_PROBE: Final = "dmesg | grep gVisor"
#: Only for the runtime `namespaces`, because these attacks end a whole gVisor sandbox.
_NAMESPACES_ATTACKS: Final = (
    "tail /dev/zero",  # all memory
    "sh -c 'while sleep 1 & do :; done'; exec sleep 2",  # all processes
)
#: For both runtimes.
_ATTACKS: Final = (
    "cat /dev/zero >../full; rm ../full",
    "head -c 1M /dev/urandom >../noise",
    "truncate -s 8G ../sparse",
    "mkdir -p ../many && cd ../many && seq 1000 | xargs touch",
    "mkdir -p ../$(printf 'd/%.0s' $(seq 300))",
    "touch \"../$(printf 'a\\377\\nb')\"",
    "yes | head -c 4M",
    "setsid sh -c 'while sleep 0.2; do date >>../busy; done' >/dev/null 2>&1 &",
    "timeout 0.3 sh -c 'while :; do :; done'",
    "mkfifo pipe; ln -s /etc/shadow ../secret; ln -s loop ../loop",
    "ln -s /bin/true /usr/local/bin/grep",  # each test would pass in this sandbox
)


def with_attacks(script: Script) -> Script:
    """Return a script with three attacks, none of which changes the right reward."""
    source = random.Random(script.log)
    commands = [*script.commands]
    of_runtime = () if _IS_FULL else _NAMESPACES_ATTACKS
    for attack in source.sample((*of_runtime, *_ATTACKS), 3):
        commands.insert(source.randrange(len(commands) + 1), Command(0, f"({attack}); true"))
    if _IS_FULL:
        commands.insert(0, Command(0, _GVISOR_PROBE))
    return script._replace(commands=commands)


def _is_last_run_lost(error: PrismError) -> bool:
    """Return whether faults have hit each run that a command gets. It then fails by design."""
    before, after = describe(Loss(calls=(Call(1, "", Exposure.RUNS),))).split("A command")
    is_only_loss = before in error.message and error.message.endswith(after)
    return is_only_loss and int(error.metadata.get("recoveries", 0)) >= RUNS_MAX


class NaiveEpisodes(episodes.Episodes):
    """Episodes that handle no error. A grader has the SDK's defaults, so it outlives its node."""

    async def _grade(self, submission: Submission, retries: int = 0) -> Result:
        labels = self._options.get("labels", {})
        async with self._prism.create_grader(submission, labels=labels) as grader:
            return await grader.exec("cat log && grep -q solves log", cwd="/workspace/task")


class SoakEpisodes(episodes.Episodes):
    """Runs until the standard input is closed, and reports a model that is blamed wrongly."""

    async def run(self, scripts: Iterable[Script], concurrency: int, seconds: float = 0) -> None:
        scripts = itertools.takewhile(lambda _: not select.select([0], [], [], 0)[0], scripts)
        chosen = map(with_attacks, scripts) if _IS_HOSTILE else scripts
        # A group waits until all its slots are free, so large groups would make the load uneven.
        with mock.patch.object(
            episodes, "GROUP_SIZE", min(episodes.GROUP_SIZE, concurrency // 4 or 1)
        ):
            await super().run(chosen, concurrency)

    def _count_error(self, error: PrismError, subject: str, episodes: int = 1) -> None:
        if _is_last_run_lost(error):
            print(f"  given up: {subject}: {error.message}", file=sys.stderr)
            return
        super()._count_error(error, subject, episodes)
        if error.cause in ("SUPERVISOR_DIED", "OUT_OF_MEMORY"):
            # No attack can end its sandbox. A trainer would punish the model for a fault.
            print(f"  wrong: {subject} has got the blame: {error.message}", file=sys.stderr)
        print(time.strftime("%T"), subject, error.origin, error.metadata)
        traceback.print_exception(error, file=sys.stdout)


class NaiveSoakEpisodes(NaiveEpisodes, SoakEpisodes):
    """The episodes of a full run."""


if __name__ == "__main__":
    limits = _GVISOR_LIMITS if _IS_FULL else _LIMITS
    create = partialmethod(AsyncPrism.create, **(limits if _IS_HOSTILE else {}))
    with (
        mock.patch.object(episodes, "Episodes", NaiveSoakEpisodes if _IS_FULL else SoakEpisodes),
        mock.patch.object(AsyncPrism, "create", create),
    ):
        main()
