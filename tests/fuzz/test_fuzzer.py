"""The fuzzer makes odd inputs, and notices an input that costs too much."""

import time
from itertools import chain, repeat
from random import Random

import pytest

from tests.fuzz.cost import check_memory, check_time
from tests.fuzz.mutators import mutate


def _spin(_data: bytes) -> None:
    while True:
        pass


def test_mutations_have_signs_repetitions_and_other_encodings() -> None:
    random = Random(1)
    found = {mutate(b"size 0017", 100, random) for _ in range(3000)}
    assert b"size -001" in found
    assert "size 0017".encode("utf-16") in found
    assert any(b"size" * 20 in each for each in found)
    assert max(map(len, found)) == 100


def test_an_endless_loop_fails() -> None:
    with pytest.raises(AssertionError, match="CPU time"):
        check_time(_spin, b"", 0.02)


def test_waiting_and_a_single_slow_run_do_not_fail() -> None:
    runs = chain([_spin], repeat(lambda _: time.sleep(0.15)))  # longer than the limit
    check_time(lambda data: next(runs)(data), b"", 0.1)


def test_a_large_allocation_fails() -> None:
    with pytest.raises(AssertionError, match="memory"):
        check_memory(lambda data: bytearray(data * 2_000_000).clear(), b"a", 1_000_000)
