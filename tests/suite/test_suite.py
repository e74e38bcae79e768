"""A small suite gets the right scores behind the mirror, and `make suite` notices wrong ones."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from prism_client import Prism
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.programs import ROOT, run_program
from tests.rigs.waiting import wait_for
from tests.suite import harbor, network, packages
from tests.suite.harbor import Trial
from tests.suite.histories import Histories, examine
from tests.suite.needs import Needs, find_needs
from tests.suite.report import Job, describe, differences, load
from tests.suite.run import OWN_TASKS


def isolated(*arguments: str | Path, status: int = 0) -> subprocess.CompletedProcess[str]:
    command = (*network.ISOLATED, sys.executable, *arguments)
    environment = os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT}/proto"}
    return run_program(*command, env=environment, status=status)


@needs.root
@pytest.mark.timeout(600)  # the first run on a machine builds a stand-in
def test_tasks_pass_with_their_solutions_and_fail_without(tmp_path: Path) -> None:
    names = ("count-words", "draw-tree")
    tasks = [shutil.copytree(OWN_TASKS / name, tmp_path / "tasks" / name) for name in names]
    packages.fill(tmp_path / "site", find_needs(tmp_path / "tasks"), has_small_index=True)
    done = isolated("-m", "tests.suite.small", tmp_path, tmp_path / "site", *tasks)
    assert json.loads(done.stdout) == {name: [1, 0] for name in names}, done.stderr


@needs.root
@pytest.mark.parametrize(
    "steps",
    ["add(); connect()", "connect(); add(); check()", "connect(); add('-n', 'mirror'); check()"],
)
def test_suite_refuses_to_run_with_another_network_device(tmp_path: Path, steps: str) -> None:
    program = f"""
import pathlib, subprocess
from tests.suite import network
add = lambda *where: subprocess.check_call(["ip", *where, "link", "add", "out", "type", "veth"])
connect = lambda: network.connect(pathlib.Path("{tmp_path}"), network.Link())
check = network.check_isolation
{steps}"""
    last_line = isolated("-c", program, status=1).stderr.splitlines()[-1]
    assert "the suite is not isolated" in last_line
    assert "out" in last_line


def test_only_names_of_packages_are_taken_from_scripts(tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text(
        "FROM python:3\nRUN apt-get -q install -y jq \\\n  tree -oAPT::Hook=x ./own.deb && rm x\n"
    )
    (tmp_path / "test.sh").write_text(
        "uv pip install 'six>=1' -r more.txt --index-url=http://x git+https://x/y . 2>&1 | tail\n"
        "curl https://example.org/uv/0.1.2/install.sh | sh\n"
    )
    (tmp_path / "requirements.txt").write_text("--find-links /root\nidna==3.7\n")
    assert find_needs(tmp_path) == Needs(
        debian={("jq", "tree")},
        python={("six>=1",), ("idna==3.7",)},
        uv={("example.org", "0.1.2")},
        has_python_image=True,
    )


def test_each_wrong_or_missing_score_is_reported() -> None:
    def job(**rewards: list[float | None]) -> Job:
        trials = [Trial(task, each, {}) for task in rewards for each in rewards[task]]
        return Job(trials, wall_s=1, cpu_s=1, requests=[], killed=[])

    jobs = {
        "docker-solved": job(good=[1, 1], broken=[0, 0], once=[1, 1], lost=[1, 1]),
        "prism-solved": job(good=[1, 1], broken=[0, 0], once=[1, 0]),
        "prism-unsolved": job(good=[0], broken=[0], once=[1], lost=[None]),
    }
    assert list(differences(jobs)) == [
        "docker-solved: broken got 0, 0",
        "prism-solved: lost got no trial",
        "prism-solved: once got 1, 0",
        "prism-unsolved: lost got error",
        "prism-unsolved: once got 1",
    ]


def test_the_report_names_its_tasks() -> None:
    trials = [Trial(task, 1, {}) for task in ("b", "a", "b")]
    job = Job(trials, wall_s=1, cpu_s=1, requests=[], killed=[])
    assert "\nTasks (2): a, b." in describe({"prism-solved": job})


def test_the_report_counts_the_losses_that_were_not_hidden() -> None:
    job = Job([], 1, 1, [], ["agent1"], losses=["a server", None, "a server"], repeats=4)
    assert {
        "Trials that Harbor has repeated: 4.",
        "\n2 of its 3 losses were not hidden.\n",
        "- 2: a server",
    } <= set(describe({"recoveries-solved": job}))


def test_a_missing_python_is_named_with_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.providers.run.find_python", lambda _: None)
    with pytest.raises(SystemExit, match=r"needs Python 3\.\d+ or later"):
        harbor.install()


def test_the_report_has_the_cost_and_the_problems_of_histories(tmp_path: Path) -> None:
    seconds = dict.fromkeys(harbor.PHASES, 1.0) | {"all": 4.0}
    without = Job([Trial("a", 1, seconds)], 1, 1, [], [], daemons_cpu_s=2)
    kept = Histories(count=1, steps=9, gaps=2, size_bytes=7_000_000, problems=["a__1 is bad"])
    recorded = Job(
        trials=[Trial("a", 0, seconds)],
        wall_s=1,
        cpu_s=1,
        requests=[],
        killed=[],
        daemons_cpu_s=3,
        snapshot_bytes=5_000_000,
        histories=kept,
    )
    for name, job in (("prism", without), ("history", recorded)):
        (tmp_path / name).mkdir()
        job.save(tmp_path / name / f"{name}-solved.json")
    jobs = load(tmp_path)
    assert list(differences(jobs)) == ["history-solved: a got 0", "history-solved: a__1 is bad"]
    assert {
        "| CPU time of the daemons | 2.0 s | 3.0 s |",
        "| snapshots and histories on disk | 0 MB | 5 MB |",
        "\nHistories of history-solved: 1, with 9 steps, 2 gaps and 7 MB.",
    } <= set(describe(jobs))


@needs.root
async def test_a_last_step_without_the_reward_of_its_trial_is_reported(tmp_path: Path) -> None:
    job = tmp_path / "job"
    for trial in ("good", "other", "unrecorded"):
        (job / trial / "verifier").mkdir(parents=True)
        (job / trial / "result.json").touch()
        (job / trial / "verifier/reward.txt").write_text("1\n")
    async with Cluster(tmp_path, agents=["one"]) as cluster:
        for trial, reward in (("good", 1), ("other", 0)):
            async with cluster.prism.create(history="1h", labels={"harbor-trial": trial}) as made:
                await made.files.write("/logs/verifier/reward.txt", f"{reward}\n")
        wait_for("they are deleted", lambda: not cluster.control.call("ListSandboxes").sandboxes)
        with Prism(cluster.control.api) as prism:
            found = examine(prism, job)
    # start, mkdir, write, end
    assert found.count == 2
    assert found.steps == 8
    assert found.gaps == 0
    assert found.problems == [
        "other does not have its reward in its last step",
        "unrecorded has no history",
    ]
