"""Harbor's command line runs tasks in sandboxes, solved by its oracle agent."""

import os
import re
import shutil
import subprocess
import sys
import uuid
from pathlib import Path

import pytest
from harbor.models.task.config import NetworkMode, NetworkPolicy
from harbor_jobs import FETCH, OFFLINE, SERVER, prismctl, reward, run_job, write_task

from prism_client import Prism
from prism_client.integrations.harbor.networks import network_options


def test_the_ten_tasks_of_the_guide_pass_only_with_their_solutions(tmp_path: Path) -> None:
    page = (Path(__file__).parents[3] / "docs/guides/suites.md").read_text()
    blocks = re.findall(r"^```\w*\n(.*?)^```$", page, re.M | re.S)
    [script] = [block for block in blocks if "--agent nop" in block]
    programs = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    variables = os.environ | OFFLINE | {"PATH": programs}
    subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=variables, check=True)
    jobs = sorted((tmp_path / "jobs").iterdir())
    files = (job.glob("*/verifier/reward.txt") for job in jobs)
    assert [[int(file.read_text()) for file in job] for job in files] == [[1] * 10, [0] * 10]


def test_oracle_solves_tasks(tmp_path: Path, debian: str) -> None:
    tasks = tmp_path / "tasks"
    write_task(
        tasks / "write-program",
        "host",
        solution="echo 'print(sum(range(101)))' > /app/answer.py",
        test='[ "$(python3 /app/answer.py)" = 5050 ]',
        environment='workdir = "/app"',
    )
    write_task(
        tasks / "fix-rights",
        debian,
        solution="chown root:users data.txt && chmod 640 data.txt && useradd -G users ann",
        test="su ann -c 'cat data.txt' | grep secret && ! su nobody -s /bin/sh -c 'cat data.txt'",
        environment='workdir = "/srv"\nmemory_mb = 256\ncpus = 0.5',
    )
    (tasks / "fix-rights" / "environment" / "data.txt").write_text("secret\n")
    write_task(
        tasks / "as-user",
        debian,
        solution="id -un > /tmp/who",
        test='[ "$(cat /tmp/who)" = nobody ] && [ "$(id -un)" = root ] && [ "$COLOR" = red ]',
        environment='env = {COLOR = "red"}',
        more='[agent]\nuser = "nobody"',
    )
    write_task(tasks / "impossible", "host", solution="true", test="false")
    results = run_job(tasks, "-n", "2")
    assert {name: reward(result) for name, result in results.items()} == {
        "write-program": 1,
        "fix-rights": 1,
        "as-user": 1,
        "impossible": 0,
    }


def test_attempts_at_the_same_time_build_the_image_once(tmp_path: Path, debian: str) -> None:
    write_task(
        tmp_path / "tasks" / "build",
        "",
        solution="cat data.txt > copy",
        test="grep $WORD /app/copy",
        files={
            "Dockerfile": f"FROM {debian}\nWORKDIR /app\nENV WORD=built\nRUN echo $WORD > data.txt"
        },
    )
    results = run_job(tmp_path / "tasks", "--force-build", "--n-attempts", "3", "-n", "3")
    assert reward(results["build"]) == 1
    logs = [path.read_text() for path in tmp_path.glob("jobs/*/*/trial.log")]
    assert sorted("Built the image" in log for log in logs) == [False, False, True]


def test_image_is_built_again_only_if_the_task_has_changed(tmp_path: Path, debian: str) -> None:
    tasks = tmp_path / "tasks"
    files = {"Dockerfile": f"FROM {debian}\nCOPY run /opt/", "run": f"#!/bin/sh\n# {uuid.uuid4()}"}
    write_task(tasks / "build", "", solution="true", test="/opt/run", files=files)

    def attempt() -> tuple[object, bool]:
        shutil.rmtree(tmp_path / "jobs", ignore_errors=True)
        result = run_job(tasks)["build"]
        [log] = tmp_path.glob("jobs/*/*/trial.log")
        return reward(result), "Built the image" in log.read_text()

    assert attempt() == (0, True)
    assert attempt() == (0, False)
    (tasks / "build" / "environment" / "run").chmod(0o755)
    assert attempt() == (1, True)


@pytest.mark.parametrize("options", [(), ("--agent-include-logs", "*.txt")])
def test_failed_build_is_the_only_error_of_its_trial(
    tmp_path: Path, options: tuple[str, ...], capfd: pytest.CaptureFixture[str]
) -> None:
    files = {"Dockerfile": "FROM scratch\nCOPY no-such-file /"}
    write_task(tmp_path / "tasks" / "build", "", solution="true", test="true", files=files)
    error = run_job(tmp_path / "tasks", *options)["build"]["exception_info"]
    assert error["exception_type"] == "SandboxBuildFailedError"
    assert "no-such-file" in error["exception_message"]
    assert "Traceback" not in "".join(capfd.readouterr())


@pytest.mark.parametrize("options", [(), ("--agent-include-logs", "*.bin")])
def test_copies_of_logs_have_a_limit(tmp_path: Path, options: tuple[str, ...]) -> None:
    for name, size in {"small": "500K", "large": "2M"}.items():
        solution = f"truncate -s {size} /logs/agent/{name}.bin"
        write_task(tmp_path / "tasks" / name, "host", solution=solution, test="true")
    results = run_job(tmp_path / "tasks", "--ek", "copy_limit=1000000", *options)
    assert [reward(result) for result in results.values()] == [1, 1]
    assert [path.name for path in tmp_path.rglob("*.bin")] == ["small.bin"]


def test_entrypoint_runs_with_the_variables_of_the_task(tmp_path: Path, debian: str) -> None:
    tasks = tmp_path / "tasks"
    start = 'COPY --chmod=755 start /start\nENTRYPOINT ["/start"]\nCMD ["false"]'
    write_task(
        tasks / "server",
        "",
        solution=f"{FETCH} 127.0.0.1 8000 > /tmp/got",
        test="[ \"$(cat /tmp/got)\" = 'a$b sh -c sleep infinity' ]",
        environment='env = {WORD = "a$$b"}',
        files={
            "Dockerfile": f"FROM {debian}\nCOPY server.py /\n{start}",
            "server.py": SERVER,
            "start": '#!/bin/sh\ncd /tmp; echo "$WORD $*" > state\n'
            'python3 /server.py 8000 state &\nexec "$@"\n',
        },
    )
    write_task(
        tasks / "broken",
        "",
        solution="true",
        test="false",
        files={"Dockerfile": f"FROM {debian}\n{start}", "start": "#!/bin/sh\necho no disk; exit 3"},
    )
    write_task(
        tasks / "image-user",
        "",
        solution="id -un > who",
        test='[ "$(cat /tmp/who) $(id -un)" = "nobody nobody" ]',
        files={"Dockerfile": f"FROM {debian}\nWORKDIR /tmp\nUSER nobody"},
    )
    results = run_job(tasks, "-n", "3")
    assert reward(results["server"]) == reward(results["image-user"]) == 1
    assert results["broken"]["verifier_result"] is None
    assert "no disk" in results["broken"]["exception_info"]["exception_message"]


def test_services_of_a_compose_file_work_together(tmp_path: Path, debian: str) -> None:
    compose = f"""
services:
  main:
    working_dir: /srv
    depends_on: {{web: {{condition: service_healthy}}}}
    volumes: ["shared:/shared", "./notes:/notes:ro"]
  web:
    build: {{context: web, args: {{WORD: "${{WORD}}"}}}}
    command: sh -c "echo volume > /shared/a; echo bind > /notes/b; exec python3 /server.py 80 word"
    volumes: ["shared:/shared", "./notes:/notes", "./server.py:/server.py"]
    healthcheck: {{test: "{FETCH.replace("$", "$$")} 127.0.0.1 80", interval: 20s}}
volumes: {{shared: }}
"""
    task = tmp_path / "tasks" / "shop"
    write_task(
        task,
        debian,
        solution=f"({FETCH} web 80; cat /shared/* /notes/*; pwd) > /tmp/got\n"
        "touch /shared/only-of-this-attempt",
        test='[ "$(echo $(cat /tmp/got))" = "hello volume first bind /srv" ] && ! touch /notes/c',
        environment='env = {WORD = "hello"}',
        more='artifacts = [{source = "/tmp/report", service = "web"}]\n'
        '[[verifier.collect]]\nservice = "web"\ncommand = "ls /shared > /tmp/report"',
        files={
            "docker-compose.yaml": compose,
            "server.py": SERVER,
            "notes/a": "first\n",
            "web/Dockerfile": f"FROM {debian}\nARG WORD\nWORKDIR /www\nRUN echo $WORD > word",
        },
    )
    volumes = prismctl("volume", "ls", "-o", "name")
    assert reward(run_job(tmp_path / "tasks")["shop"]) == 1
    [report] = tmp_path.glob("jobs/*/*/artifacts/**/report")
    assert report.read_text() == "a\nonly-of-this-attempt\n"
    assert prismctl("volume", "ls", "-o", "name") == volumes
    assert "shop" not in prismctl("ls", "-o", "name")


def test_network_of_a_task_becomes_rules_of_the_sandbox() -> None:
    def options(mode: NetworkMode, *hosts: str, model: str = "") -> dict[str, object]:
        policy = NetworkPolicy(network_mode=mode, allowed_hosts=list(hosts))
        return dict(network_options(policy, model, added=()))

    assert options(NetworkMode.NO_NETWORK) == {"allow": [], "allow_dns": []}
    assert options(NetworkMode.PUBLIC) == {"allow": ["0.0.0.0/0", "::/0"], "allow_dns": ["*"]}
    hosts = ["pypi.org", "*.example.org", "192.0.2.1", "198.51.100.0/24", "2001:db8::/32"]
    assert options(NetworkMode.ALLOWLIST, *hosts) == {"allow": hosts[2:], "allow_dns": hosts[:2]}
    # A rule for the host of the model would open all its ports.
    only_model = options(NetworkMode.ALLOWLIST, "192.0.2.1", model="http://192.0.2.1:8000/v1")
    assert only_model == {"allow": [], "allow_dns": []}


def test_a_job_records_the_steps_of_its_trials(tmp_path: Path) -> None:
    write_task(tmp_path / "tasks" / "a", "host", solution="echo 1 > /tmp/a", test="test -e /tmp/a")
    job = f"job-{uuid.uuid4().hex}"
    results = run_job(tmp_path / "tasks", "--ek", "history=1h", "--job-name", job)
    assert reward(results["a"]) == 1
    (sandbox,) = prismctl("history", "ls", "--label", f"harbor-job={job}", "-o", "name").split()
    print(listed := prismctl("history", sandbox))
    assert "solve.sh" in listed
    assert not re.search(r"^\d+\*", listed, re.M)  # no step overlaps
    assert "sleep infinity" not in listed


def test_the_plugin_gives_each_reward_to_the_sandbox_of_the_agent(tmp_path: Path) -> None:
    tasks = tmp_path / "tasks"
    job = f"job-{uuid.uuid4().hex}"
    separate = '[verifier]\nenvironment_mode = "separate"'
    write_task(tasks / "wrong", "host", solution="true", test="false")
    write_task(tasks / "separate", "host", solution="true", test="true", more=separate)
    write_task(tasks / "broken", "host", solution="true", test="kill $$")
    run_job(tasks, "--ek", "history=1h", "--plugin", "prism", "--job-name", job)
    with Prism() as prism:
        found = prism.histories.list(labels={"harbor-job": job}, filter="metadata.task:*")
        assert all(prism.history(each.sandbox_id, search="solve.sh") for each in found)
        (verifier,) = prism.histories.list(labels={"harbor-job": job}, filter="metadata.part_of:*")
        assert prism.histories.get(verifier.metadata["part_of"]).metadata["task"] == "separate"
    assert {each.metadata["agent"] for each in found} == {"oracle"}
    assert {each.metadata["task"]: (each.scores, each.metadata.get("error")) for each in found} == {
        "wrong": ({"reward": 0}, None),
        "separate": ({"reward": 1}, None),
        "broken": ({}, "RewardFileNotFoundError"),
    }
