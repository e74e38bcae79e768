"""A cluster with TLS gets its nodes from a real Ray."""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import psutil
import pytest
from prism.node.v1 import node_group_pb2 as pb

from tests.rigs import node_groups
from tests.rigs.ports import free_port
from tests.rigs.waiting import wait_for

TOKEN = "ab" * 32


def call(path: str) -> Any:
    headers = {"Authorization": f"Bearer {TOKEN}"}
    request = Request(f"{os.environ['RAY_API_SERVER_ADDRESS']}/api/{path}", headers=headers)
    with urlopen(request, timeout=10) as answer:
        return json.load(answer)


def jobs() -> list[str]:
    return [
        job["submission_id"] for job in call("jobs/") if job["status"] in ("PENDING", "RUNNING")
    ]


@pytest.fixture
def ray(monkeypatch: pytest.MonkeyPatch) -> Iterator[psutil.Process]:
    """Run Ray with one machine, only on 127.0.0.1."""
    port = free_port()
    monkeypatch.setenv("RAY_API_SERVER_ADDRESS", f"http://127.0.0.1:{port}")
    monkeypatch.setenv("RAY_AUTH_TOKEN", TOKEN)
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    # The paths of its sockets would be too long in the directory of the test.
    directory = Path(tempfile.mkdtemp(prefix="ray-"))
    command = (
        sys.executable,
        "-m",
        "ray.scripts.scripts",
        "start",
        "--head",
        "--block",
        "--node-ip-address=127.0.0.1",
        f"--port={free_port()}",
        "--dashboard-host=127.0.0.1",
        f"--dashboard-port={port}",
        f"--dashboard-agent-listen-port={free_port()}",
        f"--ray-client-server-port={free_port()}",
        f"--temp-dir={directory}",
        "--min-worker-port=0",
        "--max-worker-port=0",
        "--num-cpus=16",
        f"--memory={64 << 30}",
        f"--object-store-memory={80 << 20}",
    )

    def answers() -> bool:
        assert process.poll() is None, log.read_text()
        with contextlib.suppress(OSError):
            return bool(call("version"))
        return False

    log = directory / "log"
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        wait_for("Ray", answers)
        yield psutil.Process(process.pid)
    finally:
        process.terminate()
        process.wait(60)
        shutil.rmtree(directory)


@pytest.mark.timeout(300)  # Ray needs 10 s for each job
async def test_jobs_run_for_a_burst_and_leave_after_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ray: psutil.Process
) -> None:
    def end(job: str) -> None:
        """Kill the process in which Ray watches a job, as when the machine leaves Ray."""
        watchers = (each for each in ray.children(recursive=True) if "JobSupervi" in each.name())
        watcher = next(watchers)
        assert watcher.nice() == ray.nice()  # the agent and its sandboxes inherit it
        watcher.kill()

    group = pb.NodeGroup(provider="ray", options={"cpus": "4", "memory": "16Gi"})
    await node_groups.check_burst(tmp_path, monkeypatch, group, jobs, end)
