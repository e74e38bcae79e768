"""No project and no node can stall the archiver or the index, or spoil what they store."""
# ruff: noqa: SLF001 - the tests run single passes of endless tasks

import asyncio
import secrets
import time
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import duckdb
import pytest
from msgspec.structs import replace
from prism.agent.v1.steps_pb2 import StreamSummary, SummarizeLogResponse
from prism.history.v1 import history_pb2 as pb

from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_contract.limits import MIB
from prism_control.archive import filters, parts, protocol
from prism_control.archive.database import Database
from prism_control.archive.protocol import Query, Reply, Update
from prism_control.archive.queries import Search
from prism_control.archive.worker import answer
from prism_control.data.histories import archiver, indexer, readers
from prism_control.data.histories.episodes import Searcher, encoded, episode_of, streams_of
from prism_control.state.archive_commands import BeginDraft
from prism_control.state.histories import HistoryRow, Stream
from tests.rigs.archive_parts import NOW_MS, episode, part
from tests.rigs.leader import Leader
from tests.rigs.state_builders import register
from tests.unit.control.state.archives import World
from tests.unit.control.state.histories import delete, start


def leader_with(summary: StreamSummary) -> Any:
    """The history sb-1 has ended long ago, and nodes answer with this summary."""
    leader: Any = Leader()
    leader.run(register("n1"), register("n2"))
    start(leader, "sb-1")
    delete(leader, "sb-1")
    leader.agents["SummarizeLog"] = lambda *_: SummarizeLogResponse(streams=[summary])
    leader.api.index.configure_mock(
        parts=set(), unreadable=set(), ask=AsyncMock(return_value=Reply())
    )
    return leader


def with_streams(count: int) -> HistoryRow:
    return replace(episode(1).row, streams=tuple(Stream(f"s.{it}", "", it) for it in range(count)))


def test_a_history_with_many_streams_fits_into_a_part() -> None:
    row = with_streams(900)
    paths = ([f"/{secrets.token_urlsafe(45)}" for _ in range(128)] for _ in row.streams)
    found = {
        it: StreamSummary(steps=1, commands=1, changed_paths=next(paths)) for it in row.streams
    }
    joined = episode_of(Leader().machine, row, encoded(found))
    assert len(parts.encode_part([joined])) < parts.PART_BYTES_MAX / 10
    facts = parts.facts_of(joined)
    assert facts.commands == 900
    assert facts.paths[-1] == "/"


def test_a_part_has_a_limited_number_of_streams() -> None:
    assert len(streams_of(archiver._rows_for_part([with_streams(100)] * 2048))) < 5000


async def test_a_node_cannot_fill_the_index_with_short_paths() -> None:
    leader = leader_with(StreamSummary(steps=1, changed_paths=map(str, range(1500))))
    found = await readers.summarize(leader.api, leader.machine.histories.rows["sb-1"].streams)
    assert ["invalid summary" in it.problem for it in found.values()] == [True]


async def test_a_stream_stays_readable_if_its_commands_add_up_to_a_huge_cpu_time() -> None:
    """Each of 200 overlapping commands counts the 16 cores of its sandbox for a day."""
    leader = leader_with(StreamSummary(steps=201, cpu_us=200 * 16 * 86_400 * 10**6))
    (stream,) = leader.machine.histories.rows["sb-1"].streams
    assert (await readers.summarize_stored(leader.api, stream)).steps == 201


async def test_a_stream_stays_readable_if_the_reason_for_its_gap_is_long() -> None:
    leader = leader_with(StreamSummary(steps=1, gap="x" * 20_000))
    (stream,) = leader.machine.histories.rows["sb-1"].streams
    assert (await readers.summarize_stored(leader.api, stream)).gap.startswith("x")


async def test_one_failed_read_does_not_archive_an_old_history_without_its_steps() -> None:
    leader = leader_with(StreamSummary(problem="the node restarts"))
    own = archiver.Archiver(leader.api, tuple, archiver.ArchiveDelays(0, 1))
    rows = [replace(leader.machine.histories.rows["sb-1"], expire_ms=2000)]
    counts = [len(await own._read_episodes(rows)) for _ in range(20)]
    assert counts[:3] == [0, 0, 0]
    assert counts[-1] == 1


async def test_a_part_that_the_index_refuses_does_not_keep_others_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def update(request: Update) -> None:
        if "log-5" in (ids := {row.id for row, _ in request.added}):
            raise WrongStateError("too much memory")
        leader.api.index.parts |= ids

    leader = leader_with(StreamSummary())
    leader.api.index.update = update
    leader.machine.histories.archive.load([part(it)[0] for it in range(10)], ())
    monkeypatch.setattr(indexer, "read_part", AsyncMock(return_value=part(0)[1]))
    own = indexer.Indexer(leader.api)
    for _ in range(3):
        assert not await own._try_update(is_first=False)
    assert len(leader.api.index.parts) == 9


async def test_a_second_outage_of_the_index_is_logged_too(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    leader = leader_with(StreamSummary())
    failure = WrongStateError("the disk is full")
    leader.api.index.update = AsyncMock(side_effect=[failure, failure, None, failure])
    leader.machine.histories.archive.load([part(0)[0]], ())
    monkeypatch.setattr(indexer, "read_part", AsyncMock(return_value=part(0)[1]))
    own = indexer.Indexer(leader.api)
    for _ in range(4):
        await own._try_update(is_first=False)
    assert caplog.text.count("the disk is full") == 2


async def test_queries_get_a_turn_between_large_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    leader = leader_with(StreamSummary())
    update = leader.api.index.update = AsyncMock()
    leader.machine.histories.archive.load([part(it)[0] for it in range(3)], ())
    data = parts.encode_part([replace(episode(1), summaries=(bytes(16 * MIB),))])
    monkeypatch.setattr(indexer, "read_part", AsyncMock(return_value=data))
    assert await indexer.Indexer(leader.api)._try_update(is_first=False)
    assert [len(it.args[0].added) for it in update.call_args_list] == [1, 1, 1]


def test_a_query_ends_if_its_time_is_over_between_two_statements(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count(_: Search) -> Reply:
        time.sleep(0.3)  # a slow step between two statements
        database.run("SELECT max(md5(range::TEXT)) FROM range(20_000_000)")
        return Reply()

    monkeypatch.setattr(protocol, "QUERY_TIMEOUT_S", 0.01)
    monkeypatch.setattr(Search, "count", count)
    with (database := Database(tmp_path / "index")).connection:
        assert "too much time" in answer(database, Query("count", b"", "", NOW_MS, ())).error
        assert not answer(database, Update([part(0)])).error


async def test_waiting_searches_have_no_copy_of_the_rows() -> None:
    leader = leader_with(StreamSummary())
    is_free = asyncio.Event()

    async def ask(_: Query) -> Reply:
        await is_free.wait()
        return Reply()

    searcher = Searcher(leader.api)
    leader.api.index.ask = Mock(side_effect=ask)
    async with asyncio.TaskGroup() as group:
        for _ in range(50):
            group.create_task(searcher.search("page", "", pb.ListHistoriesRequest()))
        await asyncio.sleep(0.5)  # the time for which the index is busy
        assert leader.api.index.ask.call_count <= 4
        is_free.set()


@pytest.mark.parametrize(
    ("method", "asked"),
    [
        ("page", pb.ListHistoriesRequest(page_size=1, filter="NOT cluster_fault:*")),
        ("page", pb.ListHistoriesRequest(page_size=1, order_by="cpu_s desc")),
        ("summarize", pb.SummarizeHistoriesRequest(group_by="last_exit_code")),
    ],
)
async def test_a_search_that_needs_unreachable_steps_has_a_warning(
    tmp_path: Path, method: Any, asked: Any
) -> None:
    leader = leader_with(StreamSummary(problem="the node restarts"))
    with (database := Database(tmp_path / "index")).connection:
        leader.api.index.ask.side_effect = lambda query: answer(database, query)
        _, missing = await Searcher(leader.api).search(method, "", asked)
    assert "the node restarts" in missing.warning
    assert not missing.is_limited


async def test_unreadable_parts_do_not_keep_later_ones_from_expiring(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leader = leader_with(StreamSummary())
    own = archiver.Archiver(leader.api, tuple, archiver.ArchiveDelays(0, 1))
    leader.run(BeginDraft("log-0", "", "n1"), BeginDraft("log-1", "", "n1"))
    leader.machine.histories.archive.load([part(0)[0], part(1)[0]], ())
    monkeypatch.setattr(archiver, "_WAITING_MAX", 1)
    monkeypatch.setattr(own, "_start", begin := Mock())
    own._failures["expire", "log-0"] = 1
    own._clean_up(2 * NOW_MS)
    assert ("expire", "log-1") in [it.args[:2] for it in begin.call_args_list]


async def test_a_leader_whose_clock_is_ahead_cleans_up_by_the_time_of_the_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    leader = Leader()
    cluster_ms = int(time.time() * 1000) - 86_400_000
    for member_id in (2, 3):
        leader.api.clock.record(member_id, cluster_ms)
    own = archiver.Archiver(leader.api, tuple, archiver.ArchiveDelays(0, 1))
    monkeypatch.setattr(own, "_clean_up", clean_up := Mock(side_effect=asyncio.CancelledError))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(own.run())
    assert clean_up.call_args.args[0] < cluster_ms + 3_600_000


async def test_an_expired_part_outlasts_a_short_outage_so_that_its_steps_are_freed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (world := World()).finish()
    world.commit(world.archive())
    (row,) = world.machine.histories.archive.parts.values()
    own = archiver.Archiver(
        Mock(machine=lambda: world.machine), tuple, archiver.ArchiveDelays(0, 1)
    )
    monkeypatch.setattr(readers, "read_part", AsyncMock(side_effect=WrongStateError("no answer")))
    monkeypatch.setattr(archiver, "commit", commit := AsyncMock())
    monkeypatch.setattr(archiver, "_RETRY_MAX_S", 0)
    is_released = []
    for _ in range(20):
        async with asyncio.TaskGroup() as own._group:
            own._clean_up(2 * NOW_MS)
        is_released.append(row.id in commit.call_args.args[1].log_ids)
    assert not any(is_released[:5])
    assert is_released[-1] is True


@pytest.mark.parametrize(
    ("text", "hint"), [("gaps = +-5", "a number"), ("labels.a = 12e4567", "quotes")]
)
def test_a_filter_with_an_invalid_number_is_refused(text: str, hint: str) -> None:
    with pytest.raises(InvalidArgumentError, match=hint):
        filters.parse_filter(text, filters.Parameters())


@pytest.mark.parametrize("method", ["page", "summarize"])
def test_a_long_key_with_many_quotes_is_refused(tmp_path: Path, method: Any) -> None:
    """As a filter, such a key would take quadratic time, and the worker could not interrupt it."""
    field = "metadata." + '\\"' * 20_000
    request = {
        "page": pb.ListHistoriesRequest(page_size=1, order_by=field),
        "summarize": pb.SummarizeHistoriesRequest(group_by=field),
    }[method]
    with (database := Database(tmp_path / "index")).connection:
        query = Query(method, request.SerializeToString(), "", NOW_MS, ())
        assert "longer than any field" in answer(database, query).error


def test_an_update_without_memory_does_not_blame_a_query() -> None:
    database = Mock(update=Mock(side_effect=duckdb.OutOfMemoryException()))
    assert "too little memory for an update" in answer(database, Update()).error
