"""What a node offers to sandboxes, and when it takes no more."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from prism_agent.linux import capacity, node_size
from prism_agent.linux.capacity import (
    shortage,
)
from prism_agent.linux.node_size import core_limits, memory_limits
from prism_contract.limits import GIB


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{text}\n")


def test_every_cgroup_above_the_agent_limits_its_memory(tmp_path: Path) -> None:
    """For cgroup v1 and v2. Cgroups above the mount or next to the agent's do not count."""
    _write(tmp_path / "memory.max", "1")
    for version, name in (("v1", "memory.limit_in_bytes"), ("v2", "memory.max")):
        root = tmp_path / version
        _write(root / name, "9223372036854771712" if version == "v1" else "max")
        _write(root / "pod" / name, "4000")
        _write(root / "pod/agent" / name, "5000")
        _write(root / "other" / name, "2")
    v1 = f"33 32 0:30 / {tmp_path}/v1 rw - cgroup cgroup rw,memory"
    v2 = f"34 32 0:31 / {tmp_path}/v2 rw - cgroup2 cgroup2 rw"
    assert list(memory_limits(v2, "0::/pod/agent")) == [5000, 4000]
    old = "5:cpu:/other\n4:memory:/pod/agent\n0::/"
    assert list(memory_limits(v1, old)) == [5000, 4000, 9223372036854771712]
    # Without a cgroup namespace, a container sees the path of the host, and its cgroup at the root.
    _write(tmp_path / "v2/memory.max", "3000")
    assert list(memory_limits(v2, "0::/docker/1f")) == [3000]
    assert list(memory_limits("", "0::/")) == []


@pytest.mark.parametrize(
    ("disk_free", "memory_free", "expected"),
    [
        (6, 20, None),
        (4, 20, "has 4.0 GiB of disk space left, less than its reserve of 5.0 GiB"),
        (6, 15, "has 15.0 GiB of memory left, less than its reserve of 19.0 GiB"),
    ],
)
def test_node_takes_no_new_sandboxes_if_disk_or_memory_are_nearly_full(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    disk_free: int,
    memory_free: int,
    expected: str | None,
) -> None:
    disk = SimpleNamespace(free=disk_free * GIB, total=1000 * GIB)
    memory = SimpleNamespace(available=memory_free * GIB, total=100 * GIB)
    monkeypatch.setattr(capacity.psutil, "disk_usage", lambda _: disk)
    monkeypatch.setattr(capacity.psutil, "virtual_memory", lambda: memory)
    assert shortage(tmp_path, None) == expected


def test_a_cpu_quota_limits_the_cores_for_pools(tmp_path: Path) -> None:
    _write(tmp_path / "v2/cpu.max", "max 100000")
    _write(tmp_path / "v2/pod/cpu.max", "250000 100000")
    for group, quota_us in (("v1", "-1"), ("v1/pod", "50000")):
        _write(tmp_path / group / "cpu.cfs_quota_us", quota_us)
        _write(tmp_path / group / "cpu.cfs_period_us", "100000")
    v1 = f"33 32 0:30 / {tmp_path}/v1 rw - cgroup cgroup rw,cpu,cpuacct"
    v2 = f"34 32 0:31 / {tmp_path}/v2 rw - cgroup2 cgroup2 rw"
    assert list(core_limits(v2, "0::/pod/agent")) == [3]
    assert list(core_limits(v1, "5:cpu,cpuacct:/pod\n0::/")) == [1]


@pytest.mark.parametrize(
    ("size", "threads", "cache_bytes"), [(2, 32, 64), (16, 32, 256), (32, 64, 512), (256, 128, 999)]
)
def test_pools_follow_the_cores_and_caches_the_memory(
    monkeypatch: pytest.MonkeyPatch, size: int, threads: int, cache_bytes: int
) -> None:
    monkeypatch.setattr(node_size, "CORES", size)
    monkeypatch.setattr(node_size, "MEMORY_BYTES", size * GIB)
    assert node_size.pool_size(32) == threads
    assert node_size.cache_bytes(256, 999) == cache_bytes
