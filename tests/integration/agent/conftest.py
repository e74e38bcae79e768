"""Fixtures of the agent tests: a fake control plane, real agent processes, a READY sandbox.

Each `why_no_…` function returns why this machine cannot run some tests, or "" if it can.
"""

import functools
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import pytest

from prism_agent.linux import cgroup_discovery, user_namespace
from prism_agent.linux.mounts import mount_points_below
from prism_agent.paths import RELAY, SUPERVISOR
from prism_agent.runtime.gvisor import release
from prism_agent.runtime.registry import AUTO, candidates
from prism_agent.runtime.vm import qemu
from prism_agent.runtime.vm.kernel import find_kernel
from tests.installed import need
from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.internet import (
    PUBLIC,
    FakeInternet,
    InternetAgent,
    why_no_network_namespaces,
)
from tests.integration.agent.process import AgentProcess


def why_no_sandboxes() -> str | None:
    """Return why sandboxes of the runtime `namespaces` cannot run here."""
    need(str(SUPERVISOR))
    return user_namespace.problem()


@functools.cache
def why_no_cgroups() -> str:
    """Return why the agent cannot use cgroups here."""
    # With the same name, another process of pytest could remove the cgroup during this check.
    groups, problem = cgroup_discovery.find_on_this_machine(f"test-cgroups-{os.getpid()}")
    if groups is None:
        return problem
    groups.close()
    return ""


def why_no_gvisor() -> str:
    """Return why this user or this machine cannot run sandboxes of gVisor."""
    if os.geteuid() != 0:
        return "needs root"
    need(str(SUPERVISOR))
    if reason := why_no_cgroups():
        return reason
    release.find_runsc()  # without it, the tests must fail: `make gvisor` installs it
    return ""


def why_no_vm() -> str:
    """Return why this user or this machine cannot run virtual machines."""
    if os.geteuid() != 0:
        return "needs root"
    if not os.access(qemu.QEMU, os.X_OK) or find_kernel() is None:
        return "needs QEMU and a kernel: run `make vm-kernel`"
    return why_no_sandboxes() or why_no_cgroups()


#: For a runtime that needs more than others, the function that says why it cannot run here.
_WHY_NO_RUNTIME: Final = {"gvisor": why_no_gvisor, "vm": why_no_vm}


def usable(name: str) -> str:
    """Return the name of a runtime, or skip the test if it cannot run here."""
    if reason := _WHY_NO_RUNTIME.get(name, why_no_sandboxes)():
        pytest.skip(f"{name}: {reason}")
    return name


@pytest.fixture(scope="module", params=sorted(candidates(AUTO)))
def runtime(request: pytest.FixtureRequest) -> str:
    """The name of each runtime that runs programs, in turn."""
    return usable(request.param)


@pytest.fixture
def needs_sandboxes() -> None:
    if reason := why_no_sandboxes():
        pytest.skip(reason)


@pytest.fixture
def needs_cgroups() -> None:
    if reason := why_no_cgroups():
        pytest.skip(f"no cgroups: {reason}")


@pytest.fixture
async def control_plane() -> AsyncIterator[FakeControlPlane]:
    control_plane = FakeControlPlane()
    await control_plane.start()
    yield control_plane
    await control_plane.stop()


@asynccontextmanager
async def running(process: AgentProcess) -> AsyncIterator[AgentProcess]:
    """Run an agent for the block, end it with SIGTERM, and check that it logged no traceback.

    With --on-exit=delete it must leave no mounts. Without it, or if the test has killed it, its
    sandboxes are removed here.
    """
    await process.start()
    try:
        yield process
    finally:
        was_killed = await process.end() == -signal.SIGKILL
        if was_killed or "--on-exit=delete" not in process.flags:
            await process.clear()
    assert "Traceback" not in process.log.read_text()
    if "--on-exit=delete" in process.flags:
        assert mount_points_below(process.data_dir) == []


@pytest.fixture
async def agent(
    needs_sandboxes: None, control_plane: FakeControlPlane, tmp_path: Path
) -> AsyncIterator[AgentProcess]:
    """An agent with the runtime `namespaces`. It deletes its sandboxes when it ends."""
    flags = ("--runtime=namespaces", "--on-exit=delete")
    async with running(AgentProcess(tmp_path / "data", control_plane.address, *flags)) as process:
        yield process


@pytest.fixture
async def fake_agent(
    control_plane: FakeControlPlane, tmp_path: Path
) -> AsyncIterator[AgentProcess]:
    """An agent with the fake runtime, which runs no processes."""
    process = AgentProcess(tmp_path / "data", control_plane.address, "--runtime=fake")
    async with running(process):
        yield process


@pytest.fixture
async def internet(tmp_path: Path) -> AsyncIterator[FakeInternet]:
    if reason := why_no_network_namespaces():
        pytest.skip(reason)
    need(str(RELAY))
    made = FakeInternet()
    try:
        await made.start(tmp_path)
        yield made
    finally:
        await made.stop()


@pytest.fixture
async def internet_agent(
    needs_sandboxes: None,
    internet: FakeInternet,
    control_plane: FakeControlPlane,
    tmp_path: Path,
) -> AsyncIterator[InternetAgent]:
    """An agent on the host of the fake internet, which also answers its DNS queries."""
    control = await internet.bridge(False, control_plane.address)
    process = InternetAgent(
        internet,
        tmp_path / "data",
        control,
        "--on-exit=delete",
        "--egress",
        f"--dns-servers={PUBLIC}",
    )
    async with running(process):
        yield process


@pytest.fixture
async def sandbox(control_plane: FakeControlPlane, agent: AgentProcess) -> str:
    """A READY sandbox with the default limits."""
    await control_plane.create("sb-1")
    return "sb-1"
