"""Runs agents as jobs of Slurm. Each node is a job with the same name.

Options: `directory`, where jobs create their data and remove it at the end (`/var/tmp`); `logs`, a
directory for a log file of each job; the options of `sbatch` in `_SBATCH`, and flags of
`prism-agent`. Others are refused.
"""

import json
import os
import pwd
import re
import subprocess
import sys
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from prism_contract.numerals import is_integer, parse_integer
from prism_control.scaling import agent_job

#: Not `nodelist` and `exclude`: they can also name a file, which `sbatch` then reads.
_SBATCH: Final = frozenset((
    "account", "constraint", "cpus-per-task", "exclusive", "gpus", "gres", "licenses", "mem",
    "partition", "qos", "reservation", "time", "tmp",
))  # fmt: skip
#: How long before its time limit a job is asked to end. The agent deletes its sandboxes in 30 s.
_GRACE_PERIOD_S: Final = 120
#: A job takes no new sandboxes when its time limit is nearer than this.
_ENDING_MINUTES: Final = 10
#: The name of the machine. Debian and Ubuntu let a machine resolve its own name to 127.0.1.1, where
#: no control node would reach the agent.
_HOST: Final = (
    '$(case $(getent ahosts "$(hostname)") in (127.* | "::1 "*) {address} ;; (*) hostname ;; esac)'
)


class _Job(NamedTuple):
    number: str
    state: str
    #: What is left of the time limit, as `days-hours:minutes:seconds`, or a word.
    left: str
    name: str
    #: Why the job waits, such as `Priority`; `None` until the scheduler has looked at it.
    reason: str

    @property
    def is_ending(self) -> bool:
        """Whether the time limit is near."""
        *rest, seconds = re.split("[-:]", self.left)
        return (
            is_integer(seconds)
            and not any(parse_integer(each) for each in rest[:-1])
            and (parse_integer(rest[-1] if rest else "0") < _ENDING_MINUTES)
        )


def _run(*command: str, text: str = "") -> str:
    """Run a program of Slurm, and return its output."""
    # With variables such as SQUEUE_STATES, `squeue` would hide jobs, or list ended ones.
    variables = {key: value for key, value in os.environ.items() if not key.startswith("SQUEUE_")}
    try:
        result = subprocess.run(  # noqa: S603
            command, input=text, capture_output=True, text=True, check=False, env=variables
        )
    except FileNotFoundError:
        raise SystemExit(f"{command[0]} is missing: install Slurm's commands here") from None
    if result.returncode:
        raise SystemExit(result.stderr.strip() or f"{command[0]} ended with {result.returncode}")
    return result.stdout


def _comment(group: str) -> str:
    """Return the comment that tags the jobs of a group. Job names alone could be ambiguous."""
    return f"prism:{group}"


def _jobs(group: str) -> list[_Job]:
    """Return the jobs of a group that wait, run or end."""
    # No `--states`: RUNNING and PENDING there do not match a job that also has a flag, such as
    # STOPPED or SIGNALING. `--all` includes hidden partitions.
    output = _run("squeue", "--me", "--all", "--noheader", "--format=%A %T %L %j %k|%r")
    jobs = []
    for line in output.splitlines():
        fields, _, reason = line.strip().partition("|")
        words = fields.split(" ", 4)
        if words[4:] == [_comment(group)]:
            number, state, left, name, _ = words
            jobs.append(_Job(number, state, left, name, reason))
    return jobs


def _show(group: str) -> None:
    """Print the names of the jobs of a group, and why the oldest waiting one waits."""
    jobs = _jobs(group)
    for job in jobs:
        print(f"{job.name} ending" if job.is_ending else job.name)
    if waiting := [job for job in jobs if job.state == "PENDING" and job.reason]:
        job = min(waiting, key=lambda each: parse_integer(each.number))
        reason = "" if job.reason == "None" else f" ({job.reason})"
        print(f"? the job {job.number} waits in the queue of Slurm{reason}")


def _export() -> str:
    """Return the value of `--export` with which a job gets no variable of the control node.

    With NONE, Slurm logs in as the user to get an environment. Since Slurm 25.05, the job does not
    start if that fails, as it does for the user of Prism's package.
    """
    try:
        shell = pwd.getpwuid(os.getuid()).pw_shell
    except KeyError:
        return "NIL"
    return "NIL" if os.path.basename(shell) in ("nologin", "false") else "NONE"


def _start(given: Mapping[str, Any]) -> None:
    options = agent_job.read_options(given, _SBATCH | {"logs"})
    host = _HOST.format(address=agent_job.address_command(given))
    existing = {job.name for job in _jobs(given["group"])}
    for name in given["names"]:
        if name in existing:
            continue
        _run(
            "sbatch",
            "--parsable",
            *agent_job.flags(options, _SBATCH),
            f"--job-name={name}",
            f"--comment={_comment(given['group'])}",
            "--nodes=1",
            "--ntasks=1",
            # The environment of the control node has its settings, and perhaps secrets.
            f"--export={_export()}",
            "--chdir=/",
            "--no-requeue",
            "--open-mode=append",
            f"--signal=B:TERM@{_GRACE_PERIOD_S}",
            f"--output={os.path.join(options['logs'], name)}.log"
            if "logs" in options
            else "--output=/dev/null",
            # Slurm shows the script only to the owner of the job.
            text=agent_job.script(given, name, options, host),
        )


def _stop(given: Mapping[str, Any]) -> None:
    # A second signal would disturb a job that removes its data.
    numbers = [
        job.number
        for job in _jobs(given["group"])
        if job.name in given["names"] and job.state != "COMPLETING"
    ]
    if numbers:
        _run("scancel", "--quiet", *numbers)


def main() -> None:
    """Carry out a command of `prism_control.scaling.provider`."""
    given = json.load(sys.stdin)
    if sys.argv[1] == "list":
        _show(given["group"])
    else:
        (_start if sys.argv[1] == "start" else _stop)(given)


if __name__ == "__main__":
    main()
