"""Divides the lists of a node's images and snapshots into pages."""

from collections.abc import Sequence
from typing import Final, TypeVar

from prism_contract.numerals import is_integer, parse_integer

_Item = TypeVar("_Item")
#: Maximum items on a page, so that it fits into one message.
_LISTED_MAX: Final = 2000


def cut_page(items: Sequence[_Item], token: str) -> tuple[Sequence[_Item], str]:
    """Return a page, and the token of the next one; empty if this is the last.

    The token is a position. So a caller can miss items if the list changes between its calls.
    """
    start = parse_integer(token) if is_integer(token) else 0
    end = start + _LISTED_MAX
    return items[start:end], str(end) if end < len(items) else ""
