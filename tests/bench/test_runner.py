"""Tests of the runner, mainly with workloads that fail."""

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext
from typing import cast
from unittest.mock import AsyncMock, MagicMock

import pytest

from prism_cli.bench import control_plane, episodes_command, report, sandboxes
from prism_cli.bench.figures import Outcome, Round
from prism_cli.bench.runner import Part, Size, Workload, run_rounds
from prism_cli.bench.target import Target
from prism_cli.settings import Settings
from prism_cli.terminal.errors import CliError
from prism_client.config import ClientConfig


class FakeTarget:
    """A target without a cluster."""

    def remove_run(self) -> None:
        """Do nothing."""


def run(*workloads: Workload) -> tuple[list[Outcome], list[list[int]]]:
    """Run two rounds; return the outcomes, and how many rounds each had at each save."""
    outcomes: list[Outcome] = []
    counts: list[list[int]] = []

    def save(latest: Sequence[Outcome]) -> None:
        outcomes[:] = latest
        counts.append([len(outcome.rounds) for outcome in latest])

    part = Part(lambda _: nullcontext(cast("Target", FakeTarget())), workloads)
    run_rounds([part], 2, Size(), save)
    return outcomes, counts


def workload(name: str, *results: Round | Exception) -> Workload:
    rest = list(results)

    def work(target: Target, size: Size) -> Round:
        result = rest.pop(0)
        if isinstance(result, Exception):
            raise result
        return result

    return Workload(name, "", work, (), lambda _: "")


def test_each_round_runs_all_workloads_and_is_saved_at_once() -> None:
    _, counts = run(workload("a", Round({}), Round({})), workload("b", Round({}), Round({})))
    assert counts == [[0, 0], [1, 0], [1, 1], [2, 1], [2, 2]]


def test_failed_round_does_not_affect_other_rounds() -> None:
    group = ExceptionGroup("several", [ExceptionGroup("inner", [CliError("no leader")])])
    outcomes, _ = run(
        workload("a", Round({"x": 1}), CliError("it hangs")),
        workload("b", group, Round({"x": 2})),
        workload("c", TimeoutError("late"), Round({})),
    )
    assert [len(outcome.rounds) for outcome in outcomes] == [1, 1, 1]
    assert [outcome.error for outcome in outcomes] == [
        "FAILED: it hangs",
        "FAILED: no leader",
        "TimeoutError: late",
    ]
    assert all(outcome.has_failed for outcome in outcomes)


def test_unexpected_error_stops_the_run() -> None:
    with pytest.raises(ExceptionGroup, match="several"):
        run(workload("a", ExceptionGroup("several", [ValueError("a bug")])))


@pytest.fixture
def target() -> MagicMock:
    mock = MagicMock()
    mock.runtimes.return_value = {"gvisor", "namespaces", "vm"}
    mock.options.return_value = {}
    mock.count_errors.return_value = {}
    mock.why_no_code.return_value = None
    return mock


def test_a_failed_workload_leaves_no_sandboxes_for_the_next(target: MagicMock) -> None:
    part = Part(lambda _: nullcontext(target), [workload("a", CliError("no room"))])
    run_rounds([part], 1, Size(), lambda _: None)
    target.remove_run.assert_called_once()


def test_a_failed_create_ends_the_other_creates(target: MagicMock) -> None:
    waiting: list[asyncio.Future[None]] = []

    async def create() -> None:
        if waiting:
            raise CliError("no room")
        waiting.append(asyncio.Future())
        await waiting[0]

    target.async_prism.create = create
    with pytest.raises(ExceptionGroup):
        sandboxes.at_once(2, AsyncMock())(target, Size())
    assert waiting[0].cancelled()


def test_count_limits_a_workload_with_a_fixed_rate(target: MagicMock) -> None:
    target.client.connection.call = AsyncMock()
    control_plane.steady(500)(target, Size(0.1, 3))
    assert target.client.connection.call.call_count == 3


def test_prismctl_is_measured_in_the_project_and_region_of_the_run(
    target: MagicMock, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = MagicMock(return_value=MagicMock(returncode=0))
    monkeypatch.setattr("subprocess.run", program)
    target.config = ClientConfig(project="evals", region="west")
    sandboxes.prismctl(target, Size(count_max=1))
    assert {"--project=evals", "--region=west"} <= set(program.call_args.args[0])


def test_workloads_prefer_the_runtime_namespaces(target: MagicMock) -> None:
    target.async_prism.create = AsyncMock()
    sandboxes.at_once(1, AsyncMock())(target, Size())
    target.options.assert_called_once_with("namespaces")


def test_a_skipped_round_does_not_hide_an_earlier_failure() -> None:
    outcome = Outcome("a", "", skipped="no node", error="node lost")
    assert [row.value for row in report.rows(outcome)] == ["no node", "node lost"]


def test_episodes_remove_their_snapshot_if_the_output_is_closed(
    target: MagicMock, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, replacement in {
        "report.describe": dict,
        "target.connect": lambda _: nullcontext(target),
        "daemons.list_daemons": MagicMock(),
        "episodes.make_task": AsyncMock(return_value="task"),
        "episodes.Episodes.run": MagicMock(),
        "windows.Windows": lambda *_: MagicMock(watch=AsyncMock(), details=dict),
        "episodes_command.write_results": MagicMock(side_effect=BrokenPipeError),
    }.items():
        monkeypatch.setattr(f"prism_cli.bench.{name}", replacement)
    with pytest.raises(BrokenPipeError):
        episodes_command.episodes(MagicMock(spec=Settings))
    target.prism.snapshots.delete.assert_called_once_with("task")
