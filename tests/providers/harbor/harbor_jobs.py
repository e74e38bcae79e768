"""Writes tasks, and runs them with Harbor's command line."""

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.rigs.programs import run_program

PATH = "prism_client.integrations.harbor:PrismEnvironment"
#: Harbor and its dependencies send nothing.
OFFLINE = {"HARBOR_TELEMETRY": "off", "LITELLM_LOCAL_MODEL_COST_MAP": "True"}
#: Prints what a server sends, whose host and port follow.
FETCH = """bash -c 'cat < /dev/tcp/$0/$1'"""
#: A server that needs a moment to start. Its arguments are a port and the file that it sends.
SERVER = """
import socket, sys
sum(range(20_000_000))
listener = socket.create_server(("", int(sys.argv[1])))
while True:
    with listener.accept()[0] as connection:
        connection.sendall(open(sys.argv[2], "rb").read())
"""


def write_task(
    folder: Path,
    image: str,
    *,
    solution: str,
    test: str,
    environment: str = "",
    more: str = "",
    files: Mapping[str, str] | None = None,
) -> None:
    """Write a task without a network. Its reward is 1 if the test ends with status 0."""
    image = f'docker_image = "{image}"' if image else ""
    texts = {
        "instruction.md": "Solve it.\n",
        "task.toml": f'schema_version = "1.4"\n{more}\n[environment]\n{image}\n'
        f'network_mode = "no-network"\n{environment}\n',
        "solution/solve.sh": f"#!/bin/bash\nset -e\n{solution}\n",
        "tests/test.sh": f"#!/bin/bash\n({test})\necho $((! $?)) > /logs/verifier/reward.txt\n",
        **{f"environment/{name}": text for name, text in (files or {}).items()},
    }
    (folder / "environment").mkdir(parents=True)
    for name, text in texts.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


def start_job(tasks: Path, *options: str, **variables: str) -> subprocess.Popen[bytes]:
    """Start all tasks in a folder."""
    command = [
        *(sys.executable, "-m", "harbor.cli.main", "run", "--path", tasks, "--agent", "oracle"),
        *("--env", PATH, "--jobs-dir", tasks.parent / "jobs", "--quiet", "--yes", *options),
    ]
    return subprocess.Popen(command, env=os.environ | OFFLINE | variables)


def finish_job(job: subprocess.Popen[bytes], tasks: Path) -> dict[str, Any]:
    """Wait for a job, and return the result of each task."""
    try:
        assert job.wait(timeout=240) == 0
    finally:
        job.kill()
    results = [json.loads(path.read_text()) for path in tasks.parent.glob("jobs/*/*/result.json")]
    return {result["task_name"].rpartition("/")[2]: result for result in results}


def run_job(tasks: Path, *options: str) -> dict[str, Any]:
    """Run all tasks in a folder, and return the result of each."""
    return finish_job(start_job(tasks, *options), tasks)


def reward(result: Mapping[str, Any]) -> object:
    """Return the reward of a trial that had no exception."""
    assert result["exception_info"] is None, result["exception_info"]["exception_traceback"]
    return result["verifier_result"]["rewards"]["reward"]


def prismctl(*arguments: str) -> str:
    """Run prismctl, and return its output."""
    return run_program("prismctl", *arguments, timeout_s=60).stdout
