"""What a node offers to sandboxes, and when it takes no more."""

from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from prism_agent import capacity
from prism_agent.capacity import (
    CapacityFlags,
    memory_limits,
    memory_shortage,
    shortage,
)
from prism_agent.linux.cgroups import Cgroups
from prism_common import limits
from prism_common.limits import GIB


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


def test_node_offers_room_for_many_idle_sandboxes_with_default_limits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capacity, "usable_memory_bytes", lambda: 32 * GIB)
    monkeypatch.setattr(capacity, "cores", lambda: 4)
    monkeypatch.setattr(
        capacity.psutil, "disk_usage", lambda _: SimpleNamespace(free=100 * GIB, total=200 * GIB)
    )
    offered = capacity.capacity(CapacityFlags(), tmp_path)
    assert offered.cpu_millicores == 4000
    assert 28 * GIB < offered.memory_bytes < 30 * GIB  # the rest is for the system
    fitting = (
        offered.memory_bytes * limits.RESERVED_MEMORY_DIVISOR // limits.MEMORY_BYTES_DEFAULT,
        offered.disk_bytes // limits.DISK_BYTES_DEFAULT,
        offered.slots,
    )
    assert min(fitting) >= 300
    flags = CapacityFlags(1000, GIB, 2 * GIB, 3)
    offered = capacity.capacity(flags, tmp_path)
    assert (offered.cpu_millicores, offered.memory_bytes) == (1000, GIB)
    assert (offered.disk_bytes, offered.slots) == (2 * GIB, 3)


@pytest.mark.parametrize(
    ("disk_free", "memory_free", "expected"),
    [
        (6, 20, ""),
        (4, 20, "has 4.0 GiB of disk space left, less than its reserve of 5.0 GiB"),
        (6, 15, "has 15.0 GiB of memory left, less than its reserve of 19.0 GiB"),
    ],
)
def test_node_takes_no_new_sandboxes_if_disk_or_memory_are_nearly_full(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    disk_free: int,
    memory_free: int,
    expected: str,
) -> None:
    disk = SimpleNamespace(free=disk_free * GIB, total=1000 * GIB)
    memory = SimpleNamespace(available=memory_free * GIB, total=100 * GIB)
    monkeypatch.setattr(capacity.psutil, "disk_usage", lambda _: disk)
    monkeypatch.setattr(capacity.psutil, "virtual_memory", lambda: memory)
    assert shortage(tmp_path, None) == expected


def test_node_in_a_container_takes_no_new_sandboxes_if_its_own_memory_is_nearly_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    memory = SimpleNamespace(available=90 * GIB, total=100 * GIB)
    monkeypatch.setattr(capacity.psutil, "virtual_memory", lambda: memory)

    def shortage_at(needed: float, limit: int = 10 * GIB) -> str:
        groups = SimpleNamespace(shared_memory=lambda: (limit, int(needed * GIB)))
        return memory_shortage(cast("Cgroups", groups))

    assert shortage_at(8.9) == ""
    assert shortage_at(9.5) == (
        "has 0.5 GiB of memory for sandboxes left, less than its reserve of 1.0 GiB"
    )
    assert shortage_at(9.5, limit=0) == ""  # without a limit
