"""Cgroups on directories with plain files, for cases that the kernel of this machine lacks."""

import errno
import os
import signal
import subprocess
from pathlib import Path

import pytest

from prism_agent.linux import cgroup_discovery, cgroups, cgroups_v1, cgroups_v2
from prism_agent.linux.cgroup_mounts import (
    CgroupMounts,
    limit_to_container,
    read_mounts,
)
from prism_agent.linux.cgroups import CgroupLimits
from prism_agent.linux.cgroups_v1 import CgroupsV1
from prism_agent.linux.cgroups_v2 import CgroupsV2

LIMITS = CgroupLimits(memory_bytes=64 << 20, processes_max=10, cpu_millicores=500)


def test_container_that_sees_the_whole_machine_uses_its_own_cgroup() -> None:
    """As privileged containers of Kubernetes do with cgroup v2."""
    mountinfo = "34 32 0:31 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw"
    pod = "0::/kubepods.slice/pod1.slice/agent.scope\n"
    mounts = limit_to_container(read_mounts(mountinfo, pod), pod)
    assert mounts.v2 == Path("/sys/fs/cgroup/kubepods.slice/pod1.slice/agent.scope")
    assert mounts.own_v2 == "/"
    service = read_mounts(mountinfo, "0::/system.slice/prism-agent.service\n")
    assert limit_to_container(service, "0::/init.scope\n") == service
    assert limit_to_container(service, "") == service
    namespace = read_mounts(mountinfo, "0::/\n")
    assert limit_to_container(namespace, "0::/\n") == namespace


@pytest.mark.parametrize("container", ["", "/kubepods.slice/pod1.slice/agent.scope"])
def test_second_agent_in_a_container_uses_the_same_root_as_the_first(container: str) -> None:
    """The first one has moved all processes of the container to its leaf."""
    mountinfo = "34 32 0:31 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw"
    leaf = f"0::{container}/prism-agent\n"
    mounts = limit_to_container(read_mounts(mountinfo, leaf), leaf)
    assert mounts.v2 == Path(f"/sys/fs/cgroup{container}")


@pytest.mark.parametrize("code", [errno.EINVAL, errno.ENOENT])
def test_kill_skips_a_process_that_has_ended_while_its_pid_is_still_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """The pid can be the id of a process group, or of a new thread."""
    procs = tmp_path / "sb" / "cgroup.procs"
    procs.parent.mkdir()
    procs.write_text("123\n")

    def end(_pid: int) -> int:
        procs.write_text("")
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "pidfd_open", end)
    groups = CgroupsV2(tmp_path)
    groups.kill("sb")
    assert not groups.pids("sb")


def tree_v2(root: Path, controllers: str = "cpuset cpu io memory pids") -> CgroupMounts:
    """Create a fake version 2 hierarchy, with plain files in place of the kernel's."""
    for path in (root, root / "prism", root / "prism" / "node"):
        path.mkdir(exist_ok=True)
        (path / "cgroup.subtree_control").write_text("")
        (path / "cgroup.controllers").write_text(controllers)
    return CgroupMounts({}, root)


def test_v2_skips_missing_swap_and_cpu_controllers(tmp_path: Path) -> None:
    """The kernel refuses to write a missing file; here such a write would create the file."""
    groups, problem = cgroup_discovery.find(tree_v2(tmp_path, "memory pids"), "node")
    assert problem == "cgroup v2 without cpu"
    assert groups is not None
    assert (tmp_path / "cgroup.subtree_control").read_text() == "+memory +pids"
    groups.create("sb", LIMITS)
    written = {path.name for path in (tmp_path / "prism/node/sb").iterdir()}
    assert written == {"memory.max", "pids.max"}


def test_v2_limits_memory_and_processes_if_real_time_processes_prevent_cpu_limits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts = tree_v2(tmp_path)
    (tmp_path / "prism/node/cgroup.controllers").write_text("memory pids")
    write = Path.write_text

    def refuse_cpu(path: Path, text: str, encoding: str) -> None:
        if "+cpu" in text:
            raise OSError(errno.EINVAL, "Invalid argument")
        write(path, text, encoding)

    monkeypatch.setattr(Path, "write_text", refuse_cpu)
    assert cgroup_discovery.find(mounts, "node")[1] == "cgroup v2 without cpu"
    for group in ("", "prism", "prism/node"):
        assert (tmp_path / group / "cgroup.subtree_control").read_text() == "+memory +pids"


def test_v2_new_limits_end_the_throttling_that_a_killed_agent_has_left(tmp_path: Path) -> None:
    files = [tmp_path / "memory.high", tmp_path / "node/sb/memory.high"]
    files[1].parent.mkdir(parents=True)
    for file in files:
        file.write_text("4096")
    groups = CgroupsV2(tmp_path / "node")
    groups.limit_all(1 << 30, 100)
    groups.set_limits("sb", LIMITS)
    assert [file.read_text() for file in files] == ["max", "max"]


def test_v2_lower_memory_limit_waits_for_a_slow_disk_and_kills_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cgroups_v2, "_KILL_TIMEOUT_S", 0.01)
    (group := tmp_path / "sb").mkdir()
    (group / "memory.current").write_text(str(4100 << 20))
    (group / "memory.stat").write_text(f"inactive_file {3990 << 20}\nslab_reclaimable {100 << 20}")
    groups = CgroupsV2(tmp_path)
    with pytest.raises(OSError, match="still being written to disk"):
        groups.set_limits("sb", LIMITS)
    assert groups.oom_kills("sb") == 0
    assert not (group / "memory.max").exists()
    (group / "memory.current").write_text(str(LIMITS.memory_bytes))
    groups.set_limits("sb", LIMITS)
    assert (group / "memory.max").read_text() == str(LIMITS.memory_bytes)


def test_v2_oom_kill_does_not_end_the_whole_container(tmp_path: Path) -> None:
    (tmp_path / "memory.oom.group").write_text("1\n")
    cgroup_discovery.find(tree_v2(tmp_path), "node")
    assert (tmp_path / "memory.oom.group").read_text() == "0"


def test_v2_lets_a_sandbox_use_swap_only_while_its_memory_is_moved(tmp_path: Path) -> None:
    group = tmp_path / "sb"
    group.mkdir()
    for name, text in (("current", "5000"), ("max", "8192"), ("swap.max", "0"), ("reclaim", "")):
        (group / f"memory.{name}").write_text(text)
    CgroupsV2(tmp_path).swap_out("sb")
    assert (group / "memory.reclaim").read_text() == "5000"
    assert (group / "memory.swap.max").read_text() == "0"


@pytest.mark.parametrize("version", ["v1", "v2"])
def test_caches_of_files_are_no_needed_memory(tmp_path: Path, version: str) -> None:
    if version == "v1":
        groups = CgroupsV1({"memory": tmp_path}, "node")
        limit = "memory.limit_in_bytes"
        usage = "memory.usage_in_bytes"
        counters = "active_file 1\ninactive_file 1\ntotal_active_file 30\ntotal_inactive_file 20\n"
    else:
        groups = CgroupsV2(tmp_path / "prism/node")
        limit = "memory.max"
        usage = "memory.current"
        counters = "anon 5\nactive_file 30\ninactive_file 20\n"
    for group, size in ((tmp_path / "prism", 1000), (tmp_path / "prism/node/sb", 200)):
        group.mkdir(parents=True)
        (group / usage).write_text(f"{size}\n")
        (group / "memory.stat").write_text(counters)
        (group / limit).write_text("5000\n")
    assert groups.shared_memory() == (5000, 950)
    assert groups.needed_memory("sb") == 150
    assert groups.needed_memory("gone") == 0


def test_process_that_got_the_pid_of_an_ended_one_is_not_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    groups, _ = cgroup_discovery.find(tree_v2(tmp_path), "node")
    assert groups is not None
    (tmp_path / "prism" / "node" / "sb").mkdir()
    with subprocess.Popen(["sleep", "1000"]) as outside:
        pids = iter([{outside.pid}])
        monkeypatch.setattr(groups, "pids", lambda _: next(pids, set()))
        groups.kill("sb")
        outside.terminate()
    assert outside.returncode == -signal.SIGTERM


def test_v2_limit_for_all_sandboxes_kills_no_process(tmp_path: Path) -> None:
    groups, _ = cgroup_discovery.find(tree_v2(tmp_path), "node")
    assert groups is not None
    (tmp_path / "prism" / "memory.current").write_text(str(65 << 20))
    with pytest.raises(OSError, match="the sandboxes use more than 64 MiB of memory now"):
        groups.limit_all(64 << 20, 100)
    assert not (tmp_path / "prism" / "memory.max").exists()
    groups.limit_all(65 << 20, 100)
    assert (tmp_path / "prism" / "memory.max").read_text() == str(65 << 20)


def test_v2_thaws_after_a_freeze_timeout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    groups, _ = cgroup_discovery.find(tree_v2(tmp_path), "node")
    assert groups is not None
    group = tmp_path / "prism" / "node" / "sb"
    group.mkdir()
    (group / "cgroup.freeze").write_text("0")
    (group / "cgroup.events").write_text("populated 1\nfrozen 1\n")
    groups.freeze("sb")
    assert (group / "cgroup.freeze").read_text() == "1"
    (group / "cgroup.events").write_text("populated 1\nfrozen 0\n")
    monkeypatch.setattr(cgroups, "_FREEZE_TIMEOUT_S", 0.01)
    with pytest.raises(OSError, match="do not freeze"):
        groups.freeze("sb")
    assert (group / "cgroup.freeze").read_text() == "0"


def test_v2_reads_usage(tmp_path: Path) -> None:
    groups, _ = cgroup_discovery.find(tree_v2(tmp_path), "node")
    assert groups is not None
    group = tmp_path / "prism" / "node" / "sb"
    group.mkdir()
    (group / "memory.current").write_text("4096\n")
    (group / "pids.current").write_text("3\n")
    (group / "memory.events").write_text("low 0\nhigh 0\nmax 7\noom 2\noom_kill 1\n")
    (group / "cpu.stat").write_text("usage_usec 25\nuser_usec 20\n")
    (group / "memory.max").write_text("8192\n")
    assert groups.usage("sb") == cgroups.CgroupUsage(4096, 3, 1, 25_000, 8192)
    (group.parent / "memory.current").write_text("5000\n")
    (group.parent / "memory.events").write_text("oom_kill 6\n")
    (group.parent / "cpu.stat").write_text("usage_usec 30\n")
    assert groups.total_usage() == cgroups.CgroupUsage(5000, 0, 6, 30_000)
    assert groups.usage("none") == cgroups.CgroupUsage()
    assert groups.names() == {"sb"}
    assert list(groups.procs_files("sb")) == [f"{group}/cgroup.procs"]


def test_v1_without_the_pids_controller_counts_threads_too(tmp_path: Path) -> None:
    group = tmp_path / "prism" / "node" / "sb"
    group.mkdir(parents=True)
    (group / "cgroup.procs").write_text("10\n12\n")
    (group / "tasks").write_text("10\n11\n12\n")
    assert CgroupsV1({"memory": tmp_path}, "node").usage("sb").processes == 3


def test_v1_sandbox_with_more_cpu_than_the_container_gets_the_limit_of_the_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    quotas: list[int] = []

    def write_below_two_cores(_path: str, text: str) -> None:
        if int(text) > 200_000:
            raise OSError(errno.EINVAL, "Invalid argument")
        quotas.append(int(text))

    monkeypatch.setattr(cgroups_v1, "write_text", write_below_two_cores)
    groups = CgroupsV1({"cpu": tmp_path}, "node")
    groups.limit_cpu("sb", 2000)
    groups.limit_cpu("sb", 4000)
    assert quotas == [200_000, -1]
