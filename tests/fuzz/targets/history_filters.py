"""Filters and patterns for histories: each is refused, or becomes SQL without any of its text."""

import contextlib
import re

from prism_contract.errors import InvalidArgumentError
from prism_control.archive.filters import Parameters, parse_filter, parse_pattern


def run(data: bytes) -> None:
    text = data.decode("utf-8", "replace")
    with contextlib.suppress(InvalidArgumentError):
        sql = parse_filter(text, Parameters())
        words = "AND|OR|IS NOT|TRUE|NULL|AS DOUBLE"
        assert re.fullmatch(rf"([a-z_()<=>!, ]|\[?\$p\d+\]?|''|- |/ 1e.|{words})+", sql)
        assert sql.count("(") == sql.count(")")
    with contextlib.suppress(InvalidArgumentError):
        fixed = [parse_pattern(it, Parameters()) for it in ("/a", "/a*")]
        assert parse_pattern(text, Parameters()) in fixed
