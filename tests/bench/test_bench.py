"""Tests of the benchmarks on a real cluster with simulated agents. They do not check speed."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.clusters import LocalTarget, simulated
from bench.faults import failover
from prism_cli.bench.runner import Size
from tests.rigs.programs import environment


@pytest.fixture(scope="module")
def target() -> Iterator[LocalTarget]:
    with simulated(5, Size(), members=3) as made:
        yield made


def bench(target: LocalTarget, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [
            sys.executable,
            "-m",
            "prism_cli",
            "bench",
            f"--api={target.cluster.leader().api}",
            *arguments,
        ],
        env=environment() | {"PRISM_TOKEN": target.config.token},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def test_bench_writes_results_and_deletes_its_sandboxes(
    target: LocalTarget, tmp_path: Path
) -> None:
    file = tmp_path / "result.json"
    done = bench(
        target,
        "one-by-one",
        "burst-1k",
        "many",
        "steady-500",
        "full-cluster",
        "commands",
        "--count=50",
        "--seconds=0.5",
        f"--json={file}",
    )
    assert done.returncode == 0, done.stderr
    found = {each["name"]: each for each in json.loads(file.read_text())["workloads"]}
    assert "no node has a runtime that can run code" in found.pop("commands")["skipped"]
    assert len(found) == 5
    for workload in found.values():
        (one,) = workload["rounds"]
        assert not any(one["errors"].values())
        assert all(value > 0 for value in one["figures"].values())
    assert not target.cluster.leader().call("ListSandboxes").sandboxes


def test_no_sandbox_is_lost_or_duplicated_if_the_leader_is_killed(target: LocalTarget) -> None:
    found = failover(target, Size(seconds=3))
    assert found.errors == {}
    assert len(target.list_ids()) == 1500
    target.remove_run()
    assert target.list_ids() == []
