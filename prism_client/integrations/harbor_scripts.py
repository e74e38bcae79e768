"""Finds Codex and Claude Code in the scripts with which Harbor starts them. Needs no Harbor."""

import re
import shlex
from dataclasses import dataclass
from typing import Final

from prism_client.aio.agents import Agent, find_resumption

_PIPEFAIL: Final = r"(?:\(set -o pipefail\) 2>/dev/null && )?set -o pipefail; "
#: Quoted for a shell, so that nothing is expanded.
_OPTIONS: Final = r"[^$`;|&<>\n]*?"
_LOG: Final = r" \| tee (?P<log>[\w./-]+)"
#: The scripts of Harbor 0.26 to 0.32. Only `setup` runs again. Any other script is not continued.
_SCRIPTS: Final = (
    re.compile(
        rf"(?P<setup>{_PIPEFAIL}if \[ -s ~/\.nvm/nvm\.sh \]; then \. ~/\.nvm/nvm\.sh; fi; "
        rf"(?:\w+= )*)(?P<command>codex exec {_OPTIONS}) -- .* 2>&1 <[\w./-]+{_LOG}",
        re.DOTALL,
    ),
    re.compile(
        rf'(?P<setup>{_PIPEFAIL}export PATH="\$HOME/\.local/bin:\$PATH"; )'
        r'(?:\w+="\$\w+"; unset \w+; printf "%s" "\$\w+" \| |\{ rm -f [\w./-]+ 2>/dev/null; )'
        rf"(?P<command>claude {_OPTIONS} --print) 2>&1(?:; \}} <[\w./-]+)?{_LOG}"
    ),
)


@dataclass(frozen=True)
class ResumingScript:
    """An agent, and the script that continues its session and its log."""

    agent: Agent
    #: The script up to the prompt.
    command: str
    log: str

    def text(self, prompt: str) -> str:
        """Return the script for a prompt."""
        return f"{self.command} {shlex.quote(prompt)} 2>&1 </dev/null | tee -a {self.log}"


def find_resuming_script(script: str) -> ResumingScript | None:
    """Return how a script of Harbor goes on after a loss; None if it cannot."""
    match = next(filter(None, (it.fullmatch(script) for it in _SCRIPTS)), None)
    if match is None:
        return None
    try:
        resumption = find_resumption(shlex.split(match["command"]))
    except ValueError:  # a quote is not closed
        return None
    if resumption is None:
        return None
    command = match["setup"] + shlex.join(resumption.argv)
    return ResumingScript(resumption.agent, command, match["log"])
