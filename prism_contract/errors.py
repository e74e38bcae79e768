"""Errors that Prism reports to its users. `reasons.py` has the table of their reasons."""

import sys
from typing import Any, cast

from prism_contract.reasons import RECREATE, REPEAT, Origin, origin_of, row_of


def _restore(kind: type[Exception], arguments: tuple[object, ...]) -> Exception:
    error = kind.__new__(kind, *arguments)
    error.args = arguments
    return error


class PrismError(Exception):
    """Base class of all errors that are reported to the caller.

    Args:
        message: Human-readable explanation: what is wrong, and what to do next.
        field: Name of the wrong request field or flag, if there is one.
        retry_after_s: Time after which a retry of the same call can succeed; None if a retry does
            not help.
        reason: Code for programs. Default: the `reason` of the class.
        metadata: Additional data for programs, such as the address of the leader.
    """

    reason: str = "INTERNAL"

    def __init__(
        self,
        message: str,
        *,
        field: str = "",
        retry_after_s: float | None = None,
        reason: str = "",
        metadata: dict[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.field = field
        self.retry_after_s = retry_after_s
        self.reason = reason or type(self).reason
        self.metadata = dict(metadata or {})

    @property
    def cause(self) -> str:
        """Why the sandbox does not run, such as PREEMPTED; empty if that is not the problem.

        In an error from `ray.get`, it is the original error, as Ray requires. Use its `cause`.
        """
        return cast("str", vars(self).get("cause") or self.metadata.get("cause", ""))

    @cause.setter
    def cause(self, original: Any) -> None:
        # Ray makes an instance of a subclass without calling our constructor, and sets only this.
        vars(self).update(vars(original), cause=original)

    @property
    def retry(self) -> str | None:
        """Whether to "repeat" the call or to "recreate" the sandbox; None if neither helps."""
        if (retry := self.metadata.get("retry")) is not None:
            return retry if retry in (REPEAT, RECREATE) else None
        is_temporary = self.retry_after_s is not None or row_of(self.reason).retry == REPEAT
        return REPEAT if is_temporary else None

    @property
    def origin(self) -> Origin:
        """Whether the programs of a "sandbox", the "caller" or the "cluster" caused the error."""
        return origin_of(self.reason, self.metadata)

    def __str__(self) -> str:
        # Do not use `args`, because clients replace `message` after the error was created.
        return self.message

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickle, although subclasses have different constructor arguments."""
        return _restore, (type(self), self.args), self.__dict__

    if sys.version_info < (3, 11):

        def add_note(self, note: str) -> None:
            """Add a line for the traceback, as in Python 3.11. Python 3.10 does not print it."""
            self.__notes__ = [*getattr(self, "__notes__", ()), note]


class InvalidArgumentError(PrismError):
    """A request field or a flag has an invalid value. Correct the value that `field` names."""

    reason = "INVALID_ARGUMENT"


class RequestIdReusedError(InvalidArgumentError):
    """The request id belongs to an earlier request with other contents. Use a new request id."""

    reason = "REQUEST_ID_REUSED"


class NotFoundError(PrismError):
    """The sandbox, node, exec or file does not exist. Check the name, or list what exists."""

    reason = "NOT_FOUND"


class AlreadyExistsError(PrismError):
    """Another object already has this name. Choose another name, or delete the other object."""

    reason = "ALREADY_EXISTS"


class AmbiguousError(PrismError):
    """The given prefix matches several objects. Use a longer prefix or the full id."""

    reason = "AMBIGUOUS"


class WrongStateError(PrismError):
    """The current state does not allow the operation. The message says which state is needed."""

    reason = "WRONG_STATE"


class SnapshotReplacedError(WrongStateError):
    """The name of a snapshot now belongs to a snapshot with another id."""

    reason = "SNAPSHOT_REPLACED"


class SandboxRestoredError(WrongStateError):
    """The sandbox has moved to another node, and has lost something that Prism cannot hide.

    The sandbox still works. The message says what is lost and what to do, so show it to the model.
    """

    reason = "SANDBOX_RESTORED"

    @property
    def lost_programs(self) -> list[str]:
        """The commands and programs that the move has ended, except for the start command."""
        return self.metadata.get("lost_programs", "").splitlines()

    @property
    def resumable(self) -> bool:
        """Whether only this call's command is lost, and its agent may continue its saved session.

        The sandbox then has the files of the agent's last request to its `model`, or later ones.
        """
        return self.metadata.get("resumable") == "true"


class QueueFullError(PrismError):
    """A queue of the server is full. Retry after `retry_after_s`."""

    reason = "QUEUE_FULL"


class OverloadedError(QueueFullError):
    """More creates arrive than the cluster can serve. Retry after `retry_after_s`."""

    reason = "OVERLOADED"


class NoCapacityError(PrismError):
    """The sandbox's node lacks the requested resources. Nothing has changed; request less."""

    reason = "NO_CAPACITY"


class QuotaExceededError(PrismError):
    """A limit of the project is reached. Delete sandboxes, or retry after `retry_after_s`."""

    reason = "QUOTA_EXCEEDED"


class TooManyCallsError(PrismError):
    """Too many calls are in progress, of this client or in total. Retry after `retry_after_s`."""

    reason = "TOO_MANY_CALLS"


class DiskFullError(PrismError):
    """The server's disk has no space for the write. Nothing was lost; free some disk space."""

    reason = "DISK_FULL"


class NotLeaderError(PrismError):
    """This control node is not the leader and has not started the operation. Ask the leader.

    The metadata `leader` has the leader's API address, if it is known.
    """

    reason = "NOT_LEADER"


class NoLeaderError(PrismError):
    """The cluster has no leader: it is electing one, or too few control nodes run. Retry later."""

    reason = "NO_LEADER"


class OutcomeUnknownError(PrismError):
    """The operation may or may not take effect. Send it again with the same `request_id`."""

    reason = "OUTCOME_UNKNOWN"


class StoppingError(PrismError):
    """This server is stopping and has not started the operation. Use another control node."""

    reason = "STOPPING"


class NodeUnreachableError(PrismError):
    """The node of the sandbox does not respond. Retry later, or check the node's health."""

    reason = "NODE_UNREACHABLE"


class SandboxSavedError(NodeUnreachableError):
    """The programs or the files of the sandbox were saved during the call. Repeat the call."""

    reason = "SANDBOX_SAVED"


class StepPendingError(PrismError):
    """The node still stores or loads a step that the call needs. Nothing was done: repeat it."""

    reason = "STEP_PENDING"


class RegionUnreachableError(PrismError):
    """The control nodes of another region do not respond. `prismctl region ls` says since when."""

    reason = "REGION_UNREACHABLE"


class CopyInProgressError(WrongStateError):
    """The image or snapshot is being copied from another region. Nodes retry automatically."""

    reason = "COPY_IN_PROGRESS"


class RegistryUnreachableError(PrismError):
    """The container registry does not respond, or its responses are invalid. Retry later."""

    reason = "REGISTRY_UNREACHABLE"


class IdentityProviderError(PrismError):
    """The identity provider does not respond, or its responses are invalid. Tokens still work."""

    reason = "IDENTITY_PROVIDER_FAILED"


class SandboxGoneError(PrismError):
    """The sandbox ended during the call. `cause` says why, and `retry` whether a retry helps."""

    reason = "SANDBOX_GONE"


class CompactedError(PrismError):
    """Changes since the given revision are no longer stored. List the objects again."""

    reason = "COMPACTED"


class UnauthenticatedError(PrismError):
    """The call has no valid token. Get one from an operator, and run `prismctl login`."""

    reason = "UNAUTHENTICATED"


class TooManyWrongTokensError(UnauthenticatedError):
    """Too many invalid tokens came from this address. A valid token is still accepted."""

    reason = "TOO_MANY_WRONG_TOKENS"


class PermissionDeniedError(PrismError):
    """The caller's token or certificate does not allow this call. The message says why."""

    reason = "PERMISSION_DENIED"


class NodeLockedOutError(PermissionDeniedError):
    """The node was removed from the cluster, so its certificate is not valid any more."""

    reason = "NODE_LOCKED_OUT"


class NotServedError(PrismError):
    """This server does not support the call or field, in this release or configuration.

    Args:
        what: The call or field, as the subject of a sentence.
        advice: What to do instead.
    """

    reason = "NOT_SERVED"

    def __init__(self, what: str, advice: str | None = None) -> None:
        text = f"{what} is not supported by this server"
        super().__init__(f"{text}: {advice}" if advice else text)


class DeadlineError(PrismError):
    """The call did not finish before its deadline. Retry with a longer timeout."""

    reason = "DEADLINE_EXCEEDED"


class StartupError(PrismError):
    """A daemon cannot start with the given settings. The message names the flag to change."""

    reason = "STARTUP"
