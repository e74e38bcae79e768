"""Sandboxes, nodes and imported files cannot make a node work or lose data as they like."""

import asyncio
import contextlib
import socket
import time
import tracemalloc
from collections.abc import AsyncIterator, Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import msgspec
import pytest
from prism.agent.v1 import downloads_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.content.store import ContentStore
from prism_agent.network.downloads import archive, manager, recording, serving
from prism_agent.network.downloads.responses import ResponseCache
from prism_agent.network.policy import Policy
from prism_agent.network.proxy import host_sniffing, store_link
from prism_agent.network.proxy.store_link import Head, Link
from prism_agent.secret_store import SecretStore
from prism_contract.errors import PermissionDeniedError, QuotaExceededError
from prism_daemon_base.recording_gaps import Gap, describe_gaps, read_gaps
from tests.unit.agent.network.downloads.sizes import STORE_BYTES

VERSIONS = [pb.RecordingVersion(digest="a")]


def layer(heads: list[Head]) -> bytes:
    items = [
        archive.Item(f"{n:064}", msgspec.json.encode(it), 0, list) for n, it in enumerate(heads)
    ]
    return b"".join(archive.write_layer(items))


def read_list(data: bytes) -> archive.Listing:
    return archive.read_list("", lambda at, size: data[at : at + size], len(data), 1 << 25)


def images_with(read: Callable[[], archive.Listing]) -> Any:
    """Return a store in which each version has one layer."""
    images = MagicMock()
    images.load.return_value = SimpleNamespace(digest="a", content_digest="")
    images.record.return_value.layers = [SimpleNamespace(blob="a")]
    images.read_config.return_value = b"{}"
    images.loader.run = AsyncMock(side_effect=lambda *_: read())
    return images


class Node:
    """The downloads of a node, whose cluster the test plays."""

    def __init__(self, content: ContentStore) -> None:
        self.cluster = AsyncMock()
        self.logs = MagicMock()
        self.cluster.find.return_value = pb.FindAnswerResponse()
        self.logs.read = AsyncMock(return_value=sandbox_pb2.ListConnectionsResponse())
        self.answers = ResponseCache(content)
        images = images_with(lambda: archive.Listing({}, 2))
        self.downloads = manager.DownloadManager(
            self.answers, images, AsyncMock(), self.cluster, SecretStore(), self.logs
        )

    def add(self, sandbox_id: str) -> None:
        self.downloads.add(sandbox_id, sandbox_pb2.SandboxSpec(downloads="record:suite"))

    @contextlib.asynccontextmanager
    async def ask(self, sandbox_id: str) -> AsyncIterator[Link]:
        own, other = socket.socketpair()
        async with asyncio.TaskGroup() as group:
            group.create_task(self.downloads.serve(sandbox_id, Policy(), "a.org", 443, other))
            with await Link.open(own) as proxy:
                await proxy.send(store_link.Lookup(b"GET", b"/", []))
                yield proxy

    async def download(self, sandbox_id: str) -> str:
        """Return the ticket of a new answer."""
        async with self.ask(sandbox_id) as proxy:
            assert isinstance(await proxy.receive(), store_link.Download)
            await proxy.send(Head(200, [], 1, "1.0.0.1"))
            await proxy.send(b"a")
            accepted = await proxy.receive()
            assert isinstance(accepted, store_link.Accepted)
            await proxy.send(store_link.End())
        return accepted.ticket


@pytest.fixture
async def node(content: ContentStore, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr(manager, "_RETRY_S", 0.001)
    made = Node(content)
    async with asyncio.TaskGroup() as group:
        running = group.create_task(made.downloads.run())
        yield made
        running.cancel()


def test_a_line_full_of_spaces_does_not_stop_the_proxy() -> None:
    start_s = time.thread_time()
    assert host_sniffing.host_in_http(b"GET / HTTP/1.1\nhost:" + b" " * 50_000) is None
    assert time.thread_time() - start_s < 1


@pytest.mark.parametrize(
    "head", [Head(999, []), Head(200, [("a", "b")] * 9999), Head(200, [], address="1" * 9999)]
)
async def test_an_impossible_head_of_another_node_is_not_stored(node: Node, head: Head) -> None:
    async def read(*_: object) -> AsyncIterator[bytes]:
        yield msgspec.json.encode(head)

    node.cluster.read = read
    node.cluster.save.return_value = VERSIONS
    node.cluster.find.return_value = pb.FindAnswerResponse(ticket="a", versions=VERSIONS)
    node.add("one")
    async with node.ask("one") as proxy:
        assert isinstance(await proxy.receive(), store_link.Download)


def test_an_imported_list_takes_about_as_much_memory_as_it_counts() -> None:
    head = Head(200, [("aa", "bb")] * 200, 0)
    data = layer([head] * 100)
    tracemalloc.start()
    try:
        listing = read_list(data)
        assert tracemalloc.get_traced_memory()[0] < 3 * listing.size_bytes
    finally:
        tracemalloc.stop()
    assert listing.answers[f"{7:064}"].head == head
    with pytest.raises(archive.NoRecordingError):
        read_list(layer([Head(200, [("aa", "bb")] * 20_000, 0)]))


async def test_a_project_cannot_fill_the_memory_with_many_recordings() -> None:
    images = images_with(lambda: archive.Listing({}, archive.LISTS_BYTES_MAX))
    found: list[recording.Recording] = []
    found += (recording.Recording(images, MagicMock(), AsyncMock(), found.copy) for _ in range(5))
    for each in found[:4]:
        await each.load(VERSIONS)
    with pytest.raises(QuotaExceededError, match="too many large recordings"):
        await found[4].load(VERSIONS)
    del found[0]
    await found[3].load(VERSIONS)


def test_a_flood_of_gaps_takes_little_room_and_one_host_hides_no_other() -> None:
    flooded = recording.Recording(MagicMock(), MagicMock(), AsyncMock(), list)
    for number in range(2000):
        flooded.add_gap(Gap("a.org: 503", str(number)))
    for number in range(2000):
        flooded.add_gap(Gap(f"b{number}.org: \x1b\n" + "x" * 9999))
    assert len(msgspec.json.encode(flooded.unsaved_gaps)) < 200_000
    lines = describe_gaps(flooded.unsaved_gaps)
    assert len(lines) == 21
    assert lines[0] == "a.org: 503"
    assert lines[1][:11] == "b0.org: ??x"


def test_imported_gaps_cannot_control_a_terminal() -> None:
    assert read_gaps(rb'{"prism.gaps": [["a\u001b\n", ""]]}') == [Gap("a??")]
    assert read_gaps(b'{"prism.gaps": 1}') == read_gaps(b"\xff") == []


async def test_a_damaged_recording_is_read_only_once() -> None:
    images = images_with(lambda: read_list(b"damaged"))
    damaged = recording.Recording(images, MagicMock(), AsyncMock(), list)
    for _ in range(2):
        with pytest.raises(archive.NoRecordingError):
            await damaged.load(VERSIONS)
    assert images.loader.run.call_count == 1


async def test_a_save_is_repeated_after_an_error_of_the_disk(node: Node) -> None:
    node.cluster.save.side_effect = [OSError(), VERSIONS]
    node.add("one")
    await asyncio.sleep(0)  # the manager runs
    await node.downloads.remove("one")
    assert node.cluster.save.call_count == 2


async def test_answers_are_saved_while_their_sandbox_runs(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.cluster.save.return_value = VERSIONS
    node.cluster.find.return_value = pb.FindAnswerResponse(versions=VERSIONS)
    node.add("one")
    await node.download("one")
    loop = asyncio.get_running_loop()
    passed_s = 0.0
    start_s = loop.time()
    monkeypatch.setattr(loop, "time", lambda: start_s + passed_s)
    while node.cluster.save.call_count < 2:  # the first save only creates the recording
        assert passed_s < 35
        passed_s += 0.1
        await asyncio.sleep(0)


async def test_an_unfinished_download_is_a_gap_even_if_the_proxy_closes_its_link_late(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    gaps: list[Gap] = []
    monkeypatch.setattr(recording.Recording, "add_gap", lambda _, gap: gaps.append(gap))
    node.cluster.save.return_value = VERSIONS
    node.cluster.find.return_value = pb.FindAnswerResponse(versions=VERSIONS)
    node.add("one")
    async with node.ask("one") as proxy:
        assert isinstance(await proxy.receive(), store_link.Download)
        await proxy.send(Head(200, [], 2, "1.0.0.1"))
        await proxy.send(b"a")
        assert isinstance(await proxy.receive(), store_link.Accepted)
        await node.downloads.remove("one")
    assert [each.text for each in gaps] == ["a.org: the download was interrupted"]
    assert node.logs.add.call_count == 1


async def test_the_log_tells_of_answers_for_which_there_was_no_room(node: Node) -> None:
    is_full = asyncio.Event()

    async def save(_: str) -> None:
        await is_full.wait()
        raise QuotaExceededError("the quota is used up")

    node.cluster.save = save
    node.add("one")
    await node.download("one")
    is_full.set()
    await node.downloads.remove("one")
    assert "the quota is used up" in node.logs.add.call_args.args[1].detail


async def test_a_full_quota_is_forgotten_with_its_answers_even_if_a_replay_runs(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manager, "_SAVE_EVERY_S", 0)
    is_full = asyncio.Event()

    async def save(_: str) -> None:
        await is_full.wait()
        raise QuotaExceededError("the quota is used up")

    node.cluster.save = save
    node.cluster.find.return_value = pb.FindAnswerResponse(versions=VERSIONS)
    node.downloads.add("replay", sandbox_pb2.SandboxSpec(downloads="replay:suite"))
    node.add("old")
    ticket = await node.download("old")
    is_full.set()
    await node.downloads.remove("old")
    async with asyncio.timeout(30):
        while node.answers.by_ticket(ticket) is not None:  # noqa: ASYNC110
            await asyncio.sleep(0)
    node.add("new")
    await node.download("new")


async def test_answers_that_outlast_their_sandbox_keep_the_node(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def save(_: str) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(manager, "_FINAL_SAVE_TIMEOUT_S", 0)
    node.cluster.save = save
    report = MagicMock()
    node.downloads.on_unsaved = report
    node.add("one")
    await node.download("one")
    assert node.downloads.describe_unsaved() == []
    await node.downloads.remove("one")
    assert node.downloads.describe_unsaved() == ["the last answers of recording suite"]
    report.assert_called_once()


async def test_a_refusal_for_an_ended_sandbox_keeps_the_answers_of_a_new_one(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manager, "_FINAL_SAVE_TIMEOUT_S", 0)
    calls = asyncio.Queue[str]()
    refusals = asyncio.Queue[Exception]()

    async def save(sandbox_id: str) -> None:
        calls.put_nowait(sandbox_id)
        raise await refusals.get()

    node.cluster.save = save
    node.add("old")
    await calls.get()
    await node.downloads.remove("old")
    refusals.put_nowait(PermissionDeniedError("no such sandbox"))
    assert await calls.get() == "old"
    node.add("new")
    ticket = await node.download("new")
    refusals.put_nowait(PermissionDeniedError("no such sandbox"))
    async with asyncio.timeout(30):
        assert await calls.get() == "new"
    assert node.answers.by_ticket(ticket) is not None


async def test_a_request_goes_to_its_host_if_the_copy_from_another_node_does_not_fit(
    node: Node,
) -> None:
    async def read(*_: object) -> AsyncIterator[bytes]:
        yield msgspec.json.encode(Head(200, [("cache-control", "max-age=600")]))
        yield bytes(STORE_BYTES)

    node.cluster.read = read
    node.cluster.find.return_value = pb.FindAnswerResponse(ticket="a")
    node.downloads.add("one", sandbox_pb2.SandboxSpec(downloads="cache"))
    async with node.ask("one") as proxy:
        with contextlib.suppress(EOFError, OSError):
            while True:
                if isinstance(await proxy.receive(), store_link.Found):
                    await proxy.send(store_link.Read(0, -1))
    async with node.ask("one") as proxy:
        assert isinstance(await proxy.receive(), store_link.Bypass)


async def test_a_retry_does_not_wait_for_a_stalled_download_of_its_own_sandbox(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serving, "IDLE_TIMEOUT_S", 0)
    node.downloads.add("one", sandbox_pb2.SandboxSpec(downloads="cache"))
    async with asyncio.timeout(5), node.ask("one") as stalled:
        assert isinstance(await stalled.receive(), store_link.Download)
        async with node.ask("one") as retry:
            assert isinstance(await retry.receive(), store_link.Download)


async def test_a_new_download_replaces_an_unsaved_answer_that_was_damaged(
    content: ContentStore,
) -> None:
    answers = ResponseCache(content)
    recorded = recording.Recording(MagicMock(), answers, AsyncMock(), list)
    for is_damaged in (True, False):
        answer = answers.begin("recording:suite", "key", "one")
        with answers.holding(answer):
            recorded.add(answer)
        answer.has_failed = is_damaged
    assert recorded.unsaved == {"key": answer}
    recorded.discard_unsaved(["key"])
