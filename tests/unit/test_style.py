"""`make lint` finds statements that do several things."""

import pytest

from deploy.check_style import bare_thread_calls, own_plumbing, problems, raw_stubs


@pytest.mark.parametrize(
    "source",
    [
        "a, b = 1, 2",
        "old, self.rows = self.rows, []",
        "try: pass\nexcept OSError: a, b = 1, 2",
        "A, B = range(2)",
        "_A, _B = (1 << it for it in range(2))",
        "assert (a, b) == (1, 2)",
        "self.count = self.count + 1",
        "call(1, 2)  # fmt: skip",
        "PAIR = (1, 2)  # fmt: skip",
        "# fmt: off",
    ],
)
def test_packed_code_is_refused(source: str) -> None:
    assert len(list(problems(source))) == 1


@pytest.mark.parametrize(
    "source",
    [
        "a, b = b, a",
        "rows[0], rows[1] = rows[1], rows[0]",
        "a, b = pair()",
        "assert pair() == (1, 2)",
        "TABLE = frozenset({1, 2, 3, 4, 5, 6})  # fmt: skip",
    ],
)
def test_swaps_and_tables_are_allowed(source: str) -> None:
    assert not list(problems(source))


def test_an_annotation_that_breaks_in_python_3_14_is_refused() -> None:
    source = "class Files:\n    def list(self) -> list[str]: ...\n"
    assert [number for number, _ in problems(source)] == [2]
    assert not list(problems(f"from __future__ import annotations\n{source}"))


@pytest.mark.parametrize("source", ["asyncio.to_thread(f)", "partial(loop.run_in_executor, None)"])
def test_a_thread_that_can_outlive_its_caller_is_refused(source: str) -> None:
    assert len(list(bare_thread_calls(source))) == 1


@pytest.mark.parametrize(
    ("source", "advice"),
    [
        ("pause_s = min(2 * pause_s, _PAUSE_MAX_S)", "Backoff"),
        ("delay_s = min(delay_s * 1.5, 2)", "Backoff"),
        ("attempt_s *= 2", "Backoff"),
        ("min(_RETRY_MIN_MS << count, _RETRY_MAX_MS)", "Backoff"),
        ("min(_FIRST_S * 2**count, _LONGEST_S)", "Backoff"),
        ("earned = (now_s - self._updated_s) * _CALLS_PER_S", "TokenBucket"),
        ("del self._rows[next(iter(self._rows))]", "cachetools"),
        ("rows.pop(next(iter(rows))).close()", "cachetools"),
        ("rows.popitem(last=False)", "cachetools"),
    ],
)
def test_a_new_copy_of_plumbing_is_refused(source: str, advice: str) -> None:
    ((_, found),) = own_plumbing(source)
    assert advice in found


@pytest.mark.parametrize("source", ["count = min(2 * count, 64)", "first = next(iter(rows))"])
def test_code_that_resembles_plumbing_is_allowed(source: str) -> None:
    assert not list(own_plumbing(source))


@pytest.mark.parametrize(
    "source",
    [
        "await connection.call(lambda stubs: stubs.nodes.GetNode, request)",
        "download(connection, lambda it: it.sandboxes.ReadFile, request)",
        "call = link.stubs.sandboxes",
    ],
)
def test_a_front_end_that_chooses_an_rpc_is_refused(source: str) -> None:
    assert [number for number, _ in raw_stubs(source)] == [1]
