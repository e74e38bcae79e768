"""The commands that only keep a container running. A recovery may hide their restart."""

import re
from collections.abc import Sequence
from typing import Final

_DIRECTORY: Final = r"((/usr)?/bin/)?"
_SHELL: Final = rf"{_DIRECTORY}(ba)?sh"
_SLEEP: Final = rf"{_DIRECTORY}sleep (infinity|[0-9]+[smhd]?)"
_WAIT: Final = rf"{_SLEEP}|{_DIRECTORY}(tail -f /dev/null|cat)"
_SCRIPT: Final = rf"(exec )?({_WAIT})|while (true|:); do {_SLEEP}; done"
_KEEP_ALIVE_COMMAND: Final = re.compile(rf"{_WAIT}|{_SHELL}( -c ({_SCRIPT}))?")


def only_keeps_alive(argv: Sequence[str]) -> bool:
    """Return whether a command does nothing but keep a container running.

    Args:
        argv: The whole command, including the entrypoint of the image. Empty means no command.
    """
    return not argv or _KEEP_ALIVE_COMMAND.fullmatch(" ".join(argv)) is not None
