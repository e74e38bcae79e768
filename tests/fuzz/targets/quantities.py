"""Numbers, amounts and durations: each is refused with a message, or is plain and in range."""

import contextlib
import math
import re

from prism_contract import numerals, quantities
from prism_contract.errors import InvalidArgumentError

_PARSERS = (
    (numerals.parse_integer, ValueError),
    (numerals.parse_decimal, ValueError),
    (quantities.parse_cpu, InvalidArgumentError),
    (quantities.parse_small_bytes, InvalidArgumentError),
    (quantities.parse_duration, InvalidArgumentError),
)


def run(data: bytes) -> None:
    for text in data.decode(errors="replace").split(",", 10):
        with contextlib.suppress(InvalidArgumentError):
            quantities.parse_priority(text)
        for parse, refusal in _PARSERS:
            with contextlib.suppress(refusal):
                assert 0 <= parse(text) < math.inf
                assert re.fullmatch("[0-9.][-+0-9.a-zA-Z]*", text)
