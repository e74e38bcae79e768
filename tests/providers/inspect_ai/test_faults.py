"""A fault of the cluster that the code of a task ignores."""

from pathlib import Path

import pytest
from inspect_ai import Task, eval
from inspect_ai.dataset import Sample
from inspect_ai.scorer import Score, Scorer, accuracy, scorer
from inspect_ai.util import sandbox

from prism_client import Result, SandboxRestoredError
from prism_client.aio.operations import commands
from prism_client.aio.operations.reference import SandboxRef


@scorer(metrics=[accuracy()])
def careless() -> Scorer:
    async def score(*_: object) -> Score:
        try:
            await sandbox().exec(["echo", "test"])
        except Exception:  # noqa: BLE001
            return Score(value=0)
        return Score(value=1)

    return score


@pytest.mark.parametrize("retries", [0, 1])
def test_a_scorer_cannot_turn_a_fault_into_a_score(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, retries: int
) -> None:
    faults = [SandboxRestoredError("a server is lost")]
    original = commands.run

    async def fail_once(reference: SandboxRef, command: list[str], **options: object) -> Result:
        if command == ["echo", "test"] and faults:
            raise faults.pop()
        return await original(reference, command, **options)

    monkeypatch.setattr(commands, "run", fail_once)
    task = Task([Sample("Work.")], solver=[], scorer=careless(), sandbox="prism")
    options = {"log_dir": str(tmp_path), "display": "none", "retry_on_error": retries}
    [log] = eval(task, model="mockllm/model", **options)
    if retries:
        assert log.samples[0].scores["careless"].value == 1
    else:
        assert log.status == "error"
