"""The rows that the leader makes from the descriptions of nodes."""

from typing import Any
from unittest.mock import Mock

import pytest
from prism.snapshot.v1.snapshot_pb2 import Snapshot

from prism_contract.limits import KIB, MIB, SNAPSHOT_LAYERS_MAX
from prism_control.calls.agent_answers import WrongAnswerError
from prism_control.data.records import snapshot_save
from prism_control.state.objects import FinishSave


def save(**fields: Any) -> FinishSave:
    return snapshot_save(Mock(copies_wanted=2), "lease", "snapshot://a", Snapshot(**fields), Mock())


@pytest.mark.parametrize(
    "fields",
    [{"layers": [{}] * 10_000}, {"host_directories": ["x" * KIB] * KIB}, {"origin": "x" * MIB}],
)
def test_one_snapshot_cannot_fill_the_catalogue_of_its_project(fields: dict[str, Any]) -> None:
    with pytest.raises(WrongAnswerError, match="has described a with more than"):
        save(**fields)


def test_a_snapshot_with_the_largest_spec_and_all_layers_is_recorded() -> None:
    layers = [{"blob": "0" * 64}] * SNAPSHOT_LAYERS_MAX
    [row] = save(spec={"env": {"A": "x" * 512 * KIB}}, layers=layers).rows
    assert len(row.layers) == SNAPSHOT_LAYERS_MAX
