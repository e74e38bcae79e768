"""Size and place of ring files, on the disk and in memory."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from prism_agent import limits
from prism_agent.linux.mounts import mount_tmpfs, unmount
from prism_agent.supervisor.output_move import move_rings
from prism_agent.supervisor.output_ring import Ring
from prism_agent.supervisor.output_store import MEMORY, RingStore
from prism_agent.supervisor.protocol import RING_BYTES_MIN, RING_HEADER_BYTES
from prism_common.errors import QueueFullError
from prism_common.limits import MIB
from tests.unit.agent.fakes import make_exec


@pytest.fixture(params=[8 * MIB, 64 * MIB, 2048 * MIB])
def memory(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[int]:
    """Mount a tmpfs for rings in `tmp_path`, and return its size."""
    if os.geteuid() != 0:
        pytest.skip("only root can mount a file system")
    (tmp_path / MEMORY).mkdir()
    mount_tmpfs(tmp_path / MEMORY, request.param, 0)
    yield request.param
    unmount(tmp_path / MEMORY)


def test_in_memory_all_rings_fit_together_and_one_more_is_refused(
    memory: int, tmp_path: Path
) -> None:
    store = RingStore(tmp_path)
    assert store.directory == tmp_path / MEMORY
    given: list[int] = []
    while len(given) < 10_000:
        try:
            given.append(store.ring_bytes(given))
        except QueueFullError:
            break
    assert min(given) >= RING_BYTES_MIN
    assert max(given) == given[0] <= limits.RING_BYTES
    # Output of ended execs and the specs of new ones fit too.
    taken = sum(given) + len(given) * RING_HEADER_BYTES + store.kept_bytes_max()
    assert memory // 2 < taken <= memory * 7 // 8 or len(given) >= limits.EXECS_RUNNING_MAX
    assert len(given) >= 24
    # When an exec ends, there is space for another one.
    assert store.ring_bytes(given[1:]) >= RING_BYTES_MIN


def test_ring_is_found_while_another_thread_moves_it_to_disk(tmp_path: Path) -> None:
    (tmp_path / MEMORY).mkdir()
    store = RingStore(tmp_path)
    each = make_exec(tmp_path)
    in_memory = each.ring_path
    Ring.create(in_memory).close()
    move_rings(store.directory, tmp_path)
    in_memory.unlink()
    ring = each.open_ring()
    assert ring is not None
    ring.close()
    assert each.ring_path == tmp_path / "1.ring"
    each.ring_path.unlink()
    assert each.open_ring() is None
