"""mini-SWE-agent with a scripted model, whose commands run in sandboxes."""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from minisweagent.agents.default import DefaultAgent
from minisweagent.environments import get_environment
from minisweagent.models.test_models import DeterministicModel, make_output

from prism_client import NotFoundError, PrismError, Sandbox
from prism_client.integrations.mini_swe_agent import PrismEnvironment
from tests.rigs.programs import run_program

CLASS = "prism_client.integrations.mini_swe_agent.PrismEnvironment"
SUBMIT = "echo COMPLETE_TASK_AND_SUBMIT_FINAL_OUTPUT"


@pytest.fixture(scope="module")
def environment() -> Iterator[PrismEnvironment]:
    environment = get_environment(
        {
            "environment_class": CLASS,
            "cwd": "/tmp",
            "env": {"BOTH": "config", "ONE": "config"},
            "forward_env": ["BOTH", "FORWARDED", "MISSING"],
            "sandbox": {"memory": "512Mi", "labels": {"from": "mini"}},
        }
    )
    yield environment
    environment.cleanup()


def run(environment: PrismEnvironment, command: str, **options: Any) -> dict[str, Any]:
    return environment.execute({"command": command}, **options)


def test_entrypoint_of_the_image_runs(with_entrypoint: Callable[[str], str]) -> None:
    image = with_entrypoint('echo "$@" > entered; exec "$@"')
    environment = PrismEnvironment(image=image, cwd="/new")
    assert run(environment, "cat /new/entered")["output"] == "sleep 7200\n"
    environment.cleanup()
    with pytest.raises(PrismError, match=r"ENTRYPOINT of the image failed.*no disk"):
        PrismEnvironment(image=with_entrypoint("echo no disk; exit 3"))


def test_output_has_both_streams_in_order(environment: PrismEnvironment) -> None:
    output = run(environment, "for i in 1 2 3; do echo $i; echo e$i >&2; done; exit 42")
    assert output.pop("extra")["usage"]["cpu_s"] > 0
    assert output == {"output": "1\ne1\n2\ne2\n3\ne3\n", "returncode": 42, "exception_info": ""}


def test_another_interpreter_gets_all_variables() -> None:
    environment = PrismEnvironment(interpreter=["printenv"], env={"a.b": "1"})
    assert run(environment, "a.b")["output"] == "1\n"
    environment.cleanup()


def test_bash_runs_the_command(environment: PrismEnvironment) -> None:
    script = "set -o pipefail; source /dev/null && [[ a ]] && echo $0"
    assert run(environment, script)["output"] == "bash\n"


def test_working_directory_and_variables(
    environment: PrismEnvironment, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("BOTH", "forwarded")
    monkeypatch.setenv("FORWARDED", "forwarded")
    output = run(environment, "pwd; echo $ONE $BOTH $FORWARDED [$MISSING]")["output"]
    assert output == "/tmp\nconfig config forwarded []\n"
    assert run(environment, "pwd", cwd="/usr")["output"] == "/usr\n"


def test_command_is_killed_after_its_timeout_and_its_output_is_kept(
    environment: PrismEnvironment,
) -> None:
    output = run(environment, "echo started; sleep 1234", timeout=3)
    assert output["output"] == "started\n"
    assert output["returncode"] == -1
    assert "took longer than 3 s" in output["exception_info"]
    assert run(environment, "pgrep -x sleep")["returncode"] == 1


def test_options_reach_the_sandbox(environment: PrismEnvironment) -> None:
    assert Sandbox.connect(environment.container_id).info().labels == {"from": "mini"}
    variables = environment.get_template_vars()
    assert variables["system"] == "Linux"
    assert variables["node"] != os.uname().nodename


def test_agent_solves_a_task(environment: PrismEnvironment) -> None:
    commands = ["echo 'print(6 * 7)' > answer.py", f"{SUBMIT} && python3 answer.py"]
    outputs = [make_output("", [{"command": command}]) for command in commands]
    agent = DefaultAgent(
        DeterministicModel(outputs=outputs),
        environment,
        system_template="You run on {{system}}.",
        instance_template="{{task}}",
    )
    assert agent.run("How much is 6 * 7?") == {"exit_status": "Submitted", "submission": "42\n"}


def test_sandbox_is_deleted_when_the_environment_or_the_program_ends() -> None:
    program = """
import gc
from prism_client import NotFoundError, PrismError, Sandbox
from prism_client.integrations.mini_swe_agent import PrismEnvironment
dropped = PrismEnvironment(image="host")
dropped.cycle = dropped
sandbox = Sandbox.connect(dropped.container_id)
del dropped
gc.collect()
while sandbox.info().state != "DELETED":
    pass
kept = PrismEnvironment(image="host")
print("ID", kept.container_id)
"""
    command = [sys.executable, "-c", program]
    output = run_program(*command, timeout_s=60)
    assert output.stderr == ""
    with pytest.raises(NotFoundError, match="was deleted"):
        Sandbox.connect(output.stdout.split("ID ")[1].strip())


def test_swe_bench_uses_the_image_of_each_task(tmp_path: Path) -> None:
    task = {"instance_id": "me__task-1", "problem_statement": "Fix it", "image_name": "host"}
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "test.json").write_text(json.dumps([task]))
    model = {
        "model_class": "deterministic",
        "outputs": [make_output("", [{"command": f"{SUBMIT}; echo patch of $(uname -n)"}])],
    }
    settings = {"model": model, "environment": {"cwd": "/tmp", "env": {"BASH_ENV": ""}}}
    (tmp_path / "settings.yaml").write_text(json.dumps(settings))
    module = "prism_client.integrations.mini_swe_agent"
    subprocess.run(
        [
            sys.executable,
            "-m",
            module,
            "swebench",
            "--subset",
            "data",
            "--split",
            "test",
            "--model",
            "scripted",
            "-c",
            "swebench.yaml",
            "-c",
            "settings.yaml",
            "-o",
            "results",
        ],
        cwd=tmp_path,
        env=os.environ | {"HF_HUB_OFFLINE": "1"},
        check=True,
        timeout=100,
    )
    result = json.loads((tmp_path / "results" / "preds.json").read_text())["me__task-1"]
    assert result["model_patch"].startswith("patch of ")
    assert os.uname().nodename not in result["model_patch"]
