"""Installs Harbor as its users do, runs its jobs, and reads their results."""

import json
import os
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any, Final

from tests.providers import run as providers

ON_DOCKER: Final = ("--env", "docker")
#: The phases of a trial in its result.json.
PHASES: Final = ("environment_setup", "agent_execution", "verifier")
_PROGRAM: Final = providers.ENVIRONMENTS / "harbor" / "bin" / "harbor"
_OFFLINE: Final = {"HARBOR_TELEMETRY": "off", "LITELLM_LOCAL_MODEL_COST_MAP": "True"}


@dataclass(frozen=True)
class Trial:
    """One attempt at a task.

    Attributes:
        reward: Its score; None if it has none, because of an error.
        seconds: The time of each of `PHASES`, and of the whole trial under "all".
    """

    task: str
    reward: float | None
    seconds: dict[str, float]


def install() -> None:
    """Install Harbor with the SDK of this checkout."""
    oldest = providers.oldest_python("harbor")
    python = providers.find_python(oldest)
    if python is None:
        raise SystemExit(providers.missing_python("harbor"))
    with tempfile.TemporaryDirectory(prefix="prism-wheel-") as folder:
        providers.install("harbor", providers.build_wheel(Path(folder)), python)


def on_prism(downloads: str) -> tuple[str, ...]:
    """Return Harbor's options for Prism, with a mode of downloads."""
    environment = ("--env", "prism_client.integrations.harbor:PrismEnvironment")
    return (*environment, "--ek", f"downloads={downloads}")


def start(
    job: Path, options: Sequence[str], variables: Mapping[str, str]
) -> subprocess.Popen[bytes]:
    """Start a job that writes into a new directory, and its output into a file beside it."""
    command = (
        _PROGRAM,
        "run",
        "--jobs-dir",
        job.parent,
        "--job-name",
        job.name,
        "--yes",
        "--quiet",
    )
    environment = providers.clean_environment() | _OFFLINE | dict(variables)
    with job.with_suffix(".log").open("wb") as log:
        return subprocess.Popen(
            (*command, *options),
            env=environment,
            cwd=job.parent,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )


def count_finished(job: Path) -> int:
    """Return how many trials of a job have ended."""
    return len(list(job.glob("*/result.json")))


def count_repeats(job: Path) -> int:
    """Return how often Harbor has started a trial of a job again."""
    return int(json.loads((job / "result.json").read_text())["stats"]["n_retries"])


def read_trials(job: Path) -> list[Trial]:
    """Return the trials of a job that has ended."""
    trials = []
    for path in sorted(job.glob("*/result.json")):
        result = json.loads(path.read_text())
        rewards = (result["verifier_result"] or {}).get("rewards") or {}
        seconds = {phase: _seconds(result[phase]) for phase in PHASES} | {"all": _seconds(result)}
        trials.append(Trial(os.path.basename(result["task_name"]), rewards.get("reward"), seconds))
    return trials


def _seconds(times: dict[str, Any] | None) -> float:
    if not times or not times["finished_at"]:
        return 0.0
    began, ended = (datetime.fromisoformat(times[key]) for key in ("started_at", "finished_at"))
    return (ended - began).total_seconds()
