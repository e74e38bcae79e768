"""Which sandboxes are stopped when the disk of the node runs full."""

from dataclasses import replace

import pytest

from prism_agent.sandboxes.disk_pressure import (
    DiskHistory,
    SandboxDiskUsage,
    VolumeUse,
    stop_reason,
)
from prism_contract.limits import GIB, MIB

_TOTAL_BYTES = 1000 * GIB


def users(*, dirty_mib: int = 0, **used_mib: int) -> list[SandboxDiskUsage]:
    """Return sandboxes; a name that begins with `batch` has a low priority."""
    return [
        SandboxDiskUsage(name, -1 if name.startswith("batch") else 0, used * MIB, dirty_mib * MIB)
        for name, used in used_mib.items()
    ]


def choose(
    free_mib: int, before: dict[str, int], after: dict[str, int], dirty_mib: int = 0
) -> str | None:
    """Return the sandbox to stop, after two measurements in MiB."""
    history = DiskHistory()
    assert history.record_and_choose_victim(_TOTAL_BYTES, 10 * GIB, users(**before)) is None
    now = users(dirty_mib=dirty_mib, **after)
    found = history.record_and_choose_victim(_TOTAL_BYTES, free_mib * MIB, now)
    return found[0].sandbox_id if found else None


@pytest.mark.parametrize(
    ("after", "victim"),
    [
        ({"large": 9000, "a": 1500, "b": 1400}, "a"),
        ({"large": 9000, "a": 1500, "batch": 1200}, "batch"),
        ({"large": 9000, "a": 1500, "batch": 1010}, "a"),
        ({"large": 8000, "a": 1100, "b": 1100}, None),
        ({"new": 9000}, None),
        ({}, None),
    ],
)
def test_victim_has_the_lowest_priority_and_has_grown_most(
    after: dict[str, int], victim: str | None
) -> None:
    before = {"large": 9000, "a": 1000, "b": 1000, "batch": 1000}
    assert choose(1500, before, after) == victim


@pytest.mark.parametrize(
    ("free_mib", "grown_mib", "is_stopped"),
    [(2100, 2000, False), (2000, 400, False), (2000, 600, True), (100, 20, False), (0, 0, False)],
)
def test_sandboxes_can_use_the_reserve_as_long_as_it_lasts(
    free_mib: int, grown_mib: int, is_stopped: bool
) -> None:
    assert (choose(free_mib, {"a": 500}, {"a": 500 + grown_mib}) == "a") is is_stopped


def test_data_that_is_only_in_memory_counts() -> None:
    assert (
        DiskHistory().record_and_choose_victim(_TOTAL_BYTES, 9 * GIB, users(dirty_mib=6000, a=9500))
        is None
    )
    now = users(dirty_mib=8000, a=9500)
    assert DiskHistory().record_and_choose_victim(_TOTAL_BYTES, 9 * GIB, now) == (
        now[0],
        8000 * MIB,
    )


def test_a_high_priority_does_not_fill_the_disk_for_other_projects() -> None:
    greedy = SandboxDiskUsage("a", 1000, 0, 900 * MIB, "greedy")
    others = [SandboxDiskUsage(f"b{k}", 0, 0, 100 * MIB, "other") for k in range(5)]
    history = DiskHistory()
    history.record_and_choose_victim(_TOTAL_BYTES, 9 * GIB, [greedy, *others])
    now = [replace(each, used_bytes=each.dirty_bytes) for each in (greedy, *others)]
    found = history.record_and_choose_victim(_TOTAL_BYTES, GIB + GIB // 2, now)
    assert found is not None
    assert found[0].sandbox_id == "a"


def test_nobody_is_stopped_for_space_that_others_have_taken() -> None:
    history = DiskHistory()
    for second, free_mib in enumerate((9000, 1000, 10, 0, 0)):
        assert (
            history.record_and_choose_victim(_TOTAL_BYTES, free_mib * MIB, users(small=3 * second))
            is None
        )


def test_project_that_fills_the_disk_slowly_with_new_sandboxes_is_stopped_in_the_end() -> None:
    history = DiskHistory()
    stopped = []
    for step in range(100):
        now = [SandboxDiskUsage(f"sb-{step // 10}", 0, step % 10 * 5 * MIB, 0, "slow")]
        if history.record_and_choose_victim(_TOTAL_BYTES, (500 - 5 * step) * MIB, now):
            stopped.append(step)
    assert 40 < stopped[0] < 80


@pytest.mark.parametrize(
    "writer",
    [
        SandboxDiskUsage("writer", 0, 0, project="a", written_bytes=900 * MIB),
        SandboxDiskUsage("writer", 0, 0, project="a", written_bytes=1, has_api_writes=True),
    ],
)
def test_growth_of_a_volume_counts_for_the_sandbox_that_writes(writer: SandboxDiskUsage) -> None:
    idle = SandboxDiskUsage("idle", -1, 0, project="a", written_bytes=50 * GIB)
    other = SandboxDiskUsage("other", -1, 0, project="b")
    volume = VolumeUse("vol-1", ("idle", "writer"), 20 * GIB)
    history = DiskHistory()
    before = [idle, replace(writer, written_bytes=1), other]
    assert history.record_and_choose_victim(_TOTAL_BYTES, 2 * GIB, before, [volume]) is None
    now = [idle, writer, replace(other, used_bytes=3 * MIB)]
    grown = replace(volume, used_bytes=21 * GIB, dirty_bytes=GIB)
    found = history.record_and_choose_victim(_TOTAL_BYTES, 2 * GIB, now, [grown])
    assert found is not None
    assert found[0] == writer


def test_space_that_a_project_has_given_back_does_not_count() -> None:
    history = DiskHistory()
    for used_mib in (0, 150, 0, 150, 0, 150):
        assert history.record_and_choose_victim(_TOTAL_BYTES, 10 * MIB, users(a=used_mib)) is None


def test_a_sandbox_is_blamed_only_if_it_has_filled_the_disk_by_itself() -> None:
    def reason(**used_mib: int) -> str:
        return stop_reason(users(**used_mib)[0], users(**used_mib), _TOTAL_BYTES)

    assert reason(victim=5000, a=2000, b=2000) == "OUT_OF_DISK"
    assert reason(victim=5000, a=3000, b=3000) == reason(victim=400) == "NODE_DISK_PRESSURE"
