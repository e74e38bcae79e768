"""The permissions of `--chmod`: an octal number such as 755, or changes such as u+x,go=rX."""

import re
from typing import Final

from prism_contract.names import shorten
from prism_contract.numerals import parse_integer

_OCTAL: Final = re.compile(r"0*[0-7]{1,4}")
_CHANGE: Final = r"([-+=])([ugo]|[rwxXst]*)"
_CLAUSE: Final = re.compile(rf"([ugoa]*)((?:{_CHANGE})+)")
_WHO: Final = {"u": 0o4700, "g": 0o2070, "o": 0o1007, "a": 0o7777}
_BITS: Final = {"r": 0o444, "w": 0o222, "x": 0o111, "s": 0o6000, "t": 0o1000}
_SHIFTS: Final = {"u": 6, "g": 3, "o": 0}


def change_mode(text: str, mode: int, *, is_directory: bool = False) -> int:
    """Return the permissions after applying `--chmod`, which works like `chmod` without a umask.

    Raises:
        ValueError: The text is invalid.
    """
    if _OCTAL.fullmatch(text):
        return parse_integer(text, base=8)
    for clause in text.split(","):
        match = _CLAUSE.fullmatch(clause)
        if not match:
            raise ValueError(f"--chmod: {shorten(text)} is not a mode such as 755 or u+x")
        who = 0
        for letter in match[1] or "a":
            who |= _WHO[letter]
        for operator, letters in re.findall(_CHANGE, match[2]):
            bits = 0
            for letter in letters:
                if letter in _SHIFTS:
                    bits = (mode >> _SHIFTS[letter] & 0o7) * 0o111
                elif letter != "X" or is_directory or mode & 0o111:
                    bits |= _BITS[letter.lower()]
            if operator == "=":
                mode &= ~who
            mode = mode & ~(bits & who) if operator == "-" else mode | bits & who
    return mode
