"""Dockerfiles give the images that Docker has built of them. See `tests/docker_parity`."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from prism_client.aio.connection import Connection
from tests import needs
from tests.docker_parity.cases import CASES, Case, connect, read
from tests.rigs.shared import Project

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
    needs.root,
]
_RECORDED = [case for path in sorted(CASES.glob("*.txt")) for case in read(path) if case.result]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def connection(file_project: Project) -> AsyncIterator[Connection]:
    async with connect(file_project.api, file_project.name) as connected:
        yield connected


@pytest.mark.parametrize("case", _RECORDED, ids=lambda case: case.name)
async def test_image_is_that_of_docker(connection: Connection, case: Case, tmp_path: Path) -> None:
    found, error = await case.build(connection, case.write(tmp_path / "context"))
    assert found == list(case.result), error
