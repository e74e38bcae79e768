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

from prism_cli.bench import episodes
from prism_cli.bench.episodes import Command, Script
from prism_cli.main import main
from prism_client import AsyncPrism, PrismError

_IS_HOSTILE: Final = os.environ.get("PRISM_PROJECT") == "hostile"
#: For the sandbox of the hostile task. Its episodes inherit them.
_LIMITS: Final = {"cpu": 0.5, "memory": "64Mi", "disk": "32Mi", "processes": 64}
_ATTACKS: Final = (
    "tail /dev/zero",  # all memory
    "sh -c 'while sleep 1 & do :; done'; exec sleep 2",  # all processes
    "cat /dev/zero >../full; rm ../full",
    "head -c 1M /dev/urandom >../noise",
    "truncate -s 8G ../sparse",
    "mkdir -p ../many && cd ../many && seq 1000 | xargs touch",
    "mkdir -p ../$(printf 'd/%.0s' $(seq 300))",
    "touch \"../$(printf 'a\\377\\nb')\"",
    "yes | head -c 4M",
    "setsid sh -c 'while sleep 0.2; do date >>../busy; done' >/dev/null 2>&1 &",
    "timeout 0.3 sh -c 'while :; do :; done'",
    "mkfifo pipe; ln -s /etc/shadow secret; ln -s loop loop",
    "ln -s /bin/true /usr/local/bin/grep",  # each test would pass in this sandbox
)


def with_attacks(script: Script) -> Script:
    """Return a script with three attacks, none of which changes the right reward."""
    source = random.Random(script.log)
    commands = [*script.commands]
    for attack in source.sample(_ATTACKS, 3):
        commands.insert(source.randrange(len(commands) + 1), Command(0, f"({attack}); true"))
    return script._replace(commands=commands)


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
        super()._count_error(error, subject, episodes)
        if error.cause in ("SUPERVISOR_DIED", "OUT_OF_MEMORY"):
            # No attack can end its sandbox. A trainer would punish the model for a fault.
            print(f"  wrong: {subject} has got the blame: {error.message}", file=sys.stderr)
        print(time.strftime("%T"), subject, error.origin, error.metadata)
        traceback.print_exception(error, file=sys.stdout)


if __name__ == "__main__":
    create = partialmethod(AsyncPrism.create, **(_LIMITS if _IS_HOSTILE else {}))
    with (
        mock.patch.object(episodes, "Episodes", SoakEpisodes),
        mock.patch.object(AsyncPrism, "create", create),
    ):
        main()
