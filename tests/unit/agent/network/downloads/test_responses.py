"""Responses stay within the node's store, and projects share none of them."""

import random
from pathlib import Path

import pytest

from prism_agent.data.content.store import ContentStore
from prism_agent.network.downloads.responses import (
    CachedResponse,
    NoRoomError,
    ResponseCache,
    ResponseFailedError,
)
from prism_agent.network.proxy.store_link import Head
from tests.unit.agent.network.downloads.sizes import STORE_BYTES

TEAM = "team//cache"


async def write(cache: ResponseCache, answer: CachedResponse, body: bytes) -> None:
    try:
        await cache.start(answer, Head(200, []))
        await cache.write(answer, body)
        await cache.finish(answer)
    finally:
        cache.fail(answer)


async def put(cache: ResponseCache, scope: str, key: str, size: int = 100_000) -> CachedResponse:
    with cache.holding(answer := cache.begin(scope, key, "sb-1")):
        await write(cache, answer, random.Random(key).randbytes(size))
    return answer


async def read(
    cache: ResponseCache, answer: CachedResponse | None, start: int = 0, end: int = -1
) -> bytes:
    assert answer is not None
    with cache.holding(answer):
        return b"".join([each async for each in answer.read(start, end, None)])


def kept(cache: ResponseCache, owner: str) -> str:
    return "".join(key for key in "abcdefghij" if cache.find(f"{owner}//cache", key))


async def test_a_project_pushes_out_only_larger_ones(content: ContentStore) -> None:
    cache = ResponseCache(content)
    for owner, keys in (("small", "ab"), ("greedy", "abcdefghij"), ("late", "abcdefghij")):
        for key in keys:
            await put(cache, f"{owner}//cache", key)
    assert kept(cache, "small") == "ab"
    assert sorted((kept(cache, "greedy"), kept(cache, "late"))) in (["ghij"] * 2, ["fghij", "hij"])
    with pytest.raises(NoRoomError):
        await put(cache, "greedy//cache", "a", STORE_BYTES // 8 + 1)
    assert kept(cache, "small") == "ab"


async def test_answers_in_use_stay_and_count(content: ContentStore) -> None:
    cache = ResponseCache(content)
    await put(cache, TEAM, "c")
    with cache.holding(first := await put(cache, TEAM, "a")):
        cache.drop(first)
        await content.collector.collect()
        with pytest.raises(NoRoomError):
            await put(cache, TEAM, "b")
        with pytest.raises(OSError, match="its share"):
            content.accounts.check_share("team", {"snapshot": 700_000})
        assert kept(cache, "team") == ""
        await put(cache, "other//cache", "b")
        assert len(await read(cache, first)) == 100_000
    await put(cache, TEAM, "b")
    assert kept(cache, "team") == "bc"


async def test_the_space_of_a_download_does_not_tell_who_else_has_it(content: ContentStore) -> None:
    cache = ResponseCache(content)
    await put(cache, TEAM, "a")
    first_bytes = content.chunks.used_bytes
    assert kept(cache, "other") == ""
    await put(cache, "other//cache", "a")
    await put(cache, TEAM, "a")
    assert content.chunks.used_bytes == 2 * first_bytes


async def test_a_ticket_opens_its_answer_until_a_new_one_is_complete(content: ContentStore) -> None:
    cache = ResponseCache(content)
    ticket = (await put(cache, TEAM, "a", 0)).label.ticket
    with pytest.raises(NoRoomError):
        await put(cache, TEAM, "a", STORE_BYTES)
    assert await read(cache, cache.by_ticket(ticket)) == b""
    assert cache.by_ticket(ticket[:-1] + "é") is None
    await put(cache, TEAM, "a")
    assert cache.by_ticket(ticket) is None


async def test_the_next_agent_has_only_complete_answers(tmp_path: Path) -> None:
    async with ContentStore(tmp_path, 100 * STORE_BYTES) as content:
        await put(cache := ResponseCache(content), TEAM, "a", 1_600_000)
        cache.acquire(half := cache.begin(TEAM, "b", "sb-1"))
        await cache.start(half, Head(200, []))
        await cache.write(half, b"b" * 2_000_000)

    async with ContentStore(tmp_path, 100 * STORE_BYTES) as content:
        cache = ResponseCache(content)
        assert kept(cache, "team") == "a"
        answer = cache.find(TEAM, "a")
        body = random.Random("a").randbytes(1_600_000)
        assert await read(cache, answer) == body
        assert await read(cache, answer, 262_127, 700_000) == body[262_127:700_000]
        # A power failure has damaged a chunk.
        for path in content.chunks.directory.glob("pool/*/*"):
            path.write_bytes(b"x" * path.stat().st_size)
        with pytest.raises(ResponseFailedError):
            await read(cache, answer)
        assert kept(cache, "team") == ""


async def test_an_answer_for_a_recording_stays_until_it_is_saved(tmp_path: Path) -> None:
    async with ContentStore(tmp_path, STORE_BYTES) as content:
        cache = ResponseCache(content)
        cache.acquire(answer := cache.begin("team//recording:suite", "a", "sb-1"))
        await write(cache, answer, b"abc")
        cache.drop(answer)

    async with ContentStore(tmp_path, STORE_BYTES) as content:
        cache = ResponseCache(content)
        content.collector.is_enabled = True
        with pytest.raises(OSError, match="more space"):
            await content.collector.make_room(2 * STORE_BYTES)
        (answer,) = await cache.recover()
        assert await read(cache, answer) == b"abc"
        await content.collector.collect()
        assert not content.chunks.ids()


async def test_a_reader_gets_the_last_byte_only_when_the_answer_is_stored(
    content: ContentStore,
) -> None:
    cache = ResponseCache(content)
    cache.acquire(answer := cache.begin("cache", "a", "sb-1"))
    await cache.start(answer, Head(200, [], 4))
    await cache.write(answer, b"abcd")
    body = answer.read(0, 4, None)
    assert await anext(body) == b"abc"
    await cache.finish(answer)
    assert await anext(body) == b"d"
    await body.aclose()
