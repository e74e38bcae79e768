"""`harbor run --plugin prism`: copies the rewards of each trial to the history of its sandbox.

Harbor tells only plugins about results. An environment could read the reward files, but it would
not know whether Harbor has accepted them, or how it combines the rewards of several steps.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from prism_client import AsyncSandbox
from prism_client.integrations.harbor.faults import RuntimeRequestError
from prism_client.integrations.scores import record_scores

if TYPE_CHECKING:
    from harbor.job import Job
    from harbor.trial.hooks import TrialHookEvent

#: The sandboxes of each running trial. The agent's is first, and services and verifiers follow.
_trials: Final[dict[object, list[AsyncSandbox]]] = {}


def note_sandboxes(trial: object, sandboxes: Iterable[AsyncSandbox]) -> None:
    """Remember sandboxes of a trial, if its job has the plugin. Repeated ones count once."""
    if trial in _trials:
        _trials[trial].extend(sandboxes)


class ScoresPlugin:
    """Implements Harbor's `JobPlugin`."""

    def __init__(self) -> None:
        #: By the name of a trial: the ids of the agent's sandboxes in attempts that have failed.
        self._failed: dict[str, list[str]] = {}

    async def on_job_start(self, job: "Job") -> None:
        """Subscribe to the trials of a job."""
        job.on_trial_started(_on_trial_started)
        job.on_trial_ended(self._on_trial_ended)

    async def on_job_end(self, job_result: object) -> None:
        """Do nothing: each trial has saved its rewards already."""

    async def _on_trial_ended(self, event: "TrialHookEvent") -> None:
        sandboxes = _trials.pop(event.trial_id, [])
        result = event.result
        if not (sandboxes and sandboxes[0].has_history):
            return
        main_id = sandboxes[0].id
        error = result.exception_info and result.exception_info.exception_type
        rewards = result.verifier_result and result.verifier_result.rewards
        # A fault can be found after the verifier has run.
        if not rewards or error == RuntimeRequestError.__name__:
            rewards = {}
        # Harbor gives each attempt a new id, but the same name.
        earlier_ids = self._failed.pop(result.trial_name, [])
        if error:
            self._failed[result.trial_name] = [*earlier_ids, main_id]
        metadata = {
            "task": result.task_name,
            "agent": result.agent_info.name,
            "error": error,
            "attempt": len(earlier_ids) + 1,
        }
        await record_scores(main_id, rewards, metadata)
        for each in earlier_ids:
            await record_scores(each, {}, {"repeated_as": main_id})
        for each in {it.id for it in sandboxes if it.has_history} - {main_id}:
            await record_scores(each, {}, {"part_of": main_id})


async def _on_trial_started(event: "TrialHookEvent") -> None:
    _trials[event.trial_id] = []
