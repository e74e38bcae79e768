"""A cluster with TLS gets its nodes from a real Slurm."""

from pathlib import Path

import pytest
from prism.node.v1 import node_group_pb2 as pb

from tests import needs
from tests.clouds import slurm
from tests.rigs import node_groups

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
