"""The numbers in the documentation are those of the code: see docs/generators/numbers.py.

Other tests import these constants, so they pass with any value.
"""

import re

import pytest

from docs.generators.numbers import NUMBERS
from tests.promises.table import read_pages


@pytest.fixture(scope="module")
def written() -> dict[str, list[tuple[str, str]]]:
    """For each name in the pages, the pages that have it, with the last words before it."""
    found: dict[str, list[tuple[str, str]]] = {}
    for page, text in read_pages().items():
        for mark in re.finditer(r"<!--([A-Z_]+)-->", text):
            words = text[max(0, mark.start() - 40) : mark.start()].split()
            found.setdefault(mark[1], []).append((page, " ".join(words)))
    return found


@pytest.mark.parametrize("name", NUMBERS)
def test_a_page_has_the_number_of_the_code(name: str, written) -> None:
    number = NUMBERS[name]
    assert name in written, f"no page has {number}<!--{name}-->"
    for page, words in written[name]:
        assert re.search(rf"(?<![\d.,]){re.escape(number)}$", words), f"{page} must say {number}"


def test_each_name_in_a_page_has_a_number(written) -> None:
    assert not written.keys() - NUMBERS.keys()
