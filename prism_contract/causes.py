"""Why a sandbox cannot serve a call, and whether it helps to repeat the work.

Control nodes, the client and the gateway all use `Condition`, so each of them says the same.
"""

from dataclasses import dataclass
from typing import Final, TypeVar

from prism_contract.errors import RECREATE, REPEAT, PrismError, SandboxRestoredError

Error = TypeVar("Error", bound=PrismError)

#: Cause if a user has paused, stopped or deleted the sandbox.
REQUESTED: Final = "REQUESTED"
#: Reason of a sandbox, a command or a call, if a node has not got data of an image in time.
DATA_UNAVAILABLE: Final = "DATA_UNAVAILABLE"
#: Reason of a sandbox or a call, if a node has got files that do not belong to the image.
IMAGE_FORGED: Final = "IMAGE_FORGED"
#: Neither the sandbox's programs nor its settings are to blame for these.
_CLUSTER_FAULTS: Final = frozenset(
    {
        "PREEMPTED", "NODE_DRAINED", "NODE_LOST", "NODE_FORGOT", "NODE_REBOOTED", "LEASE_EXPIRED",
        "NODE_MEMORY_PRESSURE", "NODE_DISK_PRESSURE", "PROCESS_LOST", "FILES_LOST", "NOT_ASSIGNED",
        DATA_UNAVAILABLE, IMAGE_FORGED,
    }
)  # fmt: skip
#: A STOPPING sandbox with one of these reasons starts again by itself.
_RESTARTING: Final = frozenset({"PREEMPTED", "NODE_DRAINED"})
_STARTING: Final = frozenset({"PENDING", "QUEUED", "SCHEDULED", "STARTING"})
#: Reasons that say how a sandbox is doing, and not why it has ended.
_NOT_CAUSES: Final = frozenset({"LIMITS_NOT_HELD", "PAUSE_FAILED", "RESUME_FAILED"})
_REPEAT_AFTER_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Condition:
    """A sandbox that does not run, or has begun anew.

    Attributes:
        sandbox: Its name.
        state: The name of its state, such as STOPPED.
        reason: The reason of this state.
    """

    sandbox: str
    state: str
    reason: str

    @property
    def cause(self) -> str:
        """The stable code of the cause; empty if the sandbox only has not started yet."""
        if self.reason and self.reason not in _NOT_CAUSES:
            return self.reason
        return "" if self.state in _STARTING or self.state == "READY" else REQUESTED

    @property
    def retry(self) -> str | None:
        """What helps, as in `PrismError.retry`."""
        if self.reason == "NO_SUITABLE_NODE":
            return None
        returns = self.state == "STOPPING" and self.reason in _RESTARTING
        if returns or self.state in _STARTING or self.state == "READY":
            return REPEAT
        return RECREATE if self.reason in _CLUSTER_FAULTS else None

    @property
    def advice(self) -> str:
        """The cause and what helps, for people; empty if the state says it all."""
        if self.cause in _CLUSTER_FAULTS and self.retry == REPEAT:
            return f"{self.cause}: the sandbox comes back by itself, so try again"
        if self.cause in _CLUSTER_FAULTS:
            return f"{self.cause}: the cluster has caused this, so try again in a new sandbox"
        if self.cause == REQUESTED or self.state in _STARTING or not self.cause:
            return ""
        return f"{self.cause}: trying again without a change does not help"

    def explain(self, error: Error) -> Error:
        """Add the cause and what helps to the message and the metadata of an error; return it."""
        facts = {"sandbox": self.sandbox, "state": self.state, "retry": self.retry or "no"}
        error.metadata = error.metadata | facts
        if self.cause:
            error.metadata["cause"] = self.cause
        if self.retry == REPEAT:
            error.retry_after_s = _REPEAT_AFTER_S
        if self.advice:
            error.message += f" ({self.advice})"
        return error


def explain_unavailable_data(error: Error) -> Error:
    """Add cause and advice to an error of a running sandbox that lacks data; return it."""
    error.metadata = error.metadata | {"cause": DATA_UNAVAILABLE, "retry": RECREATE}
    error.message += f" ({Condition('', 'FAILED', DATA_UNAVAILABLE).advice})"
    return error


def restored(
    sandbox_id: str,
    name: str,
    step: int,
    cause: str,
    why: str,
    count: int,
    earlier: tuple[int, ...] = (),
) -> SandboxRestoredError:
    """Return the error for a sandbox that has gone back to a step, for the `count`th time.

    `earlier` has the steps of the times before, which a client may have missed.
    """
    return SandboxRestoredError(
        f"sandbox {name} has the files of step {step} now, and its programs have started again, "
        f"because {why}: do again what came after that step. If a command was interrupted before "
        "that step, the files have what it had written",
        metadata={
            "sandbox": name,
            "sandbox_id": sandbox_id,
            "step": str(step),
            "steps": ",".join(map(str, (*earlier, step))),
            "cause": cause,
            "recoveries": str(count),
            "retry": "no",
        },
    )
