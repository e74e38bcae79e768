"""Snapshots contain the whole replicated state, and corrupt ones are detected."""

from __future__ import annotations

import struct
import tracemalloc

import msgspec
import pytest

from prism_control.state import commands as c
from prism_control.state.machine import Machine
from prism_control.state.model import PlacementRefusal, SandboxState
from prism_control.state.snapshot import SnapshotError, encode_snapshot
from prism_control.state.specs import ResourceAmounts
from tests.rigs.state_builders import MIB, Driver, check, create, register, with_env


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    room = ResourceAmounts(8000, 4096 * MIB, 8192 * MIB, 16)
    driver.run(register("n1", capacity=room), register("n2"), c.LoseNode("n2", "i1", 5))
    for number, state in enumerate(SandboxState):
        if state not in (SandboxState.LOST, SandboxState.PAUSED):
            driver.create_in_state(state, f"s{number}", for_agent=with_env(50))
    refusals = (PlacementRefusal("n1", "name-n1", "full"),)
    driver.run(create("w1", "r1"), create("w2", "r2"), create("w3", "r3", name="name-w1"))
    driver.run(c.AssignSandboxes((), (c.Explanation(("w1", "w2"), "no room", refusals),)))
    driver.run(c.DeleteSandbox("r4", b"d", "w2"), c.StopSandbox("r5", b"s", "w1"))
    return driver


def chunks_of(driver: Driver) -> list[bytes]:
    return list(encode_snapshot(driver.machine.snapshot_view()))


@pytest.mark.parametrize("size", [1, 100, 10**6])
def test_a_snapshot_can_be_restored_from_chunks_of_any_size(driver, size):
    data = b"".join(chunks_of(driver))
    cut = [data[begin : begin + size] for begin in range(0, len(data), size)]
    restored = Machine.from_snapshot(cut)
    check(restored)
    assert restored.snapshot_view() == driver.machine.snapshot_view()
    assert restored.snapshot_view() == driver.machine.snapshot_view()


def test_a_large_state_is_written_in_small_chunks():
    driver = Driver()
    driver.run(*(create(f"s{k}", for_agent=with_env(50_000)) for k in range(50)))
    assert max(map(len, chunks_of(driver))) < 400_000
    assert Machine.from_snapshot(chunks_of(driver)).sandbox_count == 50


def test_answers_with_one_large_spec_fill_neither_the_snapshot_nor_the_memory():
    driver = Driver()
    driver.run(register(), create(for_agent=with_env(60_000)))
    driver.place()
    driver.run(*(c.StopSandbox(f"stop{k}", b"s", "s1") for k in range(300)))
    chunks = chunks_of(driver)
    assert sum(map(len, chunks)) < MIB
    tracemalloc.start()
    try:
        restored = Machine.from_snapshot(chunks)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * MIB
    assert restored.snapshot_view() == driver.machine.snapshot_view()


def test_equal_explanations_are_written_once():
    driver = Driver()
    driver.run(*(create(f"s{k}") for k in range(50)))
    refusals = tuple(PlacementRefusal(f"n{k}", "n", "reason " * 20) for k in range(16))
    ids = tuple(f"s{k}" for k in range(50))
    driver.run(c.AssignSandboxes((), (c.Explanation(ids, "no room", refusals),)))
    chunks = chunks_of(driver)
    assert sum(map(len, chunks)) < 20_000
    restored = Machine.from_snapshot(chunks)
    assert restored.sandbox("s0").placement == refusals
    assert restored.sandbox("s0").placement is restored.sandbox("s49").placement


def frame(kind: int, body: bytes) -> bytes:
    return struct.pack(">BI", kind, len(body)) + body


def header(command_version: int = 1, sandboxes: int = 0) -> bytes:
    return frame(1, msgspec.msgpack.encode([command_version, 1, 1, 1, sandboxes, 0, 0, "later"]))


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "does not start with a header"),
        (frame(3, b""), "does not start with a header"),
        (header(99) + frame(3, b""), "data format 99.*upgrade it"),
        (header(), "its end is missing"),
        (header(sandboxes=1) + frame(3, b""), "does not match its header"),
        (header() + frame(99, b""), "unknown kind 99"),
        (header() + frame(4, b"\x91\x01"), "cannot be decoded"),
        (header() + frame(2, msgspec.msgpack.encode([[], ["s1"]])), "explanation for 's1'"),
        (header() + struct.pack(">BI", 4, 2**31), "corrupt"),
    ],
)
def test_corrupt_data_is_detected(data, message):
    with pytest.raises(SnapshotError, match=message):
        Machine.from_snapshot([data])


def test_an_incomplete_stream_is_detected(driver):
    data = b"".join(chunks_of(driver))
    for length in range(0, len(data), 97):
        with pytest.raises(SnapshotError):
            Machine.from_snapshot([data[:length]])


def test_stored_answers_remain_after_their_sandbox_is_removed(driver, monkeypatch):
    monkeypatch.setattr("prism_control.state.tables.TOMBSTONES_MAX", 0)
    driver.run()
    assert driver.machine.sandbox("w2") is None
    restored = Machine.from_snapshot(chunks_of(driver))
    (result,), _ = restored.apply(99, c.Proposal(1, (create("x", "r2", name="name-w2"),)))
    assert result.sandbox.id == "w2"
    assert result.sandbox.state == SandboxState.PENDING
