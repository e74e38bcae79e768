"""A scripted episode in a git repository, which has no code for lost nodes."""

import asyncio
import time
from dataclasses import dataclass

from prism_client import AsyncSandbox

#: Makes a repository of Python's package `email`.
SET_UP = """
cp -r "$(python3 -c 'import email; print(*email.__path__)')" email && rm -rf email/__pycache__ &&
git init -q . && git config user.name a && git config user.email a@b &&
git add . && git commit -qm 0
"""
#: None gives the same result if it runs twice.
_COMMANDS = (
    "echo '# step {0}' >> email/utils.py",
    "sed -i '1i # step {0}' email/message.py && git add -A",
    "mkdir notes-{0} && wc -l email/*.py > notes-{0}/lines",
    "git commit -qam 'step {0}' && git log --format=%s > log",
    "mv email/errors.py errors-{0}.py && cp errors-{0}.py email/errors.py",
)
_FILES = "git add -A && git write-tree && git log --format='%T %s' && git fsck --no-dangling"


@dataclass
class Episode:
    """Runs `length` commands. `longest_s` is the time of the slowest one."""

    sandbox: AsyncSandbox
    length: int
    think_s: float = 0.0
    done: int = 0
    longest_s: float = 0.0

    async def run(self) -> str:
        """Return what describes the files and the commits at the end."""
        for number in range(self.length):
            began_s = time.monotonic()
            await self.sandbox.exec(_COMMANDS[number % len(_COMMANDS)].format(number), check=True)
            self.longest_s = max(self.longest_s, time.monotonic() - began_s)
            self.done += 1
            await asyncio.sleep(self.think_s)  # the model thinks
        return (await self.sandbox.exec(_FILES, check=True)).stdout
