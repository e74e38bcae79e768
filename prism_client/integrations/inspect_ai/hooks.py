"""Copies the scores of each sample to the history of its default sandbox."""

import functools
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Final

from inspect_ai.hooks import Hooks, SampleEnd, hooks

from prism_client import AsyncSandbox
from prism_client.integrations.faults import FaultLatch
from prism_client.integrations.scores import record_scores

#: As in Inspect's `value_to_float`. That function would also turn any other text into 0.
_GRADES: Final = {"C": 1, "P": 0.5, "I": 0, "N": 0, "yes": 1, "true": 1, "no": 0, "false": 0}
#: The task's name, the sandbox's id, and the faults. Each sample has its own context.
_sample: Final[ContextVar[tuple[str, str, FaultLatch] | None]] = ContextVar(
    "prism_sample", default=None
)


def note_sandbox(task_name: str, sandbox: AsyncSandbox, faults: FaultLatch) -> None:
    """Remember the default sandbox of the current sample."""
    if sandbox.has_history:
        _register()
        _sample.set((task_name, sandbox.id, faults))


@functools.cache
def _register() -> None:
    """Register late. Otherwise Inspect announces the hook in each evaluation, even with Docker."""
    hooks(name="prism", description="Copies scores to the histories of sandboxes.")(_ScoreHooks)


class _ScoreHooks(Hooks):
    def needs_full_sample(self) -> bool:
        return False

    async def on_sample_end(self, data: SampleEnd) -> None:
        if (noted := _sample.get()) is None:
            return
        _sample.set(None)
        task_name, sandbox_id, faults = noted
        sample = data.sample
        scores: dict[str, float | None] = {}
        for name, score in (sample.scores or {}).items():
            if isinstance(score.value, Mapping):
                scores |= {f"{name}.{key}": _to_number(it) for key, it in score.value.items()}
            else:
                scores[name] = _to_number(score.value)
        metadata = {"task": f"{task_name}/{sample.id}", "epoch": sample.epoch, "run": data.run_id}
        await record_scores(sandbox_id, {} if faults.fault else scores, metadata)


def _to_number(value: object) -> float | None:
    text = str(value)
    try:
        return float(_GRADES.get(text, _GRADES.get(text.lower(), text)))
    except ValueError:
        return None
