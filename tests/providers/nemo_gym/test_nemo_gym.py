"""NeMo Gym collects rollouts whose tool runs in sandboxes, with its own provider for E2B."""

import contextlib
import json
import re
import secrets
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from chat_model import Message, call_tool, serve_model
from e2b_gateway import count_sandboxes, import_image, run_gateway

from tests.rigs import image_builder

PAGE = Path(__file__).parents[3] / "docs/integrations/nemo_gym.md"
TOOL = "stateful_python_code_exec"
SERVERS = (
    "resources_servers/litmus_agent",
    "responses_api_agents/simple_agent",
    "responses_api_models/vllm_model",
    "environment_servers/legacy_agent",
)
LABEL = "metadata.e2b/harness=litmus_agent"


def write_image(path: Path) -> None:
    """Write a Debian with all of Python's library."""
    root = path / "root.tar"
    image_builder.install_debian(root, ["python3"])
    layout = image_builder.ImageLayout(path)
    layout.add_image([root.read_bytes()], environment=image_builder.DEBIAN_PATH)
    root.unlink()


def make_task(code: str, expected: str) -> str:
    """Return a line with a task. Its question is the code that the model runs."""
    parameters = {"type": "object", "properties": {"code": {"type": "string"}}}
    tool = {"type": "function", "name": TOOL, "parameters": parameters, "strict": False}
    request = {"input": [{"role": "user", "content": code}], "tools": [tool]}
    task = {"responses_create_params": request, "expected_answer": expected, "answer_type": "float"}
    return json.dumps(task) + "\n"


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


@contextlib.contextmanager
def running(folder: Path, command: Sequence[str], ready: str) -> Iterator[None]:
    """Run a server, and wait until its output has a text."""
    log = folder / f"{command[0]}.log"
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=folder, stdout=output, stderr=output)
    try:
        while ready not in log.read_text():
            assert process.poll() is None
            time.sleep(0.5)
        yield
    finally:
        process.send_signal(signal.SIGINT)
        process.wait(60)
        print(log.read_text())


@contextlib.contextmanager
def start_servers(folder: Path, *options: str) -> Iterator[None]:
    """Run the servers of NeMo Gym. They use this virtual environment, and install nothing."""
    for server in SERVERS:
        (folder / "venvs" / server).mkdir(parents=True)
        (folder / "venvs" / server / ".venv").symlink_to(sys.prefix)
    # NeMo Gym would start Ray with a dashboard, which takes too long on a small machine.
    port = free_port()
    ray = ("ray", "start", "--head", "--block", "--include-dashboard=false", "--num-cpus=0")
    ray += ("--node-ip-address=127.0.0.1", f"--port={port}", "--object-store-memory=100000000")
    gym = ("gym", "env", "start", *options, f"+ray_head_node_address=127.0.0.1:{port}")
    gym += ("+skip_venv_if_present=true", f"+uv_venv_dir={folder / 'venvs'}")
    with running(folder, ray, "Ray runtime started"), running(folder, gym, "servers ready!"):
        yield


@pytest.mark.timeout(900)  # five servers import large packages
def test_the_example_of_the_documentation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"PYTHONUNBUFFERED": "1", "RAY_USAGE_STATS_ENABLED": "0"}.items():
        monkeypatch.setenv(name, value)
    # Ray 2.61 does not start without a token.
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setenv("RAY_AUTH_TOKEN", secrets.token_hex(32))
    counts = []

    def solve(messages: list[Message]) -> Message:
        if messages[-1]["role"] != "tool":
            return call_tool(TOOL, code=messages[-1]["content"])
        counts.append(count_sandboxes(LABEL))
        return {"content": f"(({messages[-1]['content'].strip()}))"}

    # The gateway adds this home directory to its sandboxes. The second answer is wrong.
    tasks = [("import os; print(os.stat('/home/user').st_uid)", "1000"), ("print(6 * 7)", "41")]
    (tmp_path / "tasks.jsonl").write_text("".join(make_task(*each) for each in tasks))
    head = f"+head_server.port={free_port()}"
    image = import_image(image_builder.cached("nemo-gym-1", write_image), "nemo-gym-test:1")
    with run_gateway(), serve_model(solve) as url:
        config = re.search(r"```yaml\n(.*?)```", PAGE.read_text(), re.S)[1]
        (tmp_path / "prism.yaml").write_text(config.replace("python:3.12-slim", image))
        model = ("--model-type", "vllm_model", "--model", "scripted", "--model-url", url)
        with start_servers(
            tmp_path, "--config", "prism.yaml", *model, "--model-api-key", "none", head
        ):
            run = ("gym", "eval", "run", "--no-serve", "--agent", "litmus_agent_agent")
            files = ("--input", "tasks.jsonl", "--output", "rollouts.jsonl")
            subprocess.run((*run, *files, head), cwd=tmp_path, check=True)
            assert count_sandboxes(LABEL) == 0
    rollouts = map(json.loads, (tmp_path / "rollouts.jsonl").read_text().splitlines())
    assert {each["predicted_value"]: each["reward"] for each in rollouts} == {1000: 1, 42: 0}
    assert len(counts) == 2
    assert min(counts) >= 1
