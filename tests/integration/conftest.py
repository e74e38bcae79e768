"""Fixtures for the cluster that tests share. `tests/rigs/shared.py` has an example."""

import contextlib
from collections.abc import AsyncIterator, Generator, Iterator
from pathlib import Path

import pytest

from prism_client import AsyncPrism
from tests import needs
from tests.integration.lazy_images import LazyLab, run_lazy_lab
from tests.rigs.fakes.object_store import ObjectStore, run_object_store
from tests.rigs.gateway import GatewayClient
from tests.rigs.registry import Registry
from tests.rigs.shared import DEFAULT, Project, SharedDaemons


class _StopWhenIdle:
    """A plugin, because the hooks of this file do not run for the tests of other folders."""

    def __init__(self, daemons: SharedDaemons) -> None:
        self._daemons = daemons

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(
        self, item: pytest.Item, nextitem: pytest.Item | None
    ) -> Generator[None, None, None]:
        yield
        # Within a file, Playwright's event loop may be running.
        if nextitem is not None and nextitem.path != item.path:
            self._daemons.stop_if_idle()


@pytest.fixture(scope="session")
def shared(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SharedDaemons]:
    """The daemons of the shared cluster. Its agents may use the fixture `registry`."""
    needs.sandboxes.check()
    if needs.programs("docker-registry", "skopeo").is_met:
        request.getfixturevalue("registry")  # agents read its settings when they start
    daemons = SharedDaemons(lambda: tmp_path_factory.mktemp("shared"))
    request.config.pluginmanager.register(plugin := _StopWhenIdle(daemons))
    yield daemons
    request.config.pluginmanager.unregister(plugin)
    daemons.close()


@pytest.fixture
def project(shared: SharedDaemons) -> Iterator[Project]:
    """A new project for one test. A file can replace this fixture with `file_project`."""
    with shared.project() as made:
        yield made


@pytest.fixture(scope="module")
def file_project(shared: SharedDaemons) -> Iterator[Project]:
    """A new project for all tests of a file, if they share what is slow to make."""
    with shared.project() as made:
        yield made


@pytest.fixture
async def prism(project: Project) -> AsyncIterator[AsyncPrism]:
    """A client of `project`."""
    async with project.client() as client:
        yield client


@pytest.fixture(scope="module")
def gateway_project(shared: SharedDaemons) -> Iterator[Project]:
    """The project in which gateways work. It is empty at the beginning of each file."""
    with shared.project(DEFAULT) as made:
        yield made


@pytest.fixture(scope="module")
def gateway(shared: SharedDaemons, gateway_project: Project) -> GatewayClient:
    """A client of the shared gateway."""
    return shared.gateway


@pytest.fixture(params=["nodes", "store"])
def store(request: pytest.FixtureRequest) -> Iterator[ObjectStore | None]:
    """The place for second copies of steps: None for another node, and then an object store."""
    with run_object_store() if request.param == "store" else contextlib.nullcontext() as found:
        yield found


@pytest.fixture
async def lazy(registry: Registry, tmp_path: Path) -> AsyncIterator[LazyLab]:
    """A cluster whose nodes load images on demand. The test adds its agents."""
    async with run_lazy_lab(tmp_path, registry) as lab:
        yield lab


@pytest.fixture
def local_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where the agents of node groups with the provider `local` have their data."""
    monkeypatch.setenv("LOCAL_NODES_DIRECTORY", str(tmp_path / "nodes"))
    return tmp_path / "nodes"
