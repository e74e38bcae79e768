"""Runs a directory of Harbor's tasks on Prism and on Docker, and compares them: `make suite`.

It needs root, and fails if a trial has a wrong score or none. Each round begins with empty caches.
The rounds `docker` and `prism` time each task with its solution, and run it once without. `history`
also reads each reward from the last step. `replay` records all downloads, and then runs a new
cluster without the mirror. `faults` kills one prism-agent and the leader. `crashes` and
`recoveries` crash the busiest node each minute, without and with `--on-node-loss restore`.

The mirror has Debian's packages, wheels and an installer of uv. Each base image is replaced by
Debian 13 with Python, so a task that needs more fails on Docker too. The downloads stay in
/var/cache/prism-tests: delete that directory if Debian has replaced a package.
"""

import argparse
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests.docker_parity import docker
from tests.rigs.programs import ROOT
from tests.suite import harbor, network, packages, report
from tests.suite.needs import find_needs
from tests.suite.rounds import ROUNDS, USUAL_ROUNDS, Settings

OWN_TASKS: Final = Path(__file__).with_name("tasks")
_ROUND: Final = (sys.executable, "-c", "from tests.suite.rounds import main; main()")


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="Options after -- go to Harbor.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--tasks", type=Path, default=OWN_TASKS, help="a directory with a folder for each task")
    add("--rounds", nargs="*", choices=ROUNDS, default=USUAL_ROUNDS, help="what to run")
    add("--output", type=Path, default=ROOT / "build/suite", help="keeps the other rounds")
    add("--attempts", type=int, default=3, help="for each task in the timed jobs")
    add("--concurrency", type=int, default=4, help="trials at a time")
    add("--downloads", default="cache", help="on Prism: cache or direct")
    add("--round-trip", type=int, default=network.Link.round_trip_ms, help="to the mirror, in ms")
    add("--bandwidth", type=int, default=network.Link.megabits, help="of the mirror, in Mbit/s")
    add("--small-index", action="store_true", help="apt's index has only the needed packages")
    add("options", nargs="*", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if not any(arguments.tasks.glob("*/task.toml")):
        parser.error(f"{arguments.tasks} has no folder with a task.toml")
    if os.geteuid() != 0:
        parser.error("this needs root, for network namespaces")
    return arguments


def _run_rounds(arguments: argparse.Namespace, site: Path) -> list[str]:
    """Download what is needed, and run the rounds. Return those that have ended with an error."""
    harbor.install()
    if "docker" in arguments.rounds:
        docker.programs()
    packages.fill(site, find_needs(arguments.tasks), has_small_index=arguments.small_index)
    settings = Settings(
        tasks=arguments.tasks.absolute(),
        site=site,
        link=network.Link(arguments.round_trip, arguments.bandwidth),
        attempts=arguments.attempts,
        concurrency=arguments.concurrency,
        downloads=arguments.downloads,
        options=arguments.options,
    )
    failed = []
    for name in arguments.rounds:
        output = arguments.output.absolute() / name
        shutil.rmtree(output, ignore_errors=True)
        output.mkdir(parents=True)
        with subprocess.Popen((*network.ISOLATED, *_ROUND), stdin=subprocess.PIPE) as process:
            process.communicate(pickle.dumps((name, settings, output)))
        if process.returncode:
            failed.append(name)
    return failed


def main() -> int:
    """Run the command from the command line; return 1 if a score or a history is wrong."""
    arguments = _parse()
    with tempfile.TemporaryDirectory(prefix="prism-mirror-") as folder:
        failed = _run_rounds(arguments, Path(folder) / "site") if arguments.rounds else []
    jobs = report.load(arguments.output)
    wrong = [*report.differences(jobs), *(f"The round {name} has failed." for name in failed)]
    print("", *report.describe(jobs), "", *wrong or ["Each trial has the right score."], sep="\n")
    print(f"The logs are in {arguments.output}.")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
