"""Large saves wait for each other, and small saves wait for none of them."""

import asyncio
import threading
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from prism_agent.data.snapshots import layers
from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.workers.runner import TURNS_MAX
from prism_contract.limits import GIB, KIB, MIB


async def test_a_small_save_ends_while_many_earlier_saves_still_run(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(layers, "_TURN_S", 0.001)
    monkeypatch.setattr(layers, "LayerFiles", Mock())
    node = layers.SnapshotLayers(Mock(), tmp_path, tmp_path)
    small_has_run = threading.Event()
    save = partial(node.run_save, "project", source=Mock(is_of_guest=False, stop=small_has_run))
    large = [save(small_has_run.wait) for _ in range(TURNS_MAX)]
    async with asyncio.timeout(20):
        await asyncio.gather(*large, save(small_has_run.set))


def test_only_large_saves_wait_for_large_saves() -> None:
    with Budget(Mock()) as first, Budget(Mock()) as second:
        first.wait_for_turn(1, GIB)
        first.charge(100 * MIB)
        second.wait_for_turn(100_000, 0)
        with Budget(Mock(side_effect=TimeoutError)) as small:
            small.reuse(100 * MIB)
            small.charge(KIB)
            small.wait_for_turn(10, MIB)
        with Budget(Mock(side_effect=[None, TimeoutError])) as third, pytest.raises(TimeoutError):
            third.wait_for_turn(1, GIB)
