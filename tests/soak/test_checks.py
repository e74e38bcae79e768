"""The checks of the soak test find what they should. These tests need no cluster."""

import asyncio
import random
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest

from prism_agent.gate.messages import describe
from prism_agent.gate.model import Call, Exposure, Loss
from prism_cli.bench.episodes import Episodes, Tally, make_script
from prism_client import PrismError
from tests.soak import faults, full
from tests.soak.alerts import Alerts, shorten
from tests.soak.load import Trainer, has_too_many_errors
from tests.soak.resources import TOLERANCES, find_growth, find_unmeasured, limits_of
from tests.soak.trainer import NaiveSoakEpisodes, SoakEpisodes


@pytest.mark.parametrize("name", TOLERANCES)
def test_lasting_growth_is_found_and_a_peak_is_not(name: str) -> None:
    usual = {name: 1000.0}
    high = {name: 1400.0}
    limits = limits_of([usual] * 17 + [high], is_first=False)
    assert not find_growth([usual, high, usual], limits)
    assert find_growth([usual, high, high], limits)
    assert find_growth([{}], limits)


def test_one_error_in_a_thousand_episodes_is_allowed() -> None:
    assert not has_too_many_errors({"graded": 999, "errors": 1})
    assert has_too_many_errors({"graded": 998, "errors": 1})


def test_a_seed_decides_the_faults_and_no_round_destroys_two_disks() -> None:
    first, again, other = (faults.plan_round(random.Random(it), True, True) for it in (1, 1, 2))
    assert first == again
    assert first != other
    assert [it.fault for lane in first for it in lane].count(faults.node_replaced) == 1


def test_rules_get_shorter_times_and_keep_their_thresholds() -> None:
    assert shorten("rate(a[10m]) > 60\nfor: 5m") == "rate(a[30s]) > 60\nfor: 15s"


def fake_cluster() -> tuple[Any, Any]:
    """Return a client whose graders are always lost, and its only sandbox."""
    sandbox = AsyncMock(id="sb")
    sandbox.exec.return_value.step = 1
    prism = Mock(create_many=AsyncMock(return_value=[sandbox]))
    prism.create_grader.side_effect = PrismError("lost", reason="NODE_LOST")
    return prism, sandbox


async def run_one(load: Episodes) -> Tally:
    await load.run([make_script(1, 0, time_scale=0, length=1)], concurrency=1)
    return load.take_tally()


@pytest.mark.parametrize(
    ("step", "reads", "wrong"),
    [
        (3, ["right"], []),
        (3, ["other"], ["the recovery before step 3 has wrong files"]),
        (2, [], []),
    ],
)
async def test_a_recovery_must_bring_back_the_tree_of_the_last_large_step(
    step: int, reads: list[str], wrong: list[str]
) -> None:
    prism, sandbox = fake_cluster()
    outputs = [(1, "right"), *enumerate(["of a small step", *reads], start=step)]
    sandbox.exec.side_effect = [
        Mock(step=it, stdout=text, stderr="", exit_code=0) for it, text in outputs
    ]
    load = Episodes(prism, "task", {})
    await load.run([make_script(1, 10, time_scale=0, length=1, step_scale=1)], concurrency=1)
    assert [each.split(": ")[1] for each in load.take_tally().wrong] == wrong


@pytest.mark.parametrize(("reason", "regraded"), [("NODE_LOST", 2), ("OUT_OF_MEMORY", 0)])
async def test_only_a_fault_of_the_cluster_repeats_a_grader(reason: str, regraded: int) -> None:
    prism, _ = fake_cluster()
    prism.create_grader.side_effect = PrismError("it has ended", reason=reason)
    tally = await run_one(Episodes(prism, "task", {}))
    assert tally.regraded == regraded
    assert tally.errors == {reason: 1}


@pytest.mark.parametrize(
    ("exposure", "has_gap", "recoveries", "errors"),
    [
        (Exposure.RUNS, False, "3", 0),
        (Exposure.RUNS, False, "2", 1),
        (Exposure.RUNS, True, "3", 1),
        (Exposure.OVERLAP, False, "3", 1),
    ],
)
async def test_only_a_command_that_three_faults_have_hit_may_fail(
    exposure: Exposure, has_gap: bool, recoveries: str, errors: int
) -> None:
    prism, sandbox = fake_cluster()
    text = describe(Loss(calls=(Call(1, "make", exposure),), has_gap=has_gap))
    sandbox.submission.side_effect = PrismError(text, metadata={"recoveries": recoveries})
    with patch("select.select", return_value=([], [], [])):
        tally = await run_one(SoakEpisodes(prism, "task", {}))
    assert tally.errors.total() == errors


@pytest.mark.parametrize(("cause", "is_wrong"), [("SUPERVISOR_DIED", True), ("NODE_LOST", False)])
async def test_it_is_wrong_to_blame_a_model_for_the_end_of_its_sandbox(
    capsys: pytest.CaptureFixture[str], cause: str, is_wrong: bool
) -> None:
    prism, sandbox = fake_cluster()
    sandbox.submission.side_effect = PrismError("it has ended", metadata={"cause": cause})
    with patch("select.select", return_value=([], [], [])):  # the standard input stays open
        await run_one(SoakEpisodes(prism, "task", {}))
    assert capsys.readouterr().err.startswith("  wrong:") == is_wrong


async def test_a_call_that_hangs_is_reported_before_it_ends() -> None:
    prism, sandbox = fake_cluster()
    load = Episodes(prism, "task", {}, hang_s=0.01)

    async def hang() -> None:
        while "sb: a delete hangs for 0.01 s" not in load.take_tally().wrong:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    sandbox.delete.side_effect = hang
    await run_one(load)
    sandbox.delete.assert_awaited_once()


async def test_a_history_that_is_lost_is_wrong_and_not_only_an_error() -> None:
    prism, sandbox = fake_cluster()
    sandbox.submission.side_effect = PrismError("failed", metadata={"cause": "HISTORY_LOST"})
    assert (await run_one(Episodes(prism, "task", {}))).wrong


@pytest.mark.parametrize(
    ("status", "errors", "wrong", "fails"),
    [(0, 0, 0, False), (1, 2, 0, False), (1, 2, 1, True), (1, 0, 0, True), (-9, 0, 0, True)],
)
async def test_a_trainer_can_fail_without_a_message(
    tmp_path: Path, status: int, errors: int, wrong: int, fails: bool
) -> None:
    journal = Mock(directory=tmp_path)
    trainer = Trainer("honest", journal)
    process = MagicMock(wait=AsyncMock(return_value=status))
    with patch("asyncio.create_subprocess_exec", return_value=process):
        await trainer.start(Mock(environment={}))
    trainer.stop()
    with patch.object(trainer, "totals", return_value={"errors": errors, "wrong": wrong}):
        await trainer.watch()
    assert journal.fail.called == fails


async def test_a_third_command_that_is_given_up_fails_the_run(tmp_path: Path) -> None:
    journal = Mock(directory=tmp_path)
    trainer = Trainer("honest", journal)
    process = MagicMock(wait=AsyncMock(return_value=0))
    process.stderr.__aiter__.return_value = [b"  given up: %d\n" % it for it in (1, 2, 3)]
    with patch("asyncio.create_subprocess_exec", return_value=process):
        await trainer.start(Mock(environment={}))
    trainer.stop()
    await trainer.watch()
    journal.fail.assert_called_once_with("honest: given up: 3")


def test_a_series_that_is_never_measured_is_found() -> None:
    sample = dict.fromkeys(TOLERANCES, 1) | {"cgroups": 0, "objects in the store": 0}
    del sample["mounts"]
    assert find_unmeasured([sample, {}], has_store=False) == ["mounts", "cgroups"]


def test_an_alert_that_outlasts_its_fault_is_found() -> None:
    alerts = Alerts(Mock())
    alerts.expected = {"a", "b"}
    alerts.firing = {("b", ""): Mock(), ("c", ""): Mock()}
    assert alerts.find_stuck() == ["b"]


async def test_an_episode_of_a_full_run_does_not_repeat_its_grader() -> None:
    prism, _ = fake_cluster()
    with patch("select.select", return_value=([], [], [])):
        tally = await run_one(NaiveSoakEpisodes(prism, "task", {}))
    assert tally.errors == {"NODE_LOST": 1}
    prism.create_grader.assert_called_once()


def test_each_missing_ingredient_of_a_full_run_is_found() -> None:
    good = {"graded": 5000, "errors": 0, "regraded": 0}
    seen = full.Observations(tree_bytes=10**9, tree_files=70_000)
    seen.add_hostile([Mock(state="READY", runtime="gvisor")])
    seen.add_tasks([Mock(image=full.IMAGE, expire_time=None)])

    def missing(observations: full.Observations, **changes: Any) -> str:
        arguments: dict[str, Any] = {"honest": good, "hostile": good, "outages_s": [30], **changes}
        return ", ".join(it.ingredient for it in observations.prove(**arguments) if not it.is_shown)

    assert not missing(seen)
    assert "real sizes" in missing(replace(seen, tree_bytes=10**8))
    assert "real sizes" in missing(replace(seen, tree_files=4000))
    assert "image" in missing(replace(seen, images={}))
    assert "image" in missing(replace(seen, images={"a": full.IMAGE, "b": "host"}))
    assert "gVisor" in missing(replace(seen, hostile_runtimes={"a": "namespaces"}))
    assert "gVisor" in missing(seen, hostile=good | {"graded": 0})
    assert "quorum" in missing(seen, outages_s=[])
    assert "no errors" in missing(seen, honest=good | {"errors": 1})
    assert "no errors" in missing(seen, honest=good | {"regraded": 1})
    assert "no errors" in missing(replace(seen, large=Tally(errors=Counter(["NO_LEADER"]))))


async def test_each_round_of_a_full_run_compares_the_largest_trees() -> None:
    large = full.LargeEpisodes(Mock(), "task", 20, Mock(), full.Observations())
    with patch.object(large, "run") as run:
        async with large.running(seed=1):
            pass
    scripts = [script for call in run.call_args_list for script in call.args[0]]
    checked = " ".join(it.text for script in scripts for it in script.commands if it.check)
    assert "head -c 1000000000 " in checked
    assert "files=70000 " in checked
