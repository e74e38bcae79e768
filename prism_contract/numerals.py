"""The strict parser for numbers that come from outside as text.

`int()` and `float()` read Python's own syntax: signs, blanks, underscores, prefixes such as `0o`,
the digits of all scripts, `nan` and `inf`. Callers do not expect these, so `deploy/mypy_numbers.py`
reports code that calls them with a text.
"""

import math
import re
from typing import Final

#: Enough for 128 bits in each base. The limit also keeps a conversion fast.
CHARACTERS_MAX: Final = 64

_DIGITS: Final = {8: "01234567", 10: "0123456789", 16: "0123456789abcdefABCDEF"}
#: Programs print small floats with an exponent, such as `1e-05`. No float needs four digits there.
_DECIMAL: Final = re.compile(r"(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][-+]?[0-9]{1,3})?")


def is_integer(text: str | bytes, *, base: int = 10, signed: bool = False) -> bool:
    """Return whether `parse_integer` accepts the text. `str.isdigit` also accepts `²`."""
    if len(text) > CHARACTERS_MAX:
        return False
    digits = text if isinstance(text, str) else text.decode("latin-1")
    if signed:
        digits = digits.removeprefix("-")
    return bool(digits) and not digits.strip(_DIGITS[base])


def parse_integer(text: str | bytes, *, base: int = 10, signed: bool = False) -> int:
    """Return the value of ASCII digits in base 8, 10 or 16. `signed` allows a minus sign.

    Raises:
        ValueError: The text is empty, is too long, or has any other character.
    """
    if not is_integer(text, base=base, signed=signed):
        raise ValueError(f"{text[:CHARACTERS_MAX]!r} is not a whole number")
    return int(text, base)


def parse_decimal(text: str | bytes, *, signed: bool = False) -> float:
    """Return the finite value of text such as `2`, `0.5` or `1e-05`. `signed` allows a minus sign.

    Raises:
        ValueError: The text is too long, or is not such a number.
    """
    if len(text) <= CHARACTERS_MAX:
        number = text if isinstance(text, str) else text.decode("latin-1")
        if _DECIMAL.fullmatch(number.removeprefix("-") if signed else number) and math.isfinite(
            value := float(number)
        ):
            return value
    raise ValueError(f"{text[:CHARACTERS_MAX]!r} is not a number")
