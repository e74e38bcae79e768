"""Launchers pass on their descriptors, and nothing else of the agent."""

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from prism_agent.data.images.manifests import LAYERS_MAX
from prism_agent.paths import SUPERVISOR
from prism_agent.runtime.launcher import LaunchDescriptors, Launcher
from prism_contract.limits import VOLUMES_PER_SANDBOX_MAX
from tests import needs
from tests.rigs.agent.steps import open_files
from tests.rigs.waiting import until

#: Ids that no sandbox of an agent gets.
FIRST_ID = 0x7FFE_0000

pytestmark = needs.agent_rights


@pytest.fixture
def descriptors(tmp_path: Path) -> Iterator[LaunchDescriptors]:
    with LaunchDescriptors() as descriptors:
        descriptors.log = os.open(tmp_path / "log", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC)
        yield descriptors


async def test_launcher_has_nothing_of_the_agent_and_a_network_of_its_own() -> None:
    assert signal.getsignal(signal.SIGPIPE) == signal.SIG_IGN
    leaked = os.open("/dev/zero", os.O_RDONLY)
    os.set_inheritable(leaked, True)
    launcher = Launcher(SUPERVISOR, FIRST_ID)
    os.close(leaked)
    process = Path(f"/proc/{launcher.pid}")
    own = os.readlink("/proc/self/ns/net")
    await until(lambda: os.readlink(process / "ns/net") != own)
    # The address ::1 exists only if the device is up.
    await until(lambda: f"{1:032}" in (process / "net/if_inet6").read_text())
    devices = (process / "net/dev").read_text()
    assert "lo:" in devices
    assert devices.count(":") == 1

    def files() -> set[str]:
        return {each.partition(":")[0] for each in open_files(launcher.pid)}

    await until(lambda: files() <= {"/dev/null", "socket", "user"})  # it writes its settings
    assert os.readlink(process / "fd/3").startswith("socket:")
    assert (process / "environ").read_bytes() == b""
    (ignored,) = re.findall(r"SigIgn:\s(\S+)", (process / "status").read_text())
    assert int(ignored, 16) & (1 << (signal.SIGPIPE - 1)) == 0
    launcher.stop()
    await until(launcher.has_ended)


@pytest.mark.parametrize(
    "arguments",
    [
        ["x"] * 3000,
        [""] * 5000,
        ["no=setting"],
        ["layer=/"],
        ["tree=/", "layer=/no/such"],
        ["filter=1"] * 5,
        ["tree=/"] * 9,
    ],
)
async def test_invalid_arguments_end_the_launcher(
    descriptors: LaunchDescriptors, arguments: list[str]
) -> None:
    launcher = Launcher(SUPERVISOR, FIRST_ID)
    launcher.launch(arguments, descriptors)
    await until(launcher.has_ended)


async def test_a_jail_takes_all_unpacked_layers_and_volumes(
    descriptors: LaunchDescriptors, tmp_path: Path
) -> None:
    shares = [f"layer={tmp_path}"] * (LAYERS_MAX + VOLUMES_PER_SANDBOX_MAX)
    launcher = Launcher(SUPERVISOR, FIRST_ID)
    launcher.launch(["jail", *shares, "unknown=last"], descriptors)
    await until(launcher.has_ended)
    assert "Argument list too long" not in (tmp_path / "log").read_text()


async def test_a_launcher_can_be_killed_before_it_has_a_program() -> None:
    launcher = Launcher(SUPERVISOR, FIRST_ID)
    launcher.kill()
    await until(launcher.has_ended)
    launcher.stop()
