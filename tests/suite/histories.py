"""Counts the histories of a job, and checks that the last step of each trial has its files."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from prism_client import Prism, PrismError, Step


@dataclass(frozen=True)
class Histories:
    """The histories of all sandboxes of a job.

    Attributes:
        size_bytes: The sum of their sizes.
        problems: What is wrong with the last steps of trials.
    """

    count: int
    steps: int
    gaps: int
    size_bytes: int
    problems: list[str]


def examine(prism: Prism, job: Path) -> Histories:
    """Read the histories of a job that has ended. `job` is its directory."""
    steps = gaps = size_bytes = count = 0
    problems = []
    for trial in sorted(result.parent for result in job.glob("*/result.json")):
        last_steps = []
        for listed in prism.histories.list(labels={"harbor-trial": trial.name}):
            found = prism.history(listed.sandbox_id)
            history = prism.histories.get(listed.sandbox_id)  # it waits for the last steps
            count += 1
            steps += len(found)
            gaps += history.gaps
            size_bytes += history.size_bytes
            last_steps.append(found[-1])
        if problem := _check(trial, last_steps):
            problems.append(f"{trial.name} {problem}")
    return Histories(count, steps, gaps, size_bytes, problems)


def list_losses(prism: Prism) -> list[str | None]:
    """Return for each loss of a sandbox's node why it was not hidden, or None if it was."""
    losses: list[str | None] = []
    for history in prism.histories.list(filter='recoveries > 0 OR cluster_fault != ""'):
        steps = prism.history(history.sandbox_id) if history.recoveries else []
        notices = [it.message for it in steps if it.kind == "notice"][: history.recoveries]
        losses += notices
        losses += [None] * (history.recoveries - len(notices))
        if history.cluster_fault:
            losses.append(f"The sandbox was not restored: {history.cluster_fault}")
    return losses


def _check(trial: Path, last_steps: Sequence[Step]) -> str:
    """Compare the reward that Harbor has downloaded with the file in the last steps of a trial."""
    if not last_steps:
        return "has no history"
    for reward in trial.glob("verifier/reward.*"):
        path = f"/logs/verifier/{reward.name}"
        files = [it.snapshot.files for it in last_steps]
        try:
            kept = [each.read_bytes(path) for each in files if each.exists(path)]
        except PrismError as error:
            return f"has a last step that cannot be read: {error.message}"
        if reward.read_bytes() not in kept:
            return "does not have its reward in its last step"
    return ""
