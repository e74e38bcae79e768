"""The store of answers keeps within its space, and is fair to projects."""

from pathlib import Path

import pytest

from prism_agent.network.downloads.store import (
    CachedResponse,
    NoRoomError,
    ResponseFailedError,
    ResponseLabel,
    ResponseStore,
)
from prism_agent.network.proxy.store_link import Head

LIMIT = 100_000


async def put(store: ResponseStore, owner: str, key: str, size: int = 10_000) -> CachedResponse:
    answer = store.begin(ResponseLabel(f"{owner}//cache", key, "sb-1"))
    with store.holding(answer):
        try:
            store.start(answer, Head(200, []))
            await store.write(answer, key.encode().ljust(size))
            await store.finish(answer)
        finally:
            store.fail(answer)
    return answer


def kept(store: ResponseStore, owner: str) -> str:
    return "".join(key for key in "abcdefghij" if store.find(f"{owner}//cache", key))


async def test_a_project_gets_half_of_the_store_and_pushes_out_only_larger_ones(
    tmp_path: Path,
) -> None:
    store = ResponseStore(tmp_path, LIMIT)
    for owner, keys in (("small", "ab"), ("greedy", "abcdefghij"), ("late", "abcdefghij")):
        for key in keys:
            await put(store, owner, key)
    assert kept(store, "small") == "ab"
    assert sorted((kept(store, "greedy"), kept(store, "late"))) in (["ghij"] * 2, ["fghij", "hij"])
    with pytest.raises(NoRoomError):
        await put(store, "greedy", "a", LIMIT // 2 + 1)
    assert kept(store, "small") == "ab"


async def test_answers_in_use_stay_and_count(tmp_path: Path) -> None:
    store = ResponseStore(tmp_path, LIMIT)
    first = await put(store, "team", "a", 45_000)
    with store.holding(first):
        store.drop(first)
        with pytest.raises(NoRoomError):
            await put(store, "team", "b")
        assert b"".join([each async for each in first.read(0, 3, None)]) == b"a  "
    await put(store, "team", "b")


async def test_the_next_agent_has_only_complete_answers(tmp_path: Path) -> None:
    store = ResponseStore(tmp_path, 100 * LIMIT)
    await put(store, "team", "a", 600_000)
    half = store.begin(ResponseLabel("team//cache", "b", "sb-1"))
    store.start(half, Head(200, []))
    await store.write(half, b"b" * 2_000_000)

    store = ResponseStore(tmp_path, 100 * LIMIT)
    (answer,) = await store.recover()
    assert b"".join([each async for each in answer.read(0, -1, None)]) == b"a".ljust(600_000)
    # A power failure has damaged a chunk.
    for path in tmp_path.glob("pool/*/*"):  # noqa: ASYNC240  # a few files
        path.write_bytes(b"x" * path.stat().st_size)
    with pytest.raises(ResponseFailedError):
        await anext(answer.read(0, -1, None))
    assert kept(store, "team") == ""


async def test_a_reader_gets_the_last_byte_only_when_the_answer_is_stored(tmp_path: Path) -> None:
    store = ResponseStore(tmp_path, LIMIT)
    answer = store.begin(ResponseLabel("cache", "a", "sb-1"))
    store.start(answer, Head(200, [], 4))
    await store.write(answer, b"abcd")
    body = answer.read(0, 4, None)
    assert await anext(body) == b"abc"
    await store.finish(answer)
    assert await anext(body) == b"d"
    await body.aclose()
