"""Escapes the control characters in users' text, so that a terminal shows them as text."""

import re
from typing import Final

#: Only these characters need a closer look.
_NOT_PLAIN: Final = "[^ -~]"


def escape_controls(text: str, kept: str = "") -> str:
    """Return a text in which all control characters are escaped, except those in `kept`."""

    def escape(found: re.Match[str]) -> str:
        character = found[0]
        return character if character.isprintable() or character in kept else repr(character)[1:-1]

    return text if text.isprintable() else re.sub(_NOT_PLAIN, escape, text)
