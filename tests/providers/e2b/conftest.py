"""The gateway and the image that all tests of E2B's packages share."""

from collections.abc import Iterator

import pytest
from e2b_gateway import import_image, run_gateway

from tests.rigs import image_builder


@pytest.fixture(scope="session", autouse=True)
def gateway() -> Iterator[str]:
    """The URL of a gateway for the cluster of these tests."""
    with run_gateway() as url:
        yield url


@pytest.fixture(scope="session")
def debian() -> str:
    """The name of an image of the cluster."""
    return import_image(image_builder.debian_image(), "e2b-test/debian:1")
