"""A cluster with TLS gets its nodes from a real Slurm."""

from pathlib import Path

import pytest
from prism.node.v1 import node_group_pb2 as pb

from tests import needs
from tests.clouds import slurm
from tests.rigs import node_groups
from tests.rigs.node_provider import Provider
from tests.rigs.waiting import wait_for

pytestmark = [needs.root, needs.programs(*slurm.PROGRAMS, remedy="make clouds")]


def jobs() -> list[str]:
    return slurm.run("squeue", "--noheader", "--format=%A").split()


def end(job: str) -> None:
    """End a job as Slurm does before the time limit."""
    slurm.run("scancel", "--batch", "--signal=TERM", job)


async def test_jobs_run_for_a_burst_and_leave_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = {"partition": "long", "time": "01:00:00", "logs": str(tmp_path)}
    group = pb.NodeGroup(provider="slurm", options=options)
    with slurm.slurm(tmp_path / "slurm") as configuration:
        monkeypatch.setenv("SLURM_CONF", str(configuration))
        await node_groups.check_burst(tmp_path, monkeypatch, group, jobs, end)


def test_a_stopped_job_is_listed_and_can_be_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def state() -> str:
        return slurm.run("squeue", "--noheader", "--format=%T").strip()

    provider = Provider("slurm", {})
    with slurm.slurm(tmp_path / "slurm") as configuration:
        monkeypatch.setenv("SLURM_CONF", str(configuration))
        flags = ("--job-name=cpu-1", "--comment=prism:cpu", "--output=/dev/null")
        job = slurm.run("sbatch", "--parsable", *flags, "--wrap=sleep 300").strip()
        wait_for("the job runs", lambda: state() == "RUNNING")
        slurm.run("scancel", "--full", "--signal=STOP", job)
        wait_for("the job has stopped", lambda: state() == "STOPPED")
        assert provider.succeed("list") == ["cpu-1"]
        provider.succeed("stop", "cpu-1")
        wait_for("the end of the job", lambda: not jobs())
        monkeypatch.setenv("SQUEUE_STATES", "all")
        assert state() == "CANCELLED"
        assert provider.succeed("list") == []


def test_a_job_says_why_it_waits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with slurm.slurm(tmp_path / "slurm") as configuration:
        monkeypatch.setenv("SLURM_CONF", str(configuration))
        flags = (
            "--job-name=cpu-1",
            "--comment=prism:cpu",
            "--output=/dev/null",
            "--begin=now+1hour",
        )
        job = slurm.run("sbatch", "--parsable", *flags, "--wrap=true").strip()
        expected = [f"? the job {job} waits in the queue of Slurm (BeginTime)", "cpu-1"]
        wait_for("the reason", lambda: Provider("slurm", {}).succeed("list") == expected)
