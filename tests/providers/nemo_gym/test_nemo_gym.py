"""NeMo Gym collects rollouts whose tool runs in sandboxes, with the providers prism and e2b."""

import contextlib
import json
import re
import secrets
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
import yaml
from chat_model import Message, call_tool, serve_model
from e2b_gateway import count_sandboxes, import_image, run_gateway

from prism_client import Prism
from tests.rigs import image_builder

PAGE = Path(__file__).parents[3] / "docs/integrations/harnesses.md"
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


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"PYTHONUNBUFFERED": "1", "RAY_USAGE_STATS_ENABLED": "0"}.items():
        monkeypatch.setenv(name, value)
    # Ray 2.61 does not start without a token.
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setenv("RAY_AUTH_TOKEN", secrets.token_hex(32))


def examples(image: str) -> list[dict]:
    """Return the configuration of the documentation, and its settings for E2B."""
    section = PAGE.read_text().partition("\n## NeMo Gym\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"```yaml\n(.*?)```", section, re.S)
    return [yaml.safe_load(each.replace("python:3.12-slim", image)) for each in blocks]


@contextlib.contextmanager
def gym(folder: Path, config: dict, url: str) -> Iterator[Callable[..., list[dict]]]:
    """Start the servers. Yields a function that runs tasks, and returns the scored rollouts."""

    def collect(tasks: Sequence[tuple[str, str]], *options: str) -> list[dict]:
        (folder / "tasks.jsonl").write_text("".join(make_task(*each) for each in tasks))
        run = ("gym", "eval", "run", "--no-serve", "--agent", "litmus_agent_agent")
        files = ("--input", "tasks.jsonl", "--output", "rollouts.jsonl")
        subprocess.run((*run, *files, head, *options), cwd=folder, check=True)
        return [*map(json.loads, (folder / "rollouts.jsonl").read_text().splitlines())]

    (folder / "prism.yaml").write_text(yaml.safe_dump(config))
    head = f"+head_server.port={free_port()}"
    model = ("--model-type", "vllm_model", "--model", "scripted", "--model-url", url)
    with start_servers(folder, "--config", "prism.yaml", *model, "--model-api-key", "none", head):
        yield collect


@pytest.mark.timeout(900)  # five servers import large packages
def test_a_rollout_that_has_lost_its_node_gets_no_score(tmp_path: Path) -> None:
    def solve(messages: list[Message]) -> Message:
        answers = [it["content"].strip() for it in messages if it["role"] == "tool"]
        if answers == ["13"]:
            with Prism() as prism:
                listed = prism.sandboxes(labels={"harness": "litmus_agent"})
                [node] = [it.node for it in listed if it.state == "READY"]
            subprocess.run(("prismctl", "node", "crash", node, "--yes"), check=True)
        elif answers:
            return {"content": f"(({answers[0]}))"}
        return call_tool(TOOL, code=next(it["content"] for it in messages if it["role"] == "user"))

    tasks = [("print(6 * 7)", "42"), ("print(13)", "13"), ("print(6 * 8)", "47")]
    with serve_model(solve) as url, gym(tmp_path, examples("host")[0], url) as collect:
        rollouts = collect(tasks, "--concurrency", "1", "+route_failures_to_sidecar=true")
    assert {each["predicted_value"]: each["reward"] for each in rollouts} == {42: 1, 48: 0}
    assert count_sandboxes("harness=litmus_agent") == 0


@pytest.mark.timeout(900)
def test_the_provider_for_e2b(tmp_path: Path) -> None:
    counts = []

    def solve(messages: list[Message]) -> Message:
        if messages[-1]["role"] != "tool":
            return call_tool(TOOL, code=messages[-1]["content"])
        counts.append(count_sandboxes(LABEL))
        return {"content": f"(({messages[-1]['content'].strip()}))"}

    # The gateway adds this home directory to its sandboxes. The second answer is wrong.
    tasks = [("import os; print(os.stat('/home/user').st_uid)", "1000"), ("print(6 * 7)", "41")]
    image = import_image(image_builder.cached("nemo-gym-1", write_image), "nemo-gym-test:1")
    config, settings = examples(image)
    config["litmus_agent"]["resources_servers"]["litmus_agent"].update(settings)
    with run_gateway(), serve_model(solve) as url, gym(tmp_path, config, url) as collect:
        rollouts = collect(tasks)
        assert count_sandboxes(LABEL) == 0
    assert {each["predicted_value"]: each["reward"] for each in rollouts} == {1000: 1, 42: 0}
    assert len(counts) == 2
    assert min(counts) >= 1
