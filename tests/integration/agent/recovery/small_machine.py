"""A node with little memory, and a program that takes it."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

from prism_agent.linux.cgroup_mounts import read_mounts
from prism_contract.limits import GIB
from tests import needs

#: Takes memory in steps of 8 MiB, and holds it.
PROGRAM: Final = """
import sys, time
held = []
while len(held) * 8 < int(sys.argv[1]):
    held.append(bytearray(b"x" * (8 << 20)))
    time.sleep(0.01)
print("full", flush=True)
time.sleep(1000)
"""


@pytest.fixture
def memory_bytes() -> int:
    """The memory of the node."""
    return GIB


@pytest.fixture
def small_machine(memory_bytes: int, request: pytest.FixtureRequest) -> Iterator[tuple[str, ...]]:
    """A command that runs another one as if this machine had only `memory_bytes`.

    It sees one cgroup as the root of the hierarchy, as in a container. Swap space belongs to the
    whole machine, and would hide a shortage. So only the test of swap space can use it.
    """
    needs.root.check()
    mounts = read_mounts(Path("/proc/self/mountinfo").read_text(), "")
    root = mounts.v1.get("memory", mounts.v2)
    needs.cgroups.check()
    assert root is not None
    group = root / f"small-{os.getpid()}"
    group.mkdir()
    try:
        if "memory" in mounts.v1:
            (group / "memory.limit_in_bytes").write_text(str(memory_bytes))
        else:
            (root / "cgroup.subtree_control").write_text("+memory +pids +cpu")
            (group / "memory.max").write_text(str(memory_bytes))
        if "free_device" not in request.fixturenames:
            swap = group / ("memory.swappiness" if "memory" in mounts.v1 else "memory.swap.max")
            if swap.exists():
                swap.write_text("0")
        script = 'mount --bind "$0" "$1" && shift && exec "$@"'
        yield ("unshare", "--mount", "sh", "-c", script, str(group), str(root))
    finally:
        for path in (group / "prism", group):
            with suppress(FileNotFoundError):
                path.rmdir()
