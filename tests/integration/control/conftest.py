"""A cluster that several test files share."""

from collections.abc import Iterator

import pytest

from tests.rigs.cluster import Cluster


@pytest.fixture(scope="package")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes that stay up. Tests may create sandboxes, but must not stop nodes."""
    with Cluster(tmp_path_factory.mktemp("three"), 3) as made:
        yield made
