"""The scores of frameworks, on their way to a history."""

from collections.abc import Mapping
from unittest.mock import AsyncMock, Mock, patch

from prism.history.v1 import history_pb2 as pb

from prism_client.integrations import scores
from prism_control.api.histories import _check_annotations
from prism_control.archive.filters import Parameters, parse_filter


async def record(numbers: Mapping[str, float], **metadata: str) -> pb.AnnotateHistoryRequest:
    """Return the request for some scores, if the cluster accepts it."""
    histories = AsyncMock()
    with patch.multiple(scores, Connection=Mock(), AsyncHistories=lambda _: histories):
        await scores.record_scores("sb", numbers, metadata)
    request = pb.AnnotateHistoryRequest(sandbox="sb", **histories.annotate.call_args.kwargs)
    _check_annotations(request)
    return request


async def test_each_name_has_its_own_key_in_all_episodes() -> None:
    names = "reward", "f1>0.5", "f1<0.5", "f1_0.5", "准确", "召回", "x" * 70, "x" * 71
    saved = (await record({name: number for number, name in enumerate(names)})).scores
    assert sorted(saved.values()) == [*range(len(names))]
    assert {"f1_0.5", "准确"} < {*saved}
    assert {*(await record({"reward": 0, "f1<0.5": 2})).scores.items()} < {*saved.items()}
    for key in saved:
        parse_filter(f"scores.{key} > 0", Parameters())


async def test_long_names_of_tasks_stay_different() -> None:
    assert await record({}, task="x" * 600 + "/1") != await record({}, task="x" * 600 + "/2")


async def test_a_huge_score_costs_no_other_score() -> None:
    assert (await record({"reward": 1, "perplexity": 1e200})).scores == {"reward": 1}
    assert (await record({"reward": 1, "count": 10**400})).scores == {"reward": 1}
