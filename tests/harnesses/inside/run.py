"""Kills a node under real agents, and prints whether each has resumed or repeated its trial.

It needs root. The cluster, Harbor and the model are in a network namespace that leads nowhere.
"""

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psutil

from tests.harnesses.cluster import replace_node, set_switch
from tests.harnesses.inside import programs
from tests.harnesses.inside.model import CASES, COMMANDS, CRASH_TURN, SLEEP, TEST, Model
from tests.providers import run as providers
from tests.providers.harbor.harbor_jobs import OFFLINE, PATH, write_task
from tests.rigs.node_loss import Lab, run_lab
from tests.rigs.programs import environment, run_program

_ADDRESS: Final = "10.0.0.5"
_MODEL: Final = f"http://{_ADDRESS}:8000"
_OUTPUT: Final = providers.ROOT / "build/harnesses/inside"
#: The limit of the whole run. A dozen agents start slowly on two cores.
_RUN_S: Final = 1200
#: Gives leases of 24 s, which a machine with all these agents can renew.
_SLACK: Final = 4


@dataclass(frozen=True)
class Agent:
    """A row of the table.

    Attributes:
        config: Its entry in the configuration of Harbor's job.
        resumes: Whether it goes on from its last turn, if it has started no server.
        requests: How many requests an episode without faults has.
    """

    title: str
    config: dict[str, Any]
    resumes: bool = False
    requests: int = COMMANDS + 1


def _openai(name: str) -> dict[str, Any]:
    env = {"OPENAI_BASE_URL": f"{_MODEL}/{name}/v1", "OPENAI_API_KEY": "sk-unused"}
    return {"model_name": "openai/scripted", "env": env}


_ANTHROPIC: Final = {"ANTHROPIC_BASE_URL": f"{_MODEL}/claude", "ANTHROPIC_API_KEY": "sk-unused"}
_TERMINUS: Final = {"api_base": f"{_MODEL}/terminus/v1", "record_terminal_session": False}
AGENTS: Final = {
    "codex": Agent("Codex", {"name": "codex"} | _openai("codex"), resumes=True),
    "claude": Agent(
        "Claude Code",
        {"name": "claude-code", "model_name": "anthropic/scripted", "env": _ANTHROPIC},
        resumes=True,
    ),
    "mini": Agent(
        "mini-swe-agent",
        {
            "import_path": "installed_mini:InstalledMini",
            "kwargs": {"model_api_format": "openai_chat_completions"},
        }
        | _openai("mini"),
    ),
    # It asks twice whether the task is complete.
    "terminus": Agent(
        "Terminus-2",
        {"name": "terminus-2", "kwargs": _TERMINUS} | _openai("terminus"),
        requests=COMMANDS + 2,
    ),
}


def _write_job(directory: Path, agents: Sequence[str], cases: Sequence[str]) -> Path:
    for case in cases:
        path = f"{programs.DIRECTORY}/bin:/usr/bin:/bin"
        settings = f'workdir = "/app"\nenv = {{ PATH = "{path}" }}'
        write_task(directory / case, "host", solution="true", test=TEST, environment=settings)
        (directory / case / "instruction.md").write_text(f"Count. case={case}\n")
    config = {
        "jobs_dir": str(_OUTPUT),
        "job_name": "job",
        "tasks": [{"path": str(directory / it)} for it in cases],
        "agents": [AGENTS[it].config for it in agents],
        "environment": {"import_path": PATH, "kwargs": {"model": _MODEL}},
        "n_concurrent_trials": len(agents) * len(cases),
        "retry": {"max_retries": 1},
        "quiet": True,
    }
    (directory / "job.json").write_text(json.dumps(config))
    return directory / "job.json"


async def _crash(
    lab: Lab, model: Model, job: asyncio.subprocess.Process, trials: list[tuple[str, str]]
) -> None:
    """Bring each trial to the point of its case, and kill their node."""

    async def wait_for(condition: Callable[[], bool]) -> None:
        while not condition():
            assert job.returncode is None, f"Harbor has ended early: see {_OUTPUT}"
            await asyncio.sleep(0.5)  # the interval of a poll that lasts minutes

    def count_sleeps() -> int:
        return [it.info["cmdline"] for it in psutil.process_iter(["cmdline"])].count(list(SLEEP))

    await wait_for(lambda: all(CRASH_TURN in model.turns[it] for it in trials))
    model.may_call_tool.set()
    await wait_for(lambda: count_sleeps() >= [case for _, case in trials].count("tool"))
    await lab.kill_node()
    model.has_crashed.set()
    await replace_node(lab)


async def _run(directory: Path, options: argparse.Namespace) -> Model:
    model = Model()
    config = _write_job(directory / "tasks", options.only, options.cases)
    flags = ("--egress", f"--private-models={_ADDRESS}/32", "--dns-servers=127.0.0.1")
    async with (
        await asyncio.start_server(model.serve, _ADDRESS, 8000),
        run_lab(directory, _SLACK, flags=flags) as lab,
    ):
        await set_switch(lab, is_on=True)
        variables = environment() | OFFLINE | {"PRISM_API": lab.control.api}
        variables["OPENAI_API_KEY"] = "sk-unused"
        variables["PYTHONPATH"] += f"{os.pathsep}{Path(__file__).parent}"
        command = ("-m", "harbor.cli.main", "run", "--yes", "--config", config)
        job = await asyncio.create_subprocess_exec(options.python, *command, env=variables)  # noqa: TID251
        try:
            async with asyncio.timeout(_RUN_S):
                if options.calm:
                    model.has_crashed.set()
                else:
                    trials = [(agent, case) for agent in options.only for case in options.cases]
                    await _crash(lab, model, job, trials)
                await job.wait()
        finally:
            with contextlib.suppress(ProcessLookupError):
                job.kill()
            await job.wait()
            print(*model.turns.items(), sep="\n")
    return model


def _report(model: Model, options: argparse.Namespace) -> bool:
    """Print a row for each trial, and return whether all are as the guide says."""
    scores = {}
    for path in _OUTPUT.glob("job/*/result.json"):
        result = json.loads(path.read_text())
        agent = result["config"]["agent"]
        rewards = result["verifier_result"] and result["verifier_result"]["rewards"]
        score = rewards["reward"] if rewards and not result["exception_info"] else None
        scores[agent.get("import_path") or agent["name"], result["task_name"]] = score
    has_passed = True
    for name in options.only:
        agent = AGENTS[name]
        for case in options.cases:
            turns = model.turns[name, case]
            score = scores.get((agent.config.get("import_path") or agent.config["name"], case))
            repeats = len(turns) - agent.requests
            outcome = "repeated" if turns.count(0) > 1 else "resumed"
            if options.calm:
                outcome = "no fault"
                is_right = repeats == 0
            elif agent.resumes and case != "server":
                is_right = outcome == "resumed" and repeats <= 1
            else:
                is_right = outcome == "repeated"
            is_right = is_right and score == 1
            cells = (agent.title, case, outcome, score, repeats)
            print("", *cells, "" if is_right else "WRONG", sep=" | ")
            has_passed = has_passed and is_right
    return has_passed


def _install_harbor() -> Path:
    if (python := providers.find_python(providers.oldest_python("harbor"))) is None:
        raise SystemExit(providers.missing_python("harbor"))
    with tempfile.TemporaryDirectory(prefix="prism-wheel-") as folder:
        return providers.install("harbor", providers.build_wheel(Path(folder)), python)


def main() -> int:
    """Run the command from the command line; return 1 if a promise is broken."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=AGENTS, default=list(AGENTS))
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--calm", action="store_true", help="kill no node")
    parser.add_argument("--python", help="an interpreter that has Harbor; default: install it")
    parser.add_argument("--is-isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.is_isolated:
        programs.install()
        again = (sys.executable, "-m", __spec__.name, *sys.argv[1:], "--is-isolated")
        python = options.python or _install_harbor()
        return subprocess.call(["unshare", "--net", *again, f"--python={python}"])
    run_program("ip", "link", "set", "lo", "up")
    run_program("ip", "address", "add", _ADDRESS, "dev", "lo")
    shutil.rmtree(_OUTPUT, ignore_errors=True)
    _OUTPUT.mkdir(parents=True)
    with tempfile.TemporaryDirectory(prefix="prism-inside-") as folder:
        directory = Path(folder)
        directory.chmod(0o755)
        try:
            model = asyncio.run(_run(directory, options))
        finally:
            for log in directory.glob("*.log"):
                shutil.copy(log, _OUTPUT)
            print(f"The results and logs are in {_OUTPUT}.")
    return 0 if _report(model, options) else 1


if __name__ == "__main__":
    sys.exit(main())
