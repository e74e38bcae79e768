"""Parameters of which `make test` tries a few, and `make test-full` the rest.

The ids of the rest begin with `more-`. To select them, list `FILE::*[*more-` in `tests/parts.toml`.
"""

from collections.abc import Container, Iterable

import pytest


def more(value: object) -> object:
    """Return a parameter that only `make test-full` tries, such as a large number of examples."""
    return pytest.param(value, id=f"more-{value}")


def seeds(values: Iterable[int], quick: Container[int] = (0,)) -> list[object]:
    """Return a parameter for each seed. `make test` tries only those in `quick`."""
    return [each if each in quick else more(each) for each in values]
