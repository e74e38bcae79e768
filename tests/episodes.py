"""A scripted episode in a git repository, which goes on after its sandbox was restored."""

import asyncio
import time
from dataclasses import dataclass, field

from prism_client import AsyncSandbox, SandboxRestoredError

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
    """Runs `length` commands. `went_on_s` is the monotonic time of the first one after a loss."""

    sandbox: AsyncSandbox
    length: int
    think_s: float = 0.0
    done: int = 0
    repeated: int = 0
    went_on_s: float = 0.0
    _done_after: dict[int, int] = field(default_factory=dict)

    async def run(self) -> str:
        """Return what describes the files and the commits at the end."""
        is_restored = must_undo = False
        while True:
            is_last = self.done == self.length
            command = _FILES if is_last else _COMMANDS[self.done % len(_COMMANDS)].format(self.done)
            try:
                if must_undo:  # the sandbox may have a step whose result never arrived
                    await self.sandbox.restore(max(self._done_after, default=0))
                    must_undo = False
                result = await self.sandbox.exec(command, check=True)
            except SandboxRestoredError as restored:
                self._done_after = {k: v for k, v in self._done_after.items() if k <= restored.step}
                kept = max(self._done_after.values(), default=0)
                self.repeated, self.done, is_restored = self.repeated + self.done - kept, kept, True
                must_undo = True
                continue
            if is_restored and not self.went_on_s:
                self.went_on_s = time.monotonic()
            if is_last:
                return result.stdout
            self.done += 1
            self._done_after[result.step or 0] = self.done
            await asyncio.sleep(self.think_s)
