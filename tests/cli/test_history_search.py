"""Searches, scores and exports of histories, in prismctl and in the SDK."""

import json
import threading
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import duckdb
import pytest
import yaml
from google.protobuf import empty_pb2
from prism.history.v1 import history_pb2 as pb

from prism_client import IncompleteListError, Prism, Step
from prism_contract.errors import InvalidArgumentError, NotFoundError
from tests.cli.runners import Run
from tests.cli.steps import command
from tests.rigs.fakes.prism import FakePrism


def add_histories(fake: FakePrism, count: int) -> None:
    fake.histories = [
        pb.History(sandbox_id=f"sb-{it}", sandbox_name=f"n{it}", scores={"a": 2, "reward": 0.5})
        for it in range(count)
    ]


def export(inline: Run, directory: Path, kind: str = "parquet", status: int = 0) -> Any:
    return inline(
        "history", "export", "-l", "run=7", "--format", kind, str(directory), status=status
    )


def select(columns: str, table: Path) -> list[tuple[Any, ...]]:
    with duckdb.connect() as database:
        return database.read_parquet(f"{table}/*.parquet").select(columns).fetchall()


def test_a_table_reads_one_page_and_other_formats_have_all(inline: Run, fake: FakePrism) -> None:
    add_histories(fake, 1001)
    done = inline("history", "ls", "--filter", "a", "--order-by", "b", "--changed", "c")
    assert fake.requests("ListHistories") == [
        pb.ListHistoriesRequest(page_size=100, filter="a", order_by="b", changed="c")
    ]
    assert done.stdout.count(b"reward=0.5,a=2") == 100
    assert b"the first 100 of 1,001" in done.stderr
    assert len(json.loads(inline("history", "ls", "-o", "json").stdout)) == 1001
    assert len(inline("history", "ls", "-o", "name").stdout.split()) == 1001
    assert len(yaml.safe_load(inline("history", "ls", "-o", "yaml", "--limit", "3").stdout)) == 3


@pytest.mark.parametrize("line", ["ls", "ls -o json", "ls -o name", "export -l a=b"])
def test_an_incomplete_search_fails_after_its_results(
    inline: Run, fake: FakePrism, line: str
) -> None:
    add_histories(fake, 1)
    fake.steps = [command(0, "make")]
    fake.search_warning = "a node is down"
    done = inline("history", *line.split(), status=1)
    assert b"sb-0" in done.stdout
    assert b"is incomplete: a node is down" in done.stderr


def test_the_sdk_fails_with_its_results_after_a_warning_of_any_page(fake: FakePrism) -> None:
    add_histories(fake, 1005)
    fake.search_warning = "a node is down"
    with Prism(fake.address) as prism:
        with pytest.raises(IncompleteListError, match="a node is down") as raised:
            prism.histories.list(limit=1002)
        fake.search_warning = ""
        assert len(prism.histories.list(limit=1002)) == 1002
    assert raised.value.origin == "cluster"
    found = raised.value.result
    assert len(found) == 1002
    assert found.total_size == 1005
    assert found.warning == "a node is down"


@pytest.mark.parametrize(
    ("are_limited", "origin", "retry"),
    [
        ([True], "caller", None),
        ([True, False], "cluster", "repeat"),
        ([False, True], "cluster", "repeat"),
    ],
)
def test_missing_steps_are_an_error_whose_origin_tells_a_limit_from_an_outage(
    fake: FakePrism,
    monkeypatch: pytest.MonkeyPatch,
    are_limited: list[bool],
    origin: str,
    retry: str | None,
) -> None:
    def list_steps(request: pb.ListStepsRequest) -> pb.ListStepsResponse:
        number = int(request.page_token or 0)
        page = pb.ListStepsResponse(steps=[command(number, "make")])
        if number < len(are_limited):
            page.next_page_token = str(number + 1)
            page.warning = f"problem {number}"
            page.is_limited = are_limited[number]
        return page

    fake.steps = [command(0, "make")]
    monkeypatch.setattr(fake, "ListSteps", list_steps)
    with Prism(fake.address) as prism, pytest.raises(IncompleteListError) as raised:
        prism.history("web", search="make")
    assert raised.value.origin == origin
    assert raised.value.retry == retry
    assert [type(it) for it in raised.value.result] == [Step] * (len(are_limited) + 1)


def test_scores_are_numbers(inline: Run, fake: FakePrism) -> None:
    inline("history", "annotate", "web", "--score", "a=good", status=2)
    inline("history", "annotate", "web", "--score=a=-1", "--metadata=b=c/=", "--remove=scores.d")
    given: Any = {"scores": {"a": -1}, "metadata": {"b": "c/="}, "remove": ["scores.d"]}
    with Prism(fake.address) as prism:
        prism.histories.annotate("web", **given)
        with pytest.raises(TypeError, match="scores: "):
            prism.histories.annotate("web", scores=given["metadata"])
    by_cli, by_sdk = fake.requests("AnnotateHistory")
    for sent in (by_cli, by_sdk):
        assert sent == pb.AnnotateHistoryRequest(sandbox="web", request_id=sent.request_id, **given)


def test_both_formats_have_typed_columns(inline: Run, fake: FakePrism, tmp_path: Path) -> None:
    add_histories(fake, 1)
    ended = {"usage": {"cpu_time": {"nanos": 18_600_000}}}
    time = datetime(2030, 1, 2, tzinfo=UTC)
    fake.steps = [pb.Step(), command(1, "make", exit=ended, output=b"\0\xff", start_time=time)]
    export(inline, tmp_path / "a'[*")
    out = (tmp_path / "a'[*").rename(tmp_path / "a")
    assert select("exit_code, cpu_s, output, epoch(start_time)", out / "steps") == [
        (None, None, "", None),
        (0, 0.0186, "\0\ufffd", time.timestamp()),
    ]
    assert select("reward, scores['a'], parent_step", out / "episodes") == [(0.5, 2, None)]
    assert select("path", out / "changes") == []
    assert b"is not empty" in export(inline, out, status=1).stderr
    export(inline, tmp_path / "b", "jsonl")
    assert json.loads((tmp_path / "b/steps.jsonl").read_text().splitlines()[1])["cpu_s"] == 0.0186


def test_a_large_export_is_read_concurrently_and_written_in_order_and_in_parts(
    inline: Run, fake: FakePrism, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_steps(request: Any) -> Any:
        if request.sandbox in ("sb-0", "sb-1") and not request.page_token:
            both.wait(20)
        return FakePrism.ListSteps(fake, request)

    both = threading.Barrier(2)
    monkeypatch.setattr(fake, "ListSteps", list_steps)
    add_histories(fake, 25)
    fake.steps = [command(it, "make", output=b"x" * 500_000) for it in range(3)]
    export(inline, tmp_path / "a")
    expected = [(f"sb-{history}", step) for history in range(25) for step in range(3)]
    assert select("sandbox_id, step", tmp_path / "a/steps") == expected
    assert len([*(tmp_path / "a/steps").iterdir()]) == 2


def test_an_export_says_what_is_missing(inline: Run, fake: FakePrism, tmp_path: Path) -> None:
    add_histories(fake, 2)
    fake.fail("ListHistories", InvalidArgumentError("filter: wrong"))
    export(inline, tmp_path / "a", status=2)
    fake.steps = [command(0, "make", changed_paths=["/a"], changed_count=2)]
    fake.fail("ListSteps", NotFoundError("expired"))
    done = export(inline, tmp_path / "a", status=1)
    assert b"2 of the episodes" in done.stderr
    warnings = sorted(select("warning", tmp_path / "a/episodes"))
    assert warnings == [("expired",), ("step 0 lists 1 of 2 changed paths",)]
    assert not json.loads((tmp_path / "a/export.json").read_text())["is_complete"]


def test_an_export_without_a_selection_says_how_to_get_all(
    inline: Run, fake: FakePrism, tmp_path: Path
) -> None:
    add_histories(fake, 2)
    line = ("history", "export", "--format", "parquet", str(tmp_path / "all"))
    assert b"for all: --order-by create_time" in inline(*line, status=2).stderr
    assert b"wrote 2 episodes" in inline(*line, "--order-by", "create_time").stderr


def test_an_object_in_place_of_an_id_names_the_attribute(fake: FakePrism) -> None:
    add_histories(fake, 1)
    with Prism(fake.address) as prism:
        episode: Any = prism.histories.list()[0]
        with pytest.raises(TypeError, match="use its `sandbox_id`"):
            prism.history(episode)


def test_an_export_by_names_has_each_existing_history_once(inline: Run, fake: FakePrism) -> None:
    add_histories(fake, 1)
    fake.steps = [command(0, "make")]
    fake.answers["GetHistory"] = fake.histories[0]
    fake.fail("GetHistory", NotFoundError("expired"))
    done = inline("history", "export", "old", "n0", "n0", status=1)
    assert len(done.stdout.splitlines()) == 1
    assert b"old: expired" in done.stderr


def test_a_history_is_removed_by_its_id_so_that_a_retry_spares_older_ones(
    inline: Run, fake: FakePrism
) -> None:
    fake.answers["DeleteHistory"] = empty_pb2.Empty()
    inline("history", "rm", "web")
    with Prism(fake.address) as prism:
        prism.histories.delete("web")
    assert [it.sandbox for it in fake.requests("DeleteHistory")] == ["sb-web", "sb-web"]


def test_the_removal_of_a_history_keeps_the_region_because_an_old_id_lacks_it(
    fake: FakePrism,
) -> None:
    fake.answers["DeleteHistory"] = empty_pb2.Empty()
    with Prism(fake.address) as prism:
        prism.histories.delete("west/web")
    [request] = fake.requests("DeleteHistory")
    assert request.sandbox.startswith("west/sb-")


def test_the_region_in_the_name_of_a_history_selects_the_connection(fake: FakePrism) -> None:
    with Prism(fake.address) as prism:
        prism.history("west/web")
    assert [it.sandbox for it in fake.requests("GetHistory")] == ["web"]
