"""Launchers pass on their descriptors, and nothing else of the agent."""

import os
import re
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from prism_agent.paths import SUPERVISOR
from prism_agent.runtime.launcher import LaunchDescriptors, Launcher
from tests.integration.agent.steps import open_files

#: Ids that no sandbox of an agent gets.
FIRST_ID = 0x7FFE_0000

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can map a range of ids")


@pytest.fixture
def descriptors(tmp_path: Path) -> Iterator[LaunchDescriptors]:
    with LaunchDescriptors() as descriptors:
        descriptors.log = os.open(tmp_path / "log", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC)
        yield descriptors


def wait_until_ended(launcher: Launcher) -> None:
    deadline_s = time.monotonic() + 20
    while not launcher.has_ended():
        assert time.monotonic() < deadline_s
        time.sleep(0.005)


def test_launcher_has_nothing_of_the_agent_and_a_network_of_its_own() -> None:
    assert signal.getsignal(signal.SIGPIPE) == signal.SIG_IGN
    leaked = os.open("/dev/zero", os.O_RDONLY)
    os.set_inheritable(leaked, True)
    launcher = Launcher(SUPERVISOR, FIRST_ID)
    os.close(leaked)
    process = Path(f"/proc/{launcher.pid}")
    own = os.readlink("/proc/self/ns/net")
    deadline_s = time.monotonic() + 20
    # The address ::1 exists only if the device is up.
    while (
        os.readlink(process / "ns/net") == own
        or "00000000000000000000000000000001" not in (process / "net/if_inet6").read_text()
    ):
        assert time.monotonic() < deadline_s
        time.sleep(0.002)
    devices = (process / "net/dev").read_text()
    assert "lo:" in devices
    assert devices.count(":") == 1

    def files() -> set[str]:
        return {each.partition(":")[0] for each in open_files(launcher.pid)}

    while not files() <= {"/dev/null", "socket", "user"}:  # it still writes its settings
        assert time.monotonic() < deadline_s, files()
    assert os.readlink(process / "fd/3").startswith("socket:")
    assert (process / "environ").read_bytes() == b""
    (ignored,) = re.findall(r"SigIgn:\s(\S+)", (process / "status").read_text())
    assert int(ignored, 16) & (1 << (signal.SIGPIPE - 1)) == 0
    launcher.stop()
    wait_until_ended(launcher)


def test_missing_launcher_program_raises_and_leaks_no_descriptor() -> None:
    before = open_files()
    with pytest.raises(FileNotFoundError):
        Launcher(Path("/no/such/program"), 0)
    assert open_files() <= before


def test_launcher_ends_when_its_parent_closes_the_socket() -> None:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs:
        child = subprocess.Popen(
            [str(SUPERVISOR), "wait", str(theirs.fileno()), str(FIRST_ID)],
            pass_fds=[theirs.fileno()],
        )
    with pytest.raises(subprocess.TimeoutExpired):
        child.wait(0.05)
    ours.close()
    assert child.wait(20) == 0


@pytest.mark.parametrize(
    "packet",
    [
        b"no end", b"0\0", b"x\0" * 3000, b"\0" * 5000, b"no=setting\0",
        b"layer=/\0", b"tree=/\0layer=/no/such\0", b"filter=1\0" * 5, b"tree=/\0" * 9,
    ],
)  # fmt: skip
def test_invalid_packet_ends_the_launcher(descriptors: LaunchDescriptors, packet: bytes) -> None:
    launcher = Launcher(SUPERVISOR, FIRST_ID)
    socket.send_fds(launcher._socket, [packet], descriptors.all)
    wait_until_ended(launcher)
    launcher.stop()
