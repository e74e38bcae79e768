"""Runs each test with the runtimes that declare what it needs, and prints the table of results.

The tests of a file share one agent for each runtime.
"""

import os
from collections import defaultdict
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import pytest_asyncio

from prism_agent.runtime.gvisor.runtime import NEED_CURRENT_RELEASE
from prism_agent.runtime.registry import AUTO, RUNTIMES, candidates
from prism_daemon_base.capabilities import Capability
from tests import needs
from tests.integration.agent.suite import wrapped
from tests.integration.agent.suite.wrapped import WrappedRuntime
from tests.rigs.agent.process import MAIN, AgentProcess
from tests.rigs.agent.shared_fixtures import (
    agent_with,
    control_plane,
    delete_sandboxes,
    narrow_stub,
    sandbox,
)
from tests.rigs.fakes.control_plane import FakeControlPlane

__all__ = ["control_plane", "delete_sandboxes", "narrow_stub", "sandbox"]

_DECLARED = {kind.name: kind.capabilities for kind in (*RUNTIMES, WrappedRuntime)}
#: Each test boots a machine, which takes seconds without KVM. So only `make vm` runs them.
_NAMES = ("vm",) if os.environ.get("PRISM_TEST_VM") else (*candidates(AUTO), WrappedRuntime.name)
#: Each promise, with its result for each runtime.
_table: defaultdict[str, dict[str, str]] = defaultdict(dict)
#: The promise and the runtime of each test, by its id.
_cells: dict[str, tuple[str, str]] = {}


@pytest.fixture(scope="module", params=_NAMES)
def runtime(request: pytest.FixtureRequest) -> str:
    return needs.runtime(request.param)


@pytest.fixture(scope="module")
def agent_flags() -> tuple[str, ...]:
    """Further flags for the agents of a file, which can replace this fixture."""
    return ()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def agent(
    runtime: str,
    agent_flags: tuple[str, ...],
    control_plane: FakeControlPlane,
    tmp_path_factory: pytest.TempPathFactory,
) -> AsyncIterator[AgentProcess]:
    program = wrapped.PROGRAM if runtime == WrappedRuntime.name else MAIN
    directory = tmp_path_factory.mktemp(runtime)
    async with agent_with(
        runtime, control_plane, directory, *agent_flags, program=program
    ) as process:
        yield process


@pytest.fixture(autouse=True)
def capabilities(
    request: pytest.FixtureRequest, agent: AgentProcess, control_plane: FakeControlPlane
) -> set[Capability]:
    """What the agent has reported. Without root or cgroups, that is less than is declared."""
    (status,) = control_plane.registrations[-1].runtimes
    reported = set(map(Capability, status.capabilities))
    if missing := _needs(request.node) - reported:
        if missing & {Capability.DISK, Capability.VOLUMES, Capability.SECRET_FILES}:
            needs.root.check()
        if missing & {Capability.NETWORKS, Capability.PRIVATE_NETWORKS}:
            needs.networks.check()
        if status.name == "gvisor" and missing <= NEED_CURRENT_RELEASE:
            needs.current_gvisor.check()
        needs.cgroups.check()
        pytest.fail(f"the agent does not report {missing}")
    return reported


def _needs(item: pytest.Item) -> set[Capability]:
    return {each for mark in item.iter_markers("capabilities") for each in mark.args}


def _names_its_runtime(item: pytest.Item) -> bool:
    return any(mark.args[0] == "runtime" for mark in item.iter_markers("parametrize"))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    kept = []
    for item in items:
        if item.path.parent == Path(__file__).parent and not _names_its_runtime(item):
            assert isinstance(item, pytest.Function)
            name = str(item.callspec.params["runtime"])
            promise = f"{item.path.stem[5:]}: {item.originalname[5:].replace('_', ' ')}"
            if not _needs(item) <= _DECLARED[name]:
                _table[promise][name] = "not declared"
                continue
            if name == WrappedRuntime.name and not item.get_closest_marker("core"):
                continue
            _cells[item.nodeid] = promise, name
        kept.append(item)
    items[:] = kept


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.nodeid in _cells and (report.when == "call" or not report.passed):
        promise, name = _cells[report.nodeid]
        if _table[promise].get(name) != "FAILED":
            _table[promise][name] = "FAILED" if report.failed else report.outcome


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--table", action="store_true", help="print the suite's results by runtime")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    if terminalreporter.config.getoption("table", False):
        for promise, results in [
            ("", dict(zip(_NAMES, _NAMES, strict=True))),
            *sorted(_table.items()),
        ]:
            cells = "".join(f"{results.get(name, '-'):14}" for name in _NAMES)
            terminalreporter.write_line(cells + promise)
