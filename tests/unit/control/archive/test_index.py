"""The index gives the answers that plain Python gives for the same episodes."""

import asyncio
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import fmean
from typing import Any

import psutil
import pytest
from msgspec.structs import replace
from prism.agent.v1.steps_pb2 import StreamSummary
from prism.history.v1 import history_pb2 as pb

from prism_control.archive import index, parts
from prism_control.archive.database import Database
from prism_control.archive.parts import Facts, decode_episode, facts_of
from prism_control.archive.protocol import Query, Reply, Update
from prism_control.archive.worker import answer
from prism_control.state.specs import Spec
from tests.rigs.archive_parts import NOW_MS, PATHS, TASKS, episode, part

#: 41 and 50 are removed, and 27 has expired. The part from 60 is newer than the manifest, so its
#: episodes still have rows. Another project has the part from 80.
MANIFEST = part(0)[0], part(20)[0], replace(part(40)[0], removed=b"\x02\x04")
RECENT = [episode(it) for it in range(60, 80)]
VISIBLE = [facts_of(episode(it)) for it in range(80) if it not in (27, 41, 50)]


@pytest.fixture(scope="module")
def database(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Database]:
    # DuckDB can take a directory with "=" for a partition, and then adds a column.
    made = Database(tmp_path_factory.mktemp("data") / "disk=it's an index")
    with made.connection:
        made.update([part(40), part(80, "other"), part(100), part(0), part(60), part(20)], ())
        made.update((), ["log-100"])
        yield made


def ask(database: Database, method: Any, request: Any) -> Reply:
    labels = {*getattr(request, "label_selector", {}).items()}
    recent = [parts.encode_episode(it) for it in RECENT if labels <= {*it.row.spec.labels}]
    data = request.encode() if method == "find" else request.SerializeToString()
    return answer(database, Query(method, data, "", NOW_MS, MANIFEST, recent))


def found(reply: Reply) -> list[Facts]:
    assert not reply.error
    return [facts_of(decode_episode(data)) for _, _, data in reply.found]


def ids(episodes: Any) -> list[str]:
    return sorted(it.sandbox_id for it in episodes)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, lambda it: True),
        ({"label_selector": {"run": "7"}}, lambda it: it.labels["run"] == "7"),
        ({"filter": "scores.reward<1"}, lambda it: it.scores.get("reward", 1) < 1),
        ({"filter": "not scores.reward = -1"}, lambda it: it.scores.get("reward") != -1),
        ({"filter": "cluster_fault:*"}, lambda it: it.cluster_fault),
        ({"filter": f'metadata.task = "{TASKS[1]}"'}, lambda it: it.metadata["task"] == TASKS[1]),
        ({"filter": r'metadata.task="\"$p0\n\u0000é"'}, lambda it: it.metadata["task"] == TASKS[2]),
        ({"filter": 'create_time >= "1970-01-01T00:00:30Z"'}, lambda it: it.create_ms >= 30_000),
        (
            {"filter": "labels.run = 7 AND (cpu_s > 1.5 OR NOT scores.reward:*)"},
            lambda it: it.labels["run"] == "7" and (it.cpu_us > 1.5e6 or not it.scores),
        ),
        ({"changed": "/repo/tests/*"}, lambda it: PATHS[0] in it.paths),
        ({"changed": "/repo/tests"}, lambda it: PATHS[0] in it.paths),
        ({"changed": "*/a.py"}, lambda it: {PATHS[0], PATHS[2]} & {*it.paths}),
        ({"changed": "/venv/lib/*"}, lambda it: PATHS[3] in it.paths),
        ({"changed": "/a.(b)%*"}, lambda it: PATHS[4] in it.paths),
    ],
)
def test_a_list_has_each_matching_episode_once(
    database: Database, fields: dict[str, Any], expected: Callable[[Facts], bool]
) -> None:
    reply = ask(database, "page", pb.ListHistoriesRequest(page_size=100, **fields))
    assert ids(found(reply)) == ids(filter(expected, VISIBLE))
    assert reply.total == len(reply.found) > 0


@pytest.mark.parametrize(
    ("order", "key"),
    [
        ("", lambda it: -it.create_ms),
        ("cpu_s desc", lambda it: -it.cpu_us),
        ("scores.reward", lambda it: it.scores.get("reward", 9)),
        ("scores.reward desc", lambda it: -it.scores.get("reward", -9)),
        ("metadata.task", lambda it: it.metadata["task"]),
    ],
)
def test_pages_neither_skip_nor_repeat_equal_and_missing_values(
    database: Database, order: str, key: Callable[[Facts], Any]
) -> None:
    request = pb.ListHistoriesRequest(page_size=13, order_by=order)
    episodes = list[Facts]()
    while request.page_token or not episodes:
        episodes += found(reply := ask(database, "page", request))
        request.page_token = reply.next_page_token
        assert reply.total == len(VISIBLE)
    assert ids(episodes) == ids(VISIBLE)
    assert episodes == sorted(episodes, key=key)


def test_a_directory_or_a_gap_that_may_hide_a_path_leaves_an_episode_undecided(
    database: Database,
) -> None:
    def undecided(pattern: str) -> list[str]:
        return ids(found(ask(database, "undecided", pb.ListHistoriesRequest(changed=pattern))))

    hidden = ids(it for it in VISIBLE if "/venv/lib/" in it.paths or it.lacks_paths)
    assert undecided("*.so") == undecided("/venv/lib/x/y") == undecided("/v*/x") == hidden
    assert undecided("/etc/*") == ["sb-5", "sb-6"]


def test_a_search_by_usage_warns_of_an_episode_that_was_archived_without_its_steps(
    database: Database,
) -> None:
    def warning(**fields: Any) -> str:
        return ask(database, "page", pb.ListHistoriesRequest(page_size=1, **fields)).warning

    assert "node one is LOST" in warning(filter="cpu_s > 9") == warning(order_by="commands")
    assert not warning(filter="scores.pass@1 < 1")


def test_statistics_of_no_episodes_have_a_total(database: Database) -> None:
    reply = ask(database, "summarize", pb.SummarizeHistoriesRequest(label_selector={"run": "0"}))
    summary = pb.SummarizeHistoriesResponse.FromString(reply.response)
    assert summary.HasField("total")
    assert summary.total.histories == 0


def test_a_lookup_finds_no_removed_or_foreign_episode(database: Database) -> None:
    names = "sb-3", "sb-42", "name-0", "sb-27", "sb-41", "sb-81", "sb-101"
    results = [ids(found(ask(database, "find", it))) for it in names]
    assert results == [["sb-3"], ["sb-42"], ["sb-40"], [], [], [], []]


def test_statistics_count_the_same_episodes_as_lists(database: Database) -> None:
    def mean(episodes: Any) -> Any:
        return pytest.approx(fmean(it.scores["reward"] for it in episodes if it.scores))

    run = [it for it in VISIBLE if it.labels["run"] == "7"]
    expected = len(run), mean(run), sum(bool(it.cluster_fault) for it in run)
    reply = ask(database, "summarize", pb.SummarizeHistoriesRequest(label_selector={"run": "7"}))
    total = (summary := pb.SummarizeHistoriesResponse.FromString(reply.response)).total
    assert (total.histories, total.mean_score, total.cluster_faults) == expected
    assert sum(it.statistics.histories for it in summary.buckets) == len(run)
    means = [it.statistics.mean_score for it in summary.groups]
    assert summary.group_count == len(TASKS)
    assert means == sorted(means)
    assert {it.name: it.statistics.mean_score for it in summary.groups} == {
        task: mean(it for it in run if it.metadata["task"] == task) for task in TASKS
    }
    assert {it.path: it.statistics.histories for it in summary.paths} == {
        path: sum(path in it.paths for it in run) for path in PATHS
    }
    for labels, episodes in (({}, VISIBLE), ({"run": "7"}, run)):
        reply = ask(database, "count", pb.CountHistoriesRequest(label_selector=labels))
        counts = pb.CountHistoriesResponse.FromString(reply.response)
        (label,) = (it for it in counts.labels if it.value == "7")
        assert (label.histories, label.mean_reward, label.cluster_faults) == expected
        assert counts.total_size == len(episodes)


@pytest.mark.parametrize(
    ("field", "text"),
    [
        *(("filter", it) for it in ("owner = other", "cpu_s > x", "gaps = 1) OR (gaps = 0", "NOT")),
        *(("filter", it) for it in ("gaps=1 AND gaps=1 OR gaps=1", "(" * 999, r'image="\ud800"')),
        *(("order_by", it) for it in ("(SELECT 1)", "cpu_s desc, gaps", "cpu_s; FROM parts")),
        *(("changed", it) for it in ("tests/*", "/repo/**/*.py", "/a.p?", "/{a,b}", "/a//b")),
        ("page_token", "kqFhAQ"),
    ],
)
def test_an_invalid_request_names_its_field(database: Database, field: str, text: str) -> None:
    assert ask(database, "page", pb.ListHistoriesRequest(**{field: text})).field == field


@pytest.mark.parametrize("damaged", ["log-0", "*.duckdb"])
async def test_an_idle_worker_ends_and_a_damaged_index_is_built_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, damaged: str
) -> None:
    monkeypatch.setattr(index, "_IDLE_S", 0.1)
    monkeypatch.setattr(index, "_CATCH_UP_S", 0)
    own = index.Index(tmp_path / "index")
    query = Query("find", b"sb-3", "", NOW_MS, MANIFEST[:1])
    others = {*psutil.Process().children()}
    async with asyncio.TaskGroup() as group:
        running = group.create_task(own.run())
        await own.update(Update([part(0)]))
        while {*psutil.Process().children()} - others:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        next(own.directory.glob(damaged)).write_bytes(os.urandom(20_000))
        assert (await own.ask(query)).parts == ["log-0"]
        assert own.parts == set()
        await own.update(Update([part(0)]))
        assert ids(found(await own.ask(query))) == ["sb-3"]
        running.cancel()


def ask_trial(database: Database, method: Any, request: Any) -> bytes:
    """Search a project with two attempts of one trial, which both have a reward."""
    paths = ["/a/__pycache__/", "/a/b.py", "/installed-agent/codex-home/log", "/tmp/codex-home/"]
    summaries = (StreamSummary(steps=1, changed_paths=paths).SerializeToString(),)
    spec = Spec("", 0, 0, 0, 0, labels=(("run", "7"),))
    recent = []
    for reward, pair in enumerate([("repeated_as", "sb-302"), ("attempt", "2")]):
        each = episode(301 + reward)
        row = replace(each.row, spec=spec, metadata=(pair,), scores=(("reward", reward),))
        recent.append(parts.encode_episode(replace(each, row=row, summaries=summaries)))
    query = Query(method, request.SerializeToString(), "new", NOW_MS, (), recent)
    return answer(database, query).response


def test_the_figures_of_a_run_leave_out_earlier_attempts(database: Database) -> None:
    response = ask_trial(database, "count", pb.CountHistoriesRequest())
    (label,) = pb.CountHistoriesResponse.FromString(response).labels
    assert label.trials == label.disturbed_trials == 1
    assert label.mean_reward == 1


def test_the_most_frequent_paths_leave_out_generated_files(database: Database) -> None:
    response = ask_trial(database, "summarize", pb.SummarizeHistoriesRequest())
    summary = pb.SummarizeHistoriesResponse.FromString(response)
    assert [it.path for it in summary.paths] == ["/a/b.py"]


#: In ascending order.
EPOCHS = "-1", "1e-05", "2", "2.0", "10", "1_0", "last", "nan"


def ask_epochs(database: Database, method: Any, request: Any) -> Reply:
    """Search a project that has an episode for each of the epochs, and one without."""
    recent = [episode(200)]
    for number, epoch in enumerate(EPOCHS):
        each = episode(201 + number)
        pairs = (("epoch", epoch),)
        row = replace(each.row, metadata=pairs, spec=Spec("", 0, 0, 0, 0, labels=pairs))
        recent.append(replace(each, row=row))
    encoded = [*map(parts.encode_episode, recent)]
    return answer(database, Query(method, request.SerializeToString(), "new", NOW_MS, (), encoded))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("metadata.epoch > 5", {"10"}),
        ("labels.epoch < 3", {"-1", "1e-05", "2", "2.0"}),
        ("metadata.epoch = 0.00001", {"1e-05"}),
        ("metadata.epoch != 2", {*EPOCHS} - {"2", "2.0"}),
        ('metadata.epoch = "2"', {"2"}),
        ("metadata.epoch = 1_0", {"1_0"}),
    ],
)
def test_a_number_in_a_filter_is_compared_as_a_number(
    database: Database, text: str, expected: set[str]
) -> None:
    reply = ask_epochs(database, "page", pb.ListHistoriesRequest(page_size=99, filter=text))
    assert {it.metadata["epoch"] for it in found(reply)} == expected


def test_a_number_that_would_be_rounded_is_refused(database: Database) -> None:
    request = pb.ListHistoriesRequest(filter=f"metadata.seed = {2**53 + 1}")
    assert "quotes" in str(ask(database, "page", request).error)


@pytest.mark.parametrize(("direction", "expected"), [("asc", EPOCHS), ("desc", EPOCHS[::-1])])
def test_numbers_in_metadata_are_sorted_as_numbers(
    database: Database, direction: str, expected: tuple[str, ...]
) -> None:
    request = pb.ListHistoriesRequest(page_size=2, order_by=f"metadata.epoch {direction}")
    episodes = list[Facts]()
    while request.page_token or not episodes:
        episodes += found(reply := ask_epochs(database, "page", request))
        request.page_token = reply.next_page_token
    assert [it.metadata.get("epoch") for it in episodes] == [*expected, None]
    groups = pb.SummarizeHistoriesRequest(
        group_by="metadata.epoch", group_order_by=f"name {direction}"
    )
    response = ask_epochs(database, "summarize", groups).response
    assert [it.name for it in pb.SummarizeHistoriesResponse.FromString(response).groups] == [
        *expected
    ]


@pytest.mark.parametrize("text", ['metadata.task != "last_digit"', "NOT scores.size_bytes:*"])
def test_a_key_or_value_that_resembles_a_usage_field_causes_no_warning(
    database: Database, text: str
) -> None:
    assert not ask(database, "page", pb.ListHistoriesRequest(page_size=1, filter=text)).warning
