"""`harbor run --plugin prism`: copies the rewards of each trial to the history of its sandbox.

Harbor tells only plugins about results. An environment could read the reward files, but it would
not know whether Harbor has accepted them, or how it combines the rewards of several steps.
"""

from typing import TYPE_CHECKING, Final

from prism_client import AsyncSandbox
from prism_client.integrations.harbor.faults import RuntimeRequestError
from prism_client.integrations.scores import record_scores

if TYPE_CHECKING:
    from harbor.job import Job
    from harbor.trial.hooks import TrialHookEvent

#: The sandboxes `main` of each running trial. The agent's is first, and those of verifiers follow.
_trials: Final[dict[object, list[AsyncSandbox]]] = {}


def note_sandbox(trial: object, sandbox: AsyncSandbox) -> None:
    """Remember a sandbox of a trial, if its job has the plugin."""
    if trial in _trials:
        _trials[trial].append(sandbox)


class ScoresPlugin:
    """Implements Harbor's `JobPlugin`."""

    async def on_job_start(self, job: "Job") -> None:
        """Subscribe to the trials of a job."""
        job.on_trial_started(_on_trial_started)
        job.on_trial_ended(_on_trial_ended)

    async def on_job_end(self, job_result: object) -> None:
        """Do nothing: each trial has saved its rewards already."""


async def _on_trial_started(event: "TrialHookEvent") -> None:
    _trials[event.trial_id] = []


async def _on_trial_ended(event: "TrialHookEvent") -> None:
    sandboxes = _trials.pop(event.trial_id, [])
    result = event.result
    if not (sandboxes and sandboxes[0].has_history):
        return
    error = result.exception_info and result.exception_info.exception_type
    rewards = result.verifier_result and result.verifier_result.rewards
    # A fault can be found after the verifier has run.
    if not rewards or error == RuntimeRequestError.__name__:
        rewards = {}
    await record_scores(sandboxes[0].id, rewards, {"task": result.task_name, "error": error})
