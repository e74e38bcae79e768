"""Cgroups of version 2 in the kernel's real hierarchy.

On a machine that uses version 1, the memory, pids and cpu controllers are missing in version 2.
Freezing, killing, CPU accounting and delegation work without them, so these tests run wherever
version 2 is mounted. For the limits, such a machine runs this file again under a second kernel.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from prism_agent.linux import cgroup_delegation, cgroup_discovery
from prism_agent.linux.cgroup_mounts import CgroupMounts, read_mounts
from prism_agent.linux.cgroups import CgroupLimits
from prism_agent.linux.cgroups_v2 import CgroupsV2
from tests import needs

_ONLY_V2: Final = Path("/sys/fs/cgroup/cgroup.controllers").exists()
#: Controllers that a test can enable and disable without harm; version 1 seldom uses the first.
_UNUSED_CONTROLLERS: Final = ("hugetlb", "io")
#: An agent without root, started in a delegated cgroup. It prints the sandboxes that it finds, the
#: controllers of a sandbox, and its own cgroup. If it found a sandbox, it removes it.
_AGENT: Final = """
import encodings.ascii, os, sys
from pathlib import Path
from prism_agent.linux import cgroup_delegation
from prism_agent.linux.cgroup_mounts import CgroupMounts
from prism_agent.linux.cgroups_v2 import CgroupsV2
root, own = Path(sys.argv[1]), sys.argv[2]
cgroup_delegation.CONTROLLERS = sys.argv[3:]
cgroup_delegation._NEEDED = set(sys.argv[3:])
(root / own / "cgroup.procs").write_text("0")
os.setgroups([]); os.setresgid(*[65534] * 3); os.setresuid(*[65534] * 3)
agent_cgroup = cgroup_delegation.create_agent_cgroup(CgroupMounts({}, root, "/" + own), "node")
groups = CgroupsV2(agent_cgroup)
found = groups.names()
print(sorted(found))
(agent_cgroup / "sb").mkdir(exist_ok=True)
print((agent_cgroup / "sb" / "cgroup.controllers").read_text().strip())
print(Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip())
if found:
    groups.remove("sb")
    groups.close()
"""


@pytest.fixture
def tree() -> Iterator[Path]:
    """A new cgroup below the root of the version 2 hierarchy."""
    mountinfo = Path("/proc/self/mountinfo").read_text()
    root = read_mounts(mountinfo, "").v2
    needs.Need(
        "a mount of cgroup v2",
        lambda: root and os.access(root, os.W_OK),
        "sudo make cgroup2",
        (needs.root,),
        is_optional=True,
    ).check()
    assert root is not None
    probe = root / f"prism-test-{os.getpid()}"
    probe.mkdir()
    try:
        yield probe
    finally:
        for path in sorted((each for each in probe.rglob("*") if each.is_dir()), reverse=True):
            path.rmdir()
        probe.rmdir()


@pytest.fixture
def group(tree: Path) -> Iterator[CgroupsV2]:
    """The cgroups of an agent with one sandbox, "sb"."""
    (tree / "sb").mkdir()
    groups = CgroupsV2(tree)
    yield groups
    groups.remove("sb")


def _spawn(groups: CgroupsV2, program: str) -> "subprocess.Popen[bytes]":
    """Run a shell script in the sandbox's cgroup, and return when it has entered the cgroup."""
    (file,) = groups.procs_files("sb")
    script = f"echo 0 > {file} && echo up && {program}"
    child = subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE)
    assert child.stdout is not None
    assert child.stdout.readline() == b"up\n"
    return child


@pytest.mark.parametrize("frozen", [False, True])
def test_kill_ends_forking_and_frozen_processes(group: CgroupsV2, frozen: bool) -> None:
    # Four processes that each fork a successor all the time.
    fork = "f() { sleep 0.01; f & }; sleep 100 & sleep 100 & f & f & f & f & sleep 100; wait"
    with _spawn(group, fork) as child:
        while len(group.pids("sb")) < 8:
            assert child.poll() is None
        if frozen:
            group.freeze("sb")
        group.kill("sb")
        assert group.pids("sb") == set()
        assert child.wait(30) == -signal.SIGKILL
    group.remove("sb")
    assert group.names() == set()


@pytest.mark.timeout(600)
def test_this_file_under_a_kernel_that_has_only_version_2() -> None:
    if _ONLY_V2:
        return
    needs.x86_64.check()
    needs.programs("qemu-system-x86_64", "busybox", "apt-get", "xz").check()
    # Imports are slow there.
    plugins = ("--disable-plugin-autoload", "-p", "asyncio", "-p", "timeout", "--noconftest")
    done = subprocess.run(
        [Path(__file__).parents[3] / "vm/run.sh", *plugins, "--color=no", "-q", __file__],
        env=os.environ
        | {"SYSTEM": "none", "MEMORY": "1G", "KERNEL": "debian12", "TIMEOUT_S": "580"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "skipped" not in done.stdout


@pytest.fixture
def limited() -> Iterator[CgroupsV2]:
    """The cgroups as an agent finds them, with a sandbox "sb" that has limits."""
    needs.cgroup_v2.check()
    needs.root.check()
    groups, problem = cgroup_discovery.find_on_this_machine(f"test-{os.getpid()}")
    assert isinstance(groups, CgroupsV2), problem
    groups.create("sb", CgroupLimits(48 << 20, 5, 100))
    yield groups
    groups.remove("sb")
    groups.close()


def test_kernel_enforces_the_limits_of_memory_processes_and_cpu(limited: CgroupsV2) -> None:
    with _spawn(limited, "exec python3 -c 'bytearray(b\"x\") * (60 << 20)'") as hog:
        assert hog.wait(60) == -signal.SIGKILL
    assert limited.usage("sb").oom_kills == limited.total_usage().oom_kills == 1

    with _spawn(limited, "while :; do sleep 100 & done 2>/dev/null") as forks:
        assert forks.wait(60) != 0
    assert limited.usage("sb").processes == CgroupLimits(0, 5, 0).pids_max - 1
    limited.kill("sb")

    limited.create("sb", CgroupLimits(48 << 20, 5, 100))
    limited.reserve_cpu("sb", 0.5)
    limited.limit_cpu("sb", 100)
    before_ns = limited.cpu_ns("sb") or 0
    began_ns = time.monotonic_ns()
    with _spawn(limited, "exec timeout 1 sh -c 'while :; do :; done'") as busy:
        busy.wait(60)
    used_ns = (limited.cpu_ns("sb") or 0) - before_ns
    assert 0 < used_ns < 0.3 * (time.monotonic_ns() - began_ns)  # 10 %, plus one period


def test_lower_memory_limit_kills_only_the_largest_process(limited: CgroupsV2) -> None:
    program = 'import time; x = b"x" * (24 << 20); print(flush=True); time.sleep(100)'
    hog = f"exec python3 -c '{program}'"
    with _spawn(limited, "exec sleep 100") as small, _spawn(limited, hog) as large:
        try:
            assert large.stdout is not None
            assert large.stdout.readline() == b"\n"
            assert limited.needed_memory("sb") > 24 << 20
            limited.set_limits("sb", CgroupLimits(16 << 20, 50, 1000))
            assert large.wait(30) == -signal.SIGKILL
            assert limited.pids("sb") == {small.pid}
            usage = limited.usage("sb")
            assert usage.oom_kills == 1
            assert usage.memory_limit_bytes == 16 << 20
            assert limited.total_usage().oom_kills == 1
        finally:
            limited.kill("sb")


@pytest.mark.usefixtures("limited")  # enables the controllers for the tree
def test_full_container_of_kubernetes_loses_only_one_process(tree: Path) -> None:
    (tree / "memory.max").write_text(str(48 << 20))
    (tree / "memory.swap.max").write_text("0")
    (tree / "memory.oom.group").write_text("1")
    groups = CgroupsV2(cgroup_delegation.create_agent_cgroup(CgroupMounts({}, tree), "node"))
    groups.create("sb", CgroupLimits(1 << 30, 5, 100))
    with _spawn(groups, "exec sleep 1000") as small:
        try:
            with _spawn(groups, "exec python3 -c 'bytearray(b\"x\") * (60 << 20)'") as hog:
                assert hog.wait(60) == -signal.SIGKILL
            small.terminate()
            assert small.wait(60) == -signal.SIGTERM
        finally:
            groups.kill("sb")


@pytest.fixture
def unused_controller(tree: Path) -> Iterator[str]:
    """A controller that is enabled for the tree's children during the test."""
    control = tree.parent / "cgroup.subtree_control"
    available = (tree.parent / "cgroup.controllers").read_text().split()
    used = control.read_text().split()
    found = next((n for n in _UNUSED_CONTROLLERS if n in available and n not in used), "")
    needs.Need(
        "an unused controller of cgroup v2", lambda: found, "sudo make cgroup2", is_optional=True
    ).check()
    control.write_text(f"+{found}")
    yield found
    (tree / "cgroup.subtree_control").write_text(f"-{found}")
    control.write_text(f"-{found}")


def test_agent_in_a_delegated_cgroup_moves_to_a_leaf(tree: Path, unused_controller: str) -> None:
    for path in (tree, tree / "cgroup.procs", tree / "cgroup.subtree_control"):
        os.chown(path, 65_534, 65_534)

    def start(group: Path) -> list[str]:
        own = str(group.relative_to(tree.parent))
        argv = [sys.executable, "-c", _AGENT, str(tree.parent), own, unused_controller]
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
        return (done.stdout or done.stderr).splitlines()

    leaf = tree / "prism-agent"
    assert start(tree) == ["[]", unused_controller, f"/{tree.name}/prism-agent"]
    with pytest.raises(OSError, match="busy"):
        (tree / "cgroup.procs").write_text("0")  # so a restarted agent cannot begin there
    assert start(leaf) == ["['sb']", unused_controller, f"/{tree.name}/prism-agent"]
    # The agent removed all cgroups except for its own leaf.
    assert [each for each in tree.iterdir() if each.is_dir()] == [leaf]


def test_agent_in_a_container_moves_all_processes_to_a_leaf(
    tree: Path, unused_controller: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a container, the visible root is an ordinary cgroup with a shell and other processes."""
    monkeypatch.setattr(cgroup_delegation, "CONTROLLERS", (unused_controller,))
    monkeypatch.setattr(cgroup_delegation, "_NEEDED", {unused_controller})
    own = tree.parent / read_mounts("", Path("/proc/self/cgroup").read_text()).own_v2.lstrip("/")
    with subprocess.Popen(["sleep", "100"]) as shell:
        try:
            for pid in (shell.pid, os.getpid()):
                (tree / "cgroup.procs").write_text(str(pid))
            agent_cgroup = cgroup_delegation.create_agent_cgroup(CgroupMounts({}, tree), "node")
            assert agent_cgroup == tree / "prism" / "node"
            pids = set((tree / "prism-agent" / "cgroup.procs").read_text().split())
            assert pids == {str(shell.pid), str(os.getpid())}
        finally:
            (own / "cgroup.procs").write_text("0")
            shell.kill()
    CgroupsV2(agent_cgroup).close()
