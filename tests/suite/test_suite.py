"""A small suite gets the right scores behind the mirror, and `make suite` notices wrong ones."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.suite import harbor, network, packages
from tests.suite.cluster import ROOT
from tests.suite.harbor import Trial
from tests.suite.needs import Needs, find_needs
from tests.suite.report import Job, describe, differences
from tests.suite.run import OWN_TASKS

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")


def isolated(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = (*network.ISOLATED, sys.executable, *arguments)
    environment = os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT}/proto"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@needs_root
@pytest.mark.timeout(600)  # the first run on a machine builds a stand-in
def test_tasks_pass_with_their_solutions_and_fail_without(tmp_path: Path) -> None:
    names = ("count-words", "draw-tree")
    tasks = [shutil.copytree(OWN_TASKS / name, tmp_path / "tasks" / name) for name in names]
    packages.fill(tmp_path / "site", find_needs(tmp_path / "tasks"), has_small_index=True)
    done = isolated("-m", "tests.suite.small", tmp_path, tmp_path / "site", *tasks)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {name: [1, 0] for name in names}, done.stderr


@needs_root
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
    last_line = isolated("-c", program).stderr.splitlines()[-1]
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


def test_a_missing_python_is_named_with_its_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.providers.run.find_python", lambda _: None)
    with pytest.raises(SystemExit, match=r"needs Python 3\.\d+ or later"):
        harbor.install()
