"""A user's shell and terminal. The terminal is tmux, and keeps each screen for a recording."""

import asyncio
import re
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.rigs.programs import checked

#: Both agents are large programs, and start slowly on a busy machine.
_WAIT_S: Final = 180
_LOOK_S: Final = 0.3


class Terminal:
    """Runs commands in a directory, with variables."""

    def __init__(self, directory: Path, variables: Mapping[str, str]) -> None:
        self.directory = directory
        self._variables = variables
        self._socket = directory.with_suffix(".tmux")
        self.screens: list[str] = []

    async def run(self, script: str, text: str = "") -> str:
        """Run a script that must succeed, without the terminal, and return all its output."""
        return await self._run("bash", "-eo", "pipefail", "-c", script, text=text)

    async def open(self) -> None:
        shell = "PS1='$ ' bash --norc"
        await self._tmux("-u", "-f/dev/null", "new-session", "-d", "-x110", "-y28", shell)
        await self.wait_for(r"\$\s*\Z")

    async def close(self) -> None:
        await self._tmux("kill-server")

    async def press(self, *keys: str) -> None:
        await self._tmux("send-keys", *keys)

    async def enter(self, line: str, until: str = r"^\$\s*\Z") -> str:
        """Type a line, and return the screen when it matches a pattern; by default, the prompt."""
        await self.press("-l", line)
        await self.wait_for(re.escape(line))
        before = self.screens[-1]
        await self.press("Enter")
        return await self.wait_for(until, other_than=before)

    async def wait_for(self, pattern: str, other_than: str = "") -> str:
        deadline_s = time.monotonic() + _WAIT_S
        while True:
            screen = await self._tmux("capture-pane", "-p")
            if [screen] != self.screens[-1:]:
                self.screens.append(screen)
            if screen != other_than and re.search(pattern, screen, re.MULTILINE):
                return screen
            assert time.monotonic() < deadline_s, f"no {pattern} on this screen:\n{screen}"
            await asyncio.sleep(_LOOK_S)

    async def modes(self) -> str:
        """Return whether the alternate screen, reports of the mouse and the cursor are on."""
        flags = "#{alternate_on} #{mouse_any_flag} #{cursor_flag}"
        return (await self._tmux("display-message", "-p", flags)).strip()

    async def _tmux(self, *arguments: str) -> str:
        return await self._run("tmux", "-S", str(self._socket), *arguments)

    async def _run(self, *command: str, text: str = "") -> str:
        done = await asyncio.to_thread(
            subprocess.run,
            command,
            cwd=self.directory,
            env=self._variables,
            input=text,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=900,
        )
        return checked(done).stdout
