"""Explains why a sandbox cannot serve a call, and whether a retry can help.

Control nodes, the client and the gateway all use `Condition`, so they all give the same
explanation.
"""

from typing import Final, NamedTuple, TypeVar

from prism_contract.errors import NodeUnreachableError, PrismError
from prism_contract.reasons import CLUSTER_FAULTS, RECREATE, REPEAT, has_trait, row_of

Error = TypeVar("Error", bound=PrismError)

#: The cause if a user has paused, stopped or deleted the sandbox.
REQUESTED: Final = "REQUESTED"
#: The reason of a LOST sandbox that continues if its node comes back.
NODE_LOST: Final = "NODE_LOST"
#: The reason for a failed sandbox, command or call if the node could not fetch image data in time.
DATA_UNAVAILABLE: Final = "DATA_UNAVAILABLE"
#: The reason of a restorable sandbox that needs steps of which no replica can be read now.
HISTORY_UNREACHABLE: Final = "HISTORY_UNREACHABLE"
#: Metadata key of a HISTORY_UNREACHABLE error: a node could not load the history's base snapshot.
BASE_UNAVAILABLE: Final = "base_unavailable"
#: The reason of a command that has failed after it was held up, because its node had no lease.
LEASE_EXPIRED: Final = "LEASE_EXPIRED"
#: The reason of a sandbox that was paused, stopped or deleted because nobody used it.
IDLE_TIMEOUT: Final = "IDLE_TIMEOUT"
#: Metadata key of an agent's error: the sandbox is idle, and the call has had no effect.
ASLEEP: Final = "asleep"
#: The reason of a command that has used more than its `cpu_time`.
CPU_TIME_EXCEEDED: Final = "CPU_TIME_EXCEEDED"
#: The reason of a command that has reached its timeout because it had to wait for a CPU, or whose
#: node cannot tell whether it has used more than its `cpu_time`.
NODE_OVERLOADED: Final = "NODE_OVERLOADED"
#: The `wait_reason` of a sandbox that starts when other sandboxes have ended.
CLUSTER_FULL: Final = "CLUSTER_FULL"
#: The reason for a failed sandbox or call if the node received files that do not match the image's
#: digests.
IMAGE_FORGED: Final = "IMAGE_FORGED"
#: Metadata key and HTTP header: the last value of `Sandbox.recoveries` that the client knows.
#: The SDK adds a dot and the last `durable_step` that it has got.
KNOWN_RECOVERIES: Final = "prism-known-recoveries"
#: Its value for a read or a helper command whose errors nobody sees. Another call gets the report.
ALL_RECOVERIES: Final = 999_999_999
#: Its value for a read that can fail, but cannot show why. Another call gets the report as well.
KEEP_REPORT: Final = 999_999_998
#: Metadata key of a retry: the milliseconds since the first attempt of its call (docs/adr/0251).
RETRY_AGE: Final = "prism-retry-age-ms"
_STARTING: Final = frozenset({"PENDING", "QUEUED", "SCHEDULED", "STARTING"})
_CAN_START_AGAIN: Final = frozenset({"STOPPED", "PAUSED", "SAVED"})
#: The `retry_after_s` of an error for which repeating the call can help.
_REPEAT_AFTER_S: Final = 1.0


class Condition(NamedTuple):
    """The state of a sandbox that is not running, or was restarted, with the reason.

    Attributes:
        sandbox: Name of the sandbox.
        state: The name of its state, such as STOPPED.
        reason: The reason of this state.
        stays_stopped: A drain stops it, and it does not start again by itself.
    """

    sandbox: str
    state: str
    reason: str
    stays_stopped: bool = False

    @property
    def cause(self) -> str:
        """The stable code of the cause; empty if the sandbox has simply not started yet."""
        if self.reason and not has_trait(self.reason, "not_a_cause"):
            return self.reason
        return "" if self.state in _STARTING or self.state == "READY" else REQUESTED

    @property
    def retry(self) -> str | None:
        """The kind of retry that can help, as in `PrismError.retry`."""
        if self.reason == "NO_SUITABLE_NODE":
            return None
        is_stopping = self.state == "STOPPING" and not self.stays_stopped
        restarts = is_stopping and has_trait(self.reason, "restarts")
        if restarts or self.state in _STARTING or self.state == "READY":
            return REPEAT
        needs_new_sandbox = self._may_be_temporary and self.state == "FAILED"
        return RECREATE if needs_new_sandbox or self.reason in CLUSTER_FAULTS else None

    @property
    def _may_be_temporary(self) -> bool:
        return row_of(self.reason).retry == REPEAT or has_trait(self.reason, "outage")

    @property
    def advice(self) -> str:
        """The cause and the next step, for users; empty if the state needs no explanation."""
        if self.cause == HISTORY_UNREACHABLE and self.retry == REPEAT:
            return f"{self.cause}: the sandbox comes back when its history can be read again"
        if self.cause in CLUSTER_FAULTS and self.retry == REPEAT:
            return f"{self.cause}: the sandbox comes back by itself, so try again"
        if self.cause in CLUSTER_FAULTS:
            return f"{self.cause}: the cluster has caused this, so try again in a new sandbox"
        if self.cause == REQUESTED or self.state in _STARTING or self.state == "READY":
            return ""
        if self._may_be_temporary and self.state in _CAN_START_AGAIN:
            return f"{self.cause}: if this is temporary, start the sandbox again"
        if self._may_be_temporary and self.retry:
            return f"{self.cause}: if this is temporary, try again in a new sandbox"
        if self._may_be_temporary:
            return self.cause
        return f"{self.cause}: trying again without a change does not help"

    def explain(self, error: Error) -> Error:
        """Add the cause and the retry advice to an error's message and metadata; return it."""
        facts = {"sandbox": self.sandbox, "state": self.state, "retry": self.retry or "no"}
        error.metadata = error.metadata | facts
        if self.cause:
            error.metadata["cause"] = self.cause
        if self.retry == REPEAT:
            error.retry_after_s = _REPEAT_AFTER_S
        if self.advice:
            error.message += f" ({self.advice})"
        return error


def is_away(state: str | None, reason: str | None) -> bool:
    """Return whether a sandbox in a state does not run now, but may do so without any call."""
    return state in _STARTING or (state == "LOST" and reason == NODE_LOST)


def away_error(sandbox: str, state: str, cause: str) -> NodeUnreachableError:
    """Return the error for a client that would replace a sandbox if it seemed to be gone."""
    advice = Condition(sandbox, state, cause).advice or "try again"
    text = f"sandbox {sandbox} is {state}, and does not run yet ({advice})"
    if state == "LOST":
        text = (
            f"the node of sandbox {sandbox} does not answer ({cause}). The sandbox continues when "
            "the node is back: try again, or delete the sandbox to give it up"
        )
    metadata = {"sandbox": sandbox, "state": state, "retry": REPEAT}
    if cause:
        metadata["cause"] = cause
    return NodeUnreachableError(text, metadata=metadata, retry_after_s=_REPEAT_AFTER_S)


def explain_unavailable_data(error: Error) -> Error:
    """Add the cause DATA_UNAVAILABLE and its retry advice to an error; return the error."""
    error.metadata = error.metadata | {"cause": DATA_UNAVAILABLE, "retry": RECREATE}
    error.message += f" ({Condition('', 'FAILED', DATA_UNAVAILABLE).advice})"
    return error
