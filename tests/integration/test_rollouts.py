"""Which failures `rollout` and `grade` score, and which they repeat."""

import asyncio
import threading
from pathlib import Path

import pytest

from prism_client import AsyncPrism, AsyncSandbox, PrismError, Sandbox
from tests import needs
from tests.rigs.node_loss import run_lab
from tests.rigs.shared import Project
from tests.rigs.waiting import until_result

pytestmark = needs.root


class Failing:
    """Raises an error with each reason, and then returns a reward of 1."""

    def __init__(self, *reasons: str) -> None:
        self.sandboxes: list[AsyncSandbox] = []
        self._reasons = iter(reasons)

    async def __call__(self, sandbox: AsyncSandbox) -> float:
        self.sandboxes.append(sandbox)
        await sandbox.exec("true")
        for reason in self._reasons:
            raise PrismError(reason, reason=reason)
        return 1


@pytest.mark.parametrize(
    ("method", "reasons", "rewards"),
    [
        ("rollout", ["OUT_OF_MEMORY"], [0]),
        ("rollout", ["NODE_OVERLOADED"], [None, 1]),
        ("rollout", ["NODE_LOST", "SANDBOX_RESTORED"], [None, None, 1]),
        ("rollout", ["NODE_MEMORY_PRESSURE"] * 3, [None, None, 0]),
        ("grade", ["NODE_OVERLOADED"], [None, 1]),
        ("grade", ["NODE_OVERLOADED", "COMMAND_TIMEOUT"], [None, 0]),
    ],
)
async def test_only_the_attempt_that_counts_has_a_reward(
    prism: AsyncPrism, method: str, reasons: list[str], rewards: list[int | None]
) -> None:
    work = Failing(*reasons)
    options = {"attempts": 3, "history": "1h", "metadata": {"task": "a"}, "cpu": 0.25}
    assert await getattr(prism, method)(work, **options) == rewards[-1]
    histories = [await prism.histories.get(it.id) for it in work.sandboxes]
    assert [it.scores.get("reward") for it in histories] == rewards
    repeat = {"repeated_as": histories[-1].sandbox_id} if len(rewards) > 1 else {}
    assert histories[0].metadata == {"task": "a", "error": reasons[0], **repeat}
    assert histories[-1].metadata.get("attempt", "1") == str(len(rewards))
    reserved = work.sandboxes[-1]._sandbox.spec.limits.reserved_cpu_millicores  # noqa: SLF001
    assert reserved == (250 if "NODE_OVERLOADED" in reasons else 0)
    assert {it.state for it in await prism.sandboxes()} <= {"DELETING", "DELETED"}


@pytest.mark.parametrize(
    ("reason", "checks"), [("NODE_LOST", 2), ("NODE_OVERLOADED", 2), ("INVALID_ARGUMENT", 1)]
)
async def test_a_failed_grader_gives_neither_a_score_nor_another_rollout(
    prism: AsyncPrism, reason: str, checks: int
) -> None:
    check = Failing(reason, reason)
    with pytest.raises(PrismError, match=reason):
        await prism.rollout(lambda _: prism.grade(check, attempts=2))
    assert len(check.sandboxes) == checks


@pytest.mark.parametrize("kind", [KeyError, KeyboardInterrupt, StopIteration])
async def test_blocking_functions_run_in_the_thread_of_their_caller(
    project: Project, prism: AsyncPrism, kind: type[BaseException]
) -> None:
    def run() -> None:
        thread = threading.current_thread()

        def check(sandbox: Sandbox) -> float:
            assert threading.current_thread() is thread
            sandbox.exec("true")
            raise kind

        expected = RuntimeError if kind is StopIteration else kind
        with project.blocking_client() as blocking, pytest.raises(expected):
            blocking.rollout(lambda _: blocking.grade(check))

    await asyncio.to_thread(run)
    assert {it.state for it in await prism.sandboxes()} <= {"DELETING", "DELETED"}


async def test_a_lost_grader_is_repeated_without_its_rollout(tmp_path: Path, slack: int) -> None:
    calls = []

    async def check(grader: AsyncSandbox) -> float:
        calls.append("check")
        if len(calls) == 2:
            await lab.kill_node()
        return float(await grader.files.read("/workspace/answer"))

    async def play(sandbox: AsyncSandbox) -> float:
        calls.append("play")
        await sandbox.exec("echo 0.5 > /workspace/answer")
        submission = await sandbox.submission("task", ["/workspace"])
        return await lab.prism.grade(check, submission, on_node_loss="lost")

    async with run_lab(tmp_path, slack) as lab:
        async with lab.prism.create() as sandbox:
            await sandbox.snapshot("task")
        await until_result(lambda: lab.prism.snapshots.get("task"), lambda it: it.copies > 1)
        assert await lab.prism.rollout(play, snapshot="task") == 0.5
    assert calls == ["play", "check", "check"]
