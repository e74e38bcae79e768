"""The events of `Prism.watch`."""

from collections.abc import AsyncIterator, Sequence
from typing import Any
from unittest.mock import Mock

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.batches import BatchedIterator
from prism_client.aio.operations import events
from prism_client.errors import UnreachableError
from prism_contract.errors import CompactedError, NoLeaderError
from prism_contract.rpc.status import RemoteError, to_status

COMPACTED = RemoteError(to_status(CompactedError("too old")))


def record(name: str, revision: int) -> pb.Sandbox:
    return pb.Sandbox(id=f"sb-{name}", name=name, revision=revision)


def changes(revision: int, *records: pb.Sandbox) -> pb.WatchSandboxesResponse:
    return pb.WatchSandboxesResponse(revision=revision, sandboxes=records)


async def follow(
    lists: Sequence[pb.ListSandboxesResponse], streams: Sequence[Sequence[Any]], **filters: Any
) -> tuple[list[tuple[str, int]], list[int]]:
    """Return the events up to the error COMPACTED, and the revision that each stream asked for."""
    asked: list[int] = []
    next_lists = iter(lists)

    async def pages(*_: object) -> AsyncIterator[object]:
        yield next(next_lists)

    async def stream(_: object, request: Any, _timeout_s: object) -> AsyncIterator[object]:
        asked.append(request.revision)
        for each in [*streams, [COMPACTED]][len(asked) - 1]:
            if isinstance(each, Exception):
                raise each
            yield each

    seen: list[tuple[str, int]] = []

    async def read() -> None:
        batches = events.follow(Mock(pages=pages, stream=stream, timeout_s=60), **filters)
        async for event in BatchedIterator(batches):
            seen.append((event.sandbox.name, event.revision))

    with pytest.raises(RemoteError, match="too old"):
        await read()
    return seen, asked


async def test_only_the_end_of_the_list_has_a_revision_and_no_sandbox_goes_back() -> None:
    listed = pb.ListSandboxesResponse(revision=5, sandboxes=[record("a", 2), record("b", 7)])
    stream = [changes(5), changes(9, record("b", 6), record("b", 7), record("b", 9)), COMPACTED]
    seen, asked = await follow([listed], [stream])
    assert seen == [("a", 0), ("b", 5), ("b", 9)]
    assert asked == [5]


async def test_a_broken_stream_continues_after_its_last_response() -> None:
    broken = [changes(3), changes(4, record("a", 4)), changes(8), UnreachableError("gone")]
    seen, asked = await follow([], [broken], revision=3)
    assert seen == [("a", 4)]
    assert asked == [3, 8]


async def test_a_watch_leaves_a_control_node_that_is_cut_off() -> None:
    cut_off = [changes(3), changes(3), AssertionError("the watch has stayed")]
    refused = [RemoteError(to_status(NoLeaderError("no leader")))]
    healthy = [changes(3), changes(4, record("a", 4)), COMPACTED]
    seen, _ = await follow([], [cut_off, refused, healthy], revision=3)
    assert seen == [("a", 4)]


async def test_a_watch_of_an_empty_cluster_misses_no_first_sandbox() -> None:
    first = pb.ListSandboxesResponse(revision=2, sandboxes=[record("web", 1), record("web2", 2)])
    seen, asked = await follow([pb.ListSandboxesResponse(), first], [], sandbox="web")
    assert seen == [("web", 2)]
    assert asked == [2]
