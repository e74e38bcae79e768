"""The replies that a daemon keeps for repeated calls."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from prism_contract.errors import NotFoundError
from prism_contract.limits import MIB
from prism_daemon_base import caller
from prism_daemon_base.reply_cache import ReplyCache


async def is_executed(cache: ReplyCache, project: str, key: object, size: int = 1) -> bool:
    caller.identity.set(caller.Caller(project=project))
    work = AsyncMock(return_value=bytes(size))
    assert len(await cache.once(key, work)) == size
    return work.called


async def test_a_busy_project_evicts_only_its_own_replies() -> None:
    cache = ReplyCache()
    await is_executed(cache, "quiet", "first")
    for key in range(20):
        await is_executed(cache, "busy", key, MIB)
    assert not await is_executed(cache, "quiet", "first")
    assert not await is_executed(cache, "busy", 19, MIB)
    assert await is_executed(cache, "busy", 0, MIB)


async def test_a_reply_above_the_limit_is_returned_and_not_kept() -> None:
    cache = ReplyCache()
    await is_executed(cache, "other", "small")
    assert await is_executed(cache, "", "large", 17 * MIB)
    assert await is_executed(cache, "", "large", 17 * MIB)
    assert not await is_executed(cache, "other", "small")


async def test_only_the_key_selects_a_reply() -> None:
    # A node may know the project of one attempt and not of the next, which takes another route.
    cache = ReplyCache()
    await is_executed(cache, "web", "key")
    assert not await is_executed(cache, "", "key")


@pytest.mark.parametrize("failure", [NotFoundError("gone"), asyncio.CancelledError()])
async def test_a_repeat_runs_if_the_first_attempt_has_no_reply(failure: BaseException) -> None:
    cache = ReplyCache()
    with pytest.raises(type(failure)):
        await cache.once("key", AsyncMock(side_effect=failure))
    assert await is_executed(cache, "", "key")
