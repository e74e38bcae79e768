"""verifiers runs its agents in sandboxes, with its own runtime for E2B."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest
from chat_model import Message, call_tool, serve_model
from e2b_gateway import count_sandboxes
from verifiers.v1.runtimes.e2b import E2BConfig, E2BRuntime

from prism_client import Prism

#: The first run builds an image.
pytestmark = pytest.mark.timeout(900)
HERE = Path(__file__).parent


def solve(messages: list[Message]) -> Message:
    """Solve the task with 100, and make a mistake in the other one."""
    if messages[-1]["role"] == "tool":
        return {"content": "Done."}
    last = 100 if "100" in messages[-1]["content"] else 1
    return call_tool("bash", command=f"python3 -c 'print(sum(range({last} + 1)))' > sum.txt")


def test_the_example_of_the_documentation(tmp_path: Path, address: str, image: str) -> None:
    page = (HERE.parents[2] / "docs/integrations/harnesses.md").read_text()
    config = re.search(r"```toml\n(.*?)```", page.partition("\n## verifiers\n")[2], re.S)[1]
    (tmp_path / "prism.toml").write_text(
        config.replace("10.0.0.5", address).replace("python:3.12-slim", image)
    )
    variables = {"PYTHONPATH": str(HERE), "MODEL_KEY": "none", "HOME": str(tmp_path)}
    with serve_model(solve) as url:
        command = [
            *("vf-eval", "sums", "@", "prism.toml", "--model", "scripted", "--no-rich"),
            *("--client.base-url", url, "--client.api-key-var", "MODEL_KEY"),
        ]
        subprocess.run(command, cwd=tmp_path, env=os.environ | variables, check=True)
    [file] = tmp_path.glob("outputs/*/traces.jsonl")
    traces = [
        trace for line in file.read_text().splitlines() for trace in json.loads(line)["traces"]
    ]
    assert [trace["errors"] for trace in traces] == [[], []]
    rewards = {each["task"]["data"]["last"]: each["rewards"]["has_sum"]["score"] for each in traces}
    assert rewards == {100: 1, 13: 0}
    assert count_sandboxes("metadata.e2b/runtime=verifiers") == 0

    subprocess.run(
        ["sh", "-c", re.search(r"^python -m .*", page, re.M)[0]], cwd=tmp_path, check=True
    )
    with Prism() as prism:
        found = prism.histories.list(filter=f'metadata.run = "{file.parent.name}"')
    scores = {it.metadata["task"]: (it.scores["reward"], it.scores["has_sum"]) for it in found}
    assert scores == {"SumTask/0": (1, 1), "SumTask/1": (0, 0)}


async def test_a_process_gets_input_and_signals(image: str) -> None:
    # verifiers sends a signal with the command `kill`, so it needs the true pid.
    runtime = E2BRuntime(E2BConfig(image=image))
    await runtime.start()
    try:
        assert count_sandboxes("metadata.e2b/runtime=verifiers") == 1
        script = 'trap "exit 7" TERM; read word; echo "$word"; while true; do sleep .1; done'
        process = await runtime.open_process(["sh", "-c", script], {})
        await process.write(b"hello\n")
        assert await anext(process.stdout) == b"hello\n"
        await process.terminate()
        assert await process.wait() == 7
    finally:
        await runtime.stop()
