"""Compares the jobs of a suite, and makes a table of them."""

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from tests.suite.harbor import PHASES, Trial
from tests.suite.histories import Histories

#: Each job, and the job whose scores it must have.
_REFERENCES: Final = {
    "docker-solved": "docker-solved",
    "docker-unsolved": "docker-unsolved",
    "prism-solved": "docker-solved",
    "prism-unsolved": "docker-unsolved",
    "history-solved": "prism-solved",
    "record-solved": "docker-solved",
    "replay-solved": "docker-solved",
    "faults-solved": "docker-solved",
    "crashes-solved": "prism-solved",
    "recoveries-solved": "prism-solved",
}
_PHASE_NAMES: Final = ("build and start", "solution", "tests", "the rest, mostly stopping")


@dataclass(frozen=True)
class Job:
    """What a run of the harness has brought.

    Attributes:
        cpu_s: The CPU time of the whole machine, with that of all other programs on it.
        requests: The lines of the mirror's log: status, bytes and URL.
        killed: The daemons that were killed during the job.
        daemons_cpu_s: The CPU time of Prism's daemons; only in the timed jobs on Prism.
        snapshot_bytes: The disk space of snapshots and histories after such a job.
        histories: Only in a job that has recorded them.
        losses: Only in a job with crashes: the result of `list_losses`.
        repeats: How often Harbor has repeated a trial of such a job, also for a lost build.
    """

    trials: list[Trial]
    wall_s: float
    cpu_s: float
    requests: list[str]
    killed: list[str]
    daemons_cpu_s: float = 0.0
    snapshot_bytes: int = 0
    histories: Histories | None = None
    losses: list[str | None] | None = None
    repeats: int = 0

    def save(self, path: Path) -> None:
        """Write the job for `load`."""
        path.write_text(json.dumps(asdict(self)))

    def rewards(self) -> dict[str, list[float | None]]:
        """Return the rewards of each task."""
        found = defaultdict[str, list[float | None]](list)
        for trial in self.trials:
            found[trial.task].append(trial.reward)
        return found


def load(directory: Path) -> dict[str, Job]:
    """Return the jobs that rounds have left in a directory, by their names."""
    jobs = {}
    for name in _REFERENCES:
        for path in directory.glob(f"*/{name}.json"):
            saved = json.loads(path.read_text())
            saved["trials"] = [Trial(**each) for each in saved["trials"]]
            if histories := saved.get("histories"):
                saved["histories"] = Histories(**histories)
            jobs[name] = Job(**saved)
    return jobs


def differences(jobs: Mapping[str, Job]) -> Iterator[str]:
    """Yield each task that has a wrong score or none, and each problem of a history.

    A solved task must get 1, and an unsolved one 0. If that is not so on Docker, this is a fault of
    the task or of the stand-ins, and the task is named only once, unless Prism differs from Docker.
    """
    tasks = sorted({trial.task for job in jobs.values() for trial in job.trials})
    for name, job in jobs.items():
        reference = jobs.get(_REFERENCES[name], job)
        for task in tasks:
            expected: set[float | None] = {0 if name.endswith("unsolved") else 1}
            if reference is not job:
                expected = set(reference.rewards()[task]) or expected
            rewards = job.rewards()[task]
            if not rewards or not set(rewards) <= expected:
                shown = ", ".join("error" if each is None else f"{each:g}" for each in rewards)
                yield f"{name}: {task} got {shown or 'no trial'}"
        if job.histories is not None:
            yield from (f"{name}: {problem}" for problem in job.histories.problems)


def describe(jobs: Mapping[str, Job]) -> Iterator[str]:
    """Yield the lines of a report in Markdown."""
    yield "| job | trials | passed | failed | errors | wall time | CPU time | from the mirror |"
    yield "|---|---|---|---|---|---|---|---|"
    for name, job in jobs.items():
        rewards = [trial.reward for trial in job.trials]
        passed = rewards.count(1)
        errors = rewards.count(None)
        megabytes = sum(int(line.split()[1]) for line in job.requests) / 1e6
        yield (
            f"| {name} | {len(rewards)} | {passed} | {len(rewards) - passed - errors} | {errors} "
            f"| {job.wall_s:.0f} s | {job.cpu_s:.0f} s "
            f"| {megabytes:.0f} MB, {len(job.requests)} requests |"
        )
    tasks = sorted({trial.task for job in jobs.values() for trial in job.trials})
    yield f"\nTasks ({len(tasks)}): {', '.join(tasks)}."
    if {"docker-solved", "prism-solved"} <= jobs.keys():
        docker = jobs["docker-solved"]
        prism = jobs["prism-solved"]
        yield f"\nPrism needs {prism.wall_s / docker.wall_s:.0%} of Docker's wall time.\n"
        yield "| mean seconds of a solved trial | Docker | Prism |\n|---|---|---|"
        for row in zip(_PHASE_NAMES, _phases(docker), _phases(prism), strict=True):
            yield "| {} | {:.1f} | {:.1f} |".format(*row)
    if {"prism-solved", "history-solved"} <= jobs.keys():
        yield from _cost_of_histories(jobs["prism-solved"], jobs["history-solved"])
    for name, job in jobs.items():
        if (kept := job.histories) is not None:
            yield (
                f"\nHistories of {name}: {kept.count}, with {kept.steps} steps, {kept.gaps} gaps "
                f"and {kept.size_bytes / 1e6:.0f} MB."
            )
        if job.killed:
            yield f"\nKilled during {name}: {', '.join(job.killed)}."
        if job.losses is not None:
            yield f"Trials that Harbor has repeated: {job.repeats}."
            reasons = Counter(filter(None, job.losses))
            yield f"\n{reasons.total()} of its {len(job.losses)} losses were not hidden.\n"
            yield from (f"- {count}: {reason}" for reason, count in reasons.most_common())
    requests = {line for job in jobs.values() for line in job.requests}
    missing = sorted(line.split()[2] for line in requests if line.startswith("404"))
    if missing := [url for url in missing if "/dists/" not in url]:  # apt looks for signatures
        yield f"\nThe mirror does not have: {', '.join(missing)}"


def _cost_of_histories(*jobs: Job) -> Iterator[str]:
    yield "\n| | without history | with history |\n|---|---|---|"
    for name, *seconds in zip(_PHASE_NAMES, *map(_phases, jobs), strict=True):
        yield "| {}, mean of a trial | {:.1f} s | {:.1f} s |".format(name, *seconds)
    cpu_s = [it.daemons_cpu_s for it in jobs]
    megabytes = [it.snapshot_bytes / 1e6 for it in jobs]
    yield "| CPU time of the daemons | {:.1f} s | {:.1f} s |".format(*cpu_s)
    yield "| snapshots and histories on disk | {:.0f} MB | {:.0f} MB |".format(*megabytes)


def _phases(job: Job) -> list[float]:
    sums = [sum(trial.seconds[phase] for trial in job.trials) for phase in PHASES]
    rest = sum(trial.seconds["all"] for trial in job.trials) - sum(sums)
    return [each / max(1, len(job.trials)) for each in (*sums, rest)]
