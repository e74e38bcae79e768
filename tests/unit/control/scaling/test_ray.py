"""The provider for Ray, with a server that stands in for its API. tests/clouds has a real Ray."""

import base64
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.rigs.fakes.cloud_service import Answer, Request, Service
from tests.rigs.node_provider import Provider
from tests.rigs.waiting import wait_for

OPTIONS = {"cpus": "16", "memory": "64Gi", "resources": '{"prism": 1}', "egress": ""}
provider = Provider("ray", OPTIONS)


class Ray(Service):
    """The jobs of a Ray, which all wait until they are stopped."""

    def __init__(self) -> None:
        self.jobs: dict[str, Any] = {"driver": {"submission_id": None, "status": "RUNNING"}}

    def answer(self, request: Request) -> Answer:
        if request.headers["Authorization"] != "Bearer secret":
            return Answer(401, "Unauthorized: Missing authentication token")
        match request.method, request.path.removeprefix("/api/jobs/").split("/"):
            case "POST", [name, "stop"]:
                self.jobs[name]["status"] = "STOPPED"
            case "POST", _:
                if (name := request.content["submission_id"]) in self.jobs:
                    return Answer(500, f"Traceback:\nValueError: Job {name} already exists.\n.")
                self.jobs[name] = {**request.content, "status": "PENDING"}
            case "DELETE", [name]:
                del self.jobs[name]
        return Answer(200, list(self.jobs.values()))


@pytest.fixture
def ray(monkeypatch: pytest.MonkeyPatch) -> Iterator[Ray]:
    with Ray().run() as service:
        monkeypatch.setenv("RAY_API_SERVER_ADDRESS", service.address)
        monkeypatch.setenv("RAY_AUTH_TOKEN", "secret")
        yield service


def test_each_node_is_a_job_for_which_ray_keeps_what_its_agent_offers(ray: Ray) -> None:
    provider.check_life_of_machines()
    provider.succeed("start", "cpu-1")  # Ray still knows the job that has ended
    job = ray.jobs["cpu-1"]
    assert job["entrypoint_num_cpus"] == 16
    assert job["entrypoint_memory"] == 64 << 30
    assert job["entrypoint_resources"] == {"prism": 1}
    assert job["runtime_env"]["env_vars"]["RAY_worker_niceness"] == "0"
    script = base64.b64decode(job["runtime_env"]["env_vars"]["AGENT_JOB"]).decode()
    assert {"--name=cpu-1", "--cpu=16", "--memory=64Gi", "--egress"} <= set(script.split())
    refused = provider.fail("start", "cpu-1", cluster="cl-2")
    assert refused == "Ray refused the job: Job cpu-1 already exists."


@pytest.mark.usefixtures("ray")
def test_wrong_settings_are_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    for option in ("address", "agent", "memory"):
        assert f"`{option}`" in provider.fail("start", "cpu-1", options={**OPTIONS, option: "/"})
    monkeypatch.delenv("RAY_AUTH_TOKEN")
    assert "Ray does not accept RAY_AUTH_TOKEN" in provider.fail("list")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_an_agent_leaves_in_order_however_ray_ends_its_job(
    ray: Ray, tmp_path: Path, number: signal.Signals
) -> None:
    provider.succeed("start", "cpu-1")
    script = (
        f"trap 'sleep 0.1; touch {tmp_path}/left; exit' TERM; echo; while :; do sleep 0.01; done"
    )
    with subprocess.Popen(
        ray.jobs["cpu-1"]["entrypoint"],
        shell=True,
        start_new_session=True,
        stdout=subprocess.PIPE,
        env={**os.environ, "AGENT_JOB": base64.b64encode(script.encode()).decode()},
    ) as process:
        process.stdout.readline()
        os.killpg(process.pid, number)
        process.wait(30)
        if number is signal.SIGKILL:
            wait_for("the end of the agent", (tmp_path / "left").exists)
    assert (tmp_path / "left").exists()
