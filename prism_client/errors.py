"""Errors that the client raises itself. Errors that a server reports are RemoteErrors."""

from typing import Any

from prism_contract.errors import PrismError


class ClientError(PrismError):
    """An error that the client detects itself; no server reported it.

    The attribute `reason` identifies the error. docs/sdk.md lists the stable reasons.
    """

    reason = "FAILED"


class UnreachableError(ClientError):
    """No control node accepts a connection."""

    reason = "UNREACHABLE"


class ClusterFaultError(ClientError):
    """An integration has ended an episode for a fault of the cluster. Repeat it without a score.

    `reason` and `cause` are those of the original error.
    """


class IncompleteListError(ClientError):
    """A list or a search may lack entries.

    The origin is "cluster" if a node, a region or the index could not be read. It is "caller" if
    only limits are the cause, such as the output that a step keeps. A repeat does not help then.

    Attributes:
        result: What was found, as the call would have returned it.
    """

    reason = "LIST_INCOMPLETE"

    def __init__(self, message: str, result: Any, *, is_limited: bool = False) -> None:
        super().__init__(message, reason="SEARCH_LIMITED" if is_limited else "")
        self.result = result


def check_size(subject: str, size: int, limit: int | None, reason: str = "FILE_TOO_LARGE") -> None:
    """Raise `ClientError` if data from a sandbox exceeds the limit of its caller."""
    if limit is not None and size > limit:
        raise ClientError(f"{subject} is larger than {limit} bytes", reason=reason)
