"""What tests need from the machine. This is the only way to skip a test.

    @needs.root                            # for one test
    pytestmark = [needs.programs("ssh")]   # for a file
    needs.cgroups.check()                  # in a fixture, or for some parameters

A need of only one file is a `Need` in that file. With PRISM_TEST_SKIPS=fail, a test whose need is
missing fails instead, unless the need is optional, or an ordinary user lacks privileges.
The probes import Prism late, because the tests of providers lack the agent.

PYTEST_DONT_REWRITE: conftest.py imports this plugin before pytest loads it.
"""

import functools
import os
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar

import pytest

_Test = TypeVar("_Test", bound=Callable[..., Any])
#: The bit of this capability, from <linux/capability.h>.
_CAP_SYS_ADMIN: Final = 1 << 21
#: The first range of users of this namespace: its start here, its start outside, and its size.
_USERS: Final = [int(each) for each in Path("/proc/self/uid_map").read_text().split()[:3]]
#: Whether an ordinary user has started the tests.
_IS_USER: Final = os.geteuid() != 0 or _USERS[1] != 0
#: The remedy for all that depends on privileges.
_AS_ROOT: Final = "sudo make test" if _IS_USER else "make test in `docker run --privileged`"
#: Stands between the two parts of the reason of a skip.
_BEFORE_REMEDY: Final = "; to run: "


@dataclass(frozen=True)
class Need:
    """Something that a machine may lack. It can be used like a mark of pytest."""

    #: Completes the sentence "the test needs …".
    what: str
    #: Returns a true value if the machine has it. Each process calls it at most once.
    probe: Callable[[], object]
    #: The command that runs the test too, or else what to change.
    remedy: str
    #: The needs that are checked before this one.
    after: tuple["Need", ...] = ()
    #: Whether CI may lack it, because no installation can provide it, or another target runs it.
    is_optional: bool = False

    @functools.cached_property
    def missing(self) -> "Need | None":
        """The first of `after` and this need that the machine lacks; None if it has all."""
        for each in self.after:
            if each.missing:
                return each.missing
        return None if self.probe() else self

    @property
    def is_met(self) -> bool:
        """Whether the machine has it. For a test of which only a few lines need it."""
        return self.missing is None

    @property
    def reason(self) -> str:
        """The text of the skip."""
        return f"needs {self.what}{_BEFORE_REMEDY}{self.remedy}"

    def check(self) -> None:
        """Skip the running test if the machine lacks this need."""
        if self.missing is None:
            return
        is_expected = self.missing.is_optional or (_IS_USER and self.missing.remedy == _AS_ROOT)
        if os.environ.get("PRISM_TEST_SKIPS") == "fail" and not is_expected:
            pytest.fail(f"no skips are allowed, and the test {self.missing.reason}", pytrace=False)
        pytest.skip(self.missing.reason)  # noqa: TID251

    @property
    def mark(self) -> pytest.Mark:
        """The mark, which pytest takes from each item of `pytestmark`."""
        return pytest.mark.needs.with_args(self).mark

    def __call__(self, test: _Test) -> _Test:
        return pytest.mark.needs.with_args(self)(test)


def succeeds(*command: str) -> bool:
    """Return whether a program exists and ends with the status 0. It runs in the checkout."""
    if shutil.which(command[0]) is None:
        return False
    done = subprocess.run(command, capture_output=True, cwd=Path(__file__).parents[1], check=False)
    return done.returncode == 0


def programs(*names: str, remedy: str = "make install-dev", is_optional: bool = False) -> Need:
    """Return the need for programs, given by their paths or by their names in PATH."""
    return Need(
        ", ".join(names), lambda: all(map(shutil.which, names)), remedy, is_optional=is_optional
    )


def linux(major: int, minor: int, release: str = os.uname().release) -> Need:
    """Return the need for a version of the kernel, by default of this machine's."""
    found = [int(each) for each in re.findall(r"\d+", release)[:2]]
    return Need(
        f"Linux {major}.{minor}",
        lambda: found >= [major, minor],
        "use a newer kernel",
        is_optional=True,
    )


def _may_mount() -> bool:
    status = Path("/proc/self/status").read_text()
    effective = int(status.partition("CapEff:")[2].split()[0], 16)
    return os.geteuid() == 0 and bool(effective & _CAP_SYS_ADMIN)


def _is_root() -> bool:
    return _USERS == [0, 0, 2**32 - 1] and _may_mount()


#: Looks for cgroups as an agent does. That can move the process to another cgroup.
_FIND_CGROUPS: Final = """
import os
from prism_agent.linux import cgroup_discovery, systemd_scope
name = f"test-cgroups-{os.getpid()}"
systemd_scope.enter(name)
cgroup_discovery.find_on_this_machine(name)[0].close()
"""


def _has_cgroups() -> bool:
    return succeeds(sys.executable, "-c", _FIND_CGROUPS)


def _has_runsc() -> bool:
    from prism_agent.runtime.gvisor import release

    try:
        release.find_runsc()
    except release.NoRunscError:
        return False
    return True


def _has_current_runsc() -> bool:
    from prism_agent.runtime.gvisor import release

    return _has_runsc() and release.find_runsc().is_current


def _has_guest_kernel() -> bool:
    from prism_agent.errors import StartError
    from prism_agent.runtime.vm import kernel, qemu

    path = kernel.find_kernel()
    if path is None or not os.access(qemu.QEMU, os.X_OK):
        return False
    # It may be the machine's own kernel, which lacks a driver.
    with tempfile.TemporaryDirectory() as scratch:
        try:
            kernel.load_kernel(path, Path(scratch, "kernel"))
        except (StartError, OSError):
            return False
    return True


def _can_mount_layers() -> bool:
    from prism_agent.data.chunks import mounts

    return mounts.problem() is None


#: Exists if the machine has only cgroup v2.
_ONLY_V2: Final = Path("/sys/fs/cgroup/cgroup.controllers")

#: Root of the machine, for what nodes without root lack: disks, volumes and secrets as files.
root: Final = Need("root with all capabilities", _is_root, _AS_ROOT)
#: An agent can run the runtime `namespaces`, with or without root.
sandboxes: Final = Need(
    "a user namespace with subordinate ids",
    lambda: _may_mount() or succeeds(sys.executable, "-m", "tests.namespace", "true"),
    "make up, which says what to change",
)
#: The test's own process needs the rights of an agent, such as to change owners or mount a tmpfs.
#: Without root, the test is not skipped: `tests/rootless.py` runs it in a user namespace.
agent_rights: Final = Need("the rights of an agent", _may_mount, _AS_ROOT, (sandboxes,))
#: For limits, usage and pause.
cgroups: Final = Need("cgroups", _has_cgroups, _AS_ROOT)
cgroup_v1: Final = Need(
    "cgroup v1",
    lambda: not _ONLY_V2.exists(),
    "boot with systemd.unified_cgroup_hierarchy=0",
    is_optional=True,
)
cgroup_v2: Final = Need("cgroup v2", _ONLY_V2.exists, "sudo make cgroup2", is_optional=True)
x86_64: Final = Need(
    "x86-64", lambda: os.uname().machine == "x86_64", "use such a machine", is_optional=True
)
gvisor: Final = Need("gVisor", _has_runsc, "sudo make gvisor test", (root, cgroups))
#: CI has the old release of Debian.
current_gvisor: Final = Need(
    "a current gVisor", _has_current_runsc, "sudo make gvisor test", (gvisor,), is_optional=True
)
vm: Final = Need(
    "QEMU and a guest kernel",
    _has_guest_kernel,
    "sudo make vm-kernel test",
    (x86_64, root, cgroups),
)
#: Without KVM, these tests take too long for CI.
time_for_vms: Final = Need(
    "much time for virtual machines",
    lambda: os.environ.get("PRISM_TEST_VM"),
    "sudo make vm",
    is_optional=True,
)
fuse: Final = Need("access to /dev/fuse", lambda: os.access("/dev/fuse", os.W_OK), _AS_ROOT)
#: Layers are mounted and loaded on demand, and not unpacked.
mounted_layers: Final = Need(
    "FUSE and EROFS", _can_mount_layers, "sudo modprobe -a fuse erofs", (root,)
)
#: Sandboxes can have networks.
networks: Final = Need(
    "access to /dev/net/tun",
    lambda: os.access("/dev/net/tun", os.W_OK),
    _AS_ROOT,
    (sandboxes, programs("ip", "nft", "nsenter")),
)
#: The test makes its own hosts with `ip netns`.
network_namespaces: Final = Need(
    "network namespaces",
    lambda: succeeds("unshare", "--net", "ip", "link", "set", "lo", "up"),
    _AS_ROOT,
    (networks, agent_rights),
)


def capabilities(*wanted: object) -> pytest.MarkDecorator:
    """In the suite of all runtimes, mark a test for those that declare these capabilities."""
    return pytest.mark.capabilities(*wanted)


def runtime(name: str) -> str:
    """Check the needs of a runtime, and return its name."""
    {"gvisor": gvisor, "vm": vm}.get(name, sandboxes).check()
    return name


def reason_of(report: pytest.TestReport) -> str | None:
    """Return why a test was skipped; None if it was not."""
    if report.skipped and isinstance(report.longrepr, tuple):
        return report.longrepr[2].removeprefix("Skipped: ")
    return None


@pytest.hookimpl(tryfirst=True)  # before any fixture starts
def pytest_runtest_setup(item: pytest.Item) -> None:
    for mark in item.iter_markers("needs"):
        mark.args[0].check()


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    files: dict[str, Counter[str]] = {}
    for report in terminalreporter.stats.get("skipped", ()):
        name = Path(report.fspath).stem.removeprefix("test_")
        files.setdefault(reason_of(report) or "", Counter())[name] += 1
    if files:
        terminalreporter.section("skipped on this machine")
    for reason, counts in sorted(files.items()):
        why, _, remedy = reason.partition(_BEFORE_REMEDY)
        names = ", ".join(f"{name} ({count})" for name, count in counts.most_common())
        terminalreporter.write_line(f"{counts.total()} skipped: {why}", bold=True)
        terminalreporter.write_line(
            textwrap.fill(names, 100, initial_indent="  tests:  ", subsequent_indent=" " * 10)
        )
        terminalreporter.write_line(f"  to run: {remedy}")
